//! Collects which coordinators the agents, storage nodes and operators cannot reach. Pure.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// How long a report counts. Members send the next one well before.
const REPORT_TTL: Duration = Duration::from_secs(30);
/// How long a client counts as searching for the leader.
const SEARCH_TTL: Duration = Duration::from_secs(2);
/// A member may repeat its report for nearly this long after a coordinator has returned.
const MIN_LASTING: Duration = Duration::from_secs(25);

#[derive(Debug)]
pub struct ClientReport {
    /// `role/name`
    pub client: String,
    /// An agent or a storage node, not an operator.
    pub is_member: bool,
    /// The client has no connection to a leader.
    pub is_searching: bool,
    pub unreachable: Vec<u64>,
}

/// The clients that cannot reach one coordinator.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CutOffClients {
    /// The number of agents and storage nodes.
    pub members: usize,
    /// One of them whose fault has lasted.
    pub lasting: Option<String>,
    /// Whether any client, operators included, is without a leader.
    pub is_searching: bool,
}

#[derive(Debug, Default)]
pub(super) struct ClientReports(BTreeMap<String, ClientPaths>);

#[derive(Debug)]
struct ClientPaths {
    is_member: bool,
    reported: Instant,
    searched: Option<Instant>,
    unreachable_since: BTreeMap<u64, Instant>,
}

impl ClientReports {
    pub(super) fn record(&mut self, report: ClientReport, now: Instant) {
        let before = self.0.remove(&report.client);
        if report.unreachable.is_empty() {
            return;
        }
        let (searched, known) =
            before.map(|it| (it.searched, it.unreachable_since)).unwrap_or_default();
        let since = report.unreachable.iter().map(|id| (*id, *known.get(id).unwrap_or(&now)));
        let paths = ClientPaths {
            is_member: report.is_member,
            reported: now,
            searched: report.is_searching.then_some(now).or(searched),
            unreachable_since: since.collect(),
        };
        self.0.insert(report.client, paths);
    }

    pub(super) fn summary(&mut self, now: Instant) -> BTreeMap<u64, CutOffClients> {
        self.0.retain(|_, paths| now - paths.reported < REPORT_TTL);
        let mut all = BTreeMap::<u64, CutOffClients>::new();
        for (client, paths) in &self.0 {
            for (id, since) in &paths.unreachable_since {
                let cut_off = all.entry(*id).or_default();
                cut_off.members += usize::from(paths.is_member);
                cut_off.is_searching |= paths.searched.is_some_and(|at| now - at < SEARCH_TTL);
                if paths.is_member && paths.reported - *since >= MIN_LASTING {
                    cut_off.lasting.get_or_insert_with(|| client.clone());
                }
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_lasts_only_if_it_is_reported_again_and_ends_with_the_reports() {
        let (mut reports, start) = (ClientReports::default(), Instant::now());
        let report = |unreachable| ClientReport {
            client: "node/hv1".into(),
            is_member: true,
            is_searching: true,
            unreachable,
        };
        reports.record(report(vec![1, 2]), start);
        assert!(reports.summary(start)[&1].is_searching);
        let later = start + MIN_LASTING;
        assert_eq!(reports.summary(later)[&1], CutOffClients { members: 1, ..Default::default() });
        reports.record(report(vec![2, 3]), later);
        let lasting = reports.summary(later).into_iter().map(|(id, it)| (id, it.lasting));
        assert_eq!(Vec::from_iter(lasting), [(2, Some("node/hv1".into())), (3, None)]);
        assert!(reports.summary(later + REPORT_TTL).is_empty());
    }
}
