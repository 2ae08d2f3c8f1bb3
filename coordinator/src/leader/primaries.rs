//! Which nodes of a guest cluster run a PostgreSQL primary that archives.
//!
//! A base backup settles a fork in favour of its server, and the log does not show whether the other
//! server still runs. Only the agents know that, and they report it every few seconds. An agent that
//! does not report may still have a primary.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_proto::ids::VmKey;
use outrider_state::State;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The report of a primary is outdated after this time, in which its agent would send four more.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);
/// An agent reports a stopped server only after a minute, so that a restart does not count.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(90);

/// What an agent says about the primary on its host.
#[derive(Debug, Clone)]
pub(crate) struct PrimaryReport {
    pub(crate) host: String,
    pub(crate) timeline: u32,
    /// The log shows that production has left its timeline.
    pub(crate) is_replaced: bool,
    /// Why it is not protected. Empty: all is well.
    pub(crate) fault: String,
}

#[derive(Debug, Clone)]
struct RunningPrimary {
    report: PrimaryReport,
    first_seen: Instant,
    /// When it was first seen on its present timeline.
    timeline_seen: Instant,
    last_seen: Instant,
}

/// Why it is not known which server is production.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PrimaryConflict {
    #[error(
        "both {0} and {1} run a primary, so no base backup is accepted; stop the server that is \
         not production, or restart it with `archive_mode = off`"
    )]
    SplitBrain(String, String),
    #[error(
        "{0} may still run a primary, and its agent does not report, so no base backup is \
         accepted; start that agent, or run `outrider host remove {0} --force` if the \
         machine is lost"
    )]
    Unreported(String),
}

/// The last report of each node on one database.
#[derive(Default)]
struct NodeReports {
    /// In the order in which they were first seen.
    primaries: Vec<RunningPrimary>,
    /// When each node has reported, with or without a primary.
    times: BTreeMap<String, Instant>,
    /// The nodes whose last report has no primary.
    without_primary: BTreeSet<String>,
    /// When each node has sent a report or a WAL file, Unix milliseconds.
    contacts_ms: BTreeMap<String, u64>,
}

/// The running primaries of each database.
#[derive(Default)]
pub(crate) struct RunningPrimaries {
    databases: Mutex<BTreeMap<VmKey, NodeReports>>,
    /// Changes with each report.
    reported: watch::Sender<()>,
}

/// The other nodes that have sent a point of a database. The catalogue shows them to any leader.
pub(crate) fn other_senders(state: &State, database: &VmKey, host: &str) -> BTreeSet<String> {
    let log = database.wal_archive();
    let points = state.points.of(database).chain(state.points.of(&log));
    let mut senders = BTreeSet::from_iter(points.flat_map(|point| point.hosts.iter()));
    senders.retain(|sender| {
        *sender != host && state.hosts.get(*sender).is_some_and(|node| node.realm == database.realm)
    });
    senders.into_iter().cloned().collect()
}

/// Whether the newest base backup is of this node and timeline, and no other server has written to
/// the log since. A further one then decides nothing.
pub(crate) fn is_undisputed(state: &State, database: &VmKey, host: &str, timeline: u32) -> bool {
    let has_newest_base = state.latest(database).is_some_and(|base| {
        base.hosts.last().is_some_and(|sender| sender == host)
            && base.wal_position().is_some_and(|start| start.timeline == timeline)
    });

    let archive = state.database(database);
    has_newest_base
        && archive.production().is_none_or(|(_, followed)| followed == timeline)
        && !archive.fault(0).is_some_and(|fault| fault.is_fork())
}

impl RunningPrimaries {
    /// `None`: no primary that archives has run on this host for a minute.
    pub(crate) fn record(&self, database: &VmKey, host: &str, report: Option<PrimaryReport>) {
        let now = Instant::now();
        let mut databases = self.databases.lock();
        let NodeReports { primaries, times, without_primary, .. } =
            databases.entry(database.clone()).or_default();
        times.insert(host.to_owned(), now);
        self.reported.send_replace(());
        primaries.retain(RunningPrimary::is_current);

        let Some(report) = report else {
            primaries.retain(|primary| primary.report.host != host);
            without_primary.insert(host.to_owned());
            return;
        };
        without_primary.remove(host);

        match primaries.iter_mut().find(|primary| primary.report.host == report.host) {
            Some(primary) => {
                if primary.report.timeline != report.timeline {
                    primary.timeline_seen = now;
                }
                primary.report = report;
                primary.last_seen = now;
            }
            None => primaries.push(RunningPrimary {
                report,
                first_seen: now,
                timeline_seen: now,
                last_seen: now,
            }),
        }
    }

    /// Forgets the primaries of hosts that were removed, whose agents cannot report again.
    pub(crate) fn forget_removed(&self, database: &VmKey, state: &State) {
        if let Some(reports) = self.databases.lock().get_mut(database) {
            reports.primaries.retain(|primary| state.hosts.contains_key(&primary.report.host));
        }
    }

    pub(crate) fn record_contact(&self, database: &VmKey, host: &str, now_ms: u64) {
        let mut databases = self.databases.lock();
        databases.entry(database.clone()).or_default().contacts_ms.insert(host.to_owned(), now_ms);
    }

    pub(crate) fn last_contact_ms(&self, database: &VmKey, host: &str) -> Option<u64> {
        self.databases.lock().get(database)?.contacts_ms.get(host).copied()
    }

    /// Whether the node's last report has no primary, and is later than the promotion to this
    /// timeline. A base backup at that moment would have been accepted, so a later one need not
    /// wait for that node if it is turned off.
    pub(crate) fn has_yielded(&self, database: &VmKey, node: &str, timeline: u32) -> bool {
        let databases = self.databases.lock();
        let Some(reports) = databases.get(database) else { return false };

        reports.without_primary.contains(node)
            && reports.primaries.iter().any(|primary| {
                primary.report.timeline == timeline
                    && Some(&primary.timeline_seen) < reports.times.get(node)
            })
    }

    /// A primary on another host than this one.
    pub(crate) fn elsewhere(&self, database: &VmKey, host: &str) -> Option<PrimaryReport> {
        let reports = self.of(database).into_iter().map(|primary| primary.report);
        reports.filter(|report| report.host != host).min_by_key(|report| report.is_replaced)
    }

    /// Two primaries that have run at the same time, which those of a switchover have not.
    pub(crate) fn split_brain(&self, database: &VmKey) -> Option<PrimaryConflict> {
        let mut primaries = self.of(database);
        let newest = primaries.pop()?;
        let older = primaries.into_iter().find(|older| older.last_seen > newest.first_seen)?;
        Some(PrimaryConflict::SplitBrain(older.report.host, newest.report.host))
    }

    /// Decides about a base backup of this timeline. It waits for a new report from each of the
    /// `awaited_nodes`, and from any other node that has just had a primary.
    pub(crate) async fn admit_base_backup(
        &self,
        database: &VmKey,
        host: &str,
        timeline: u32,
        mut awaited_nodes: BTreeSet<String>,
    ) -> Result<(), PrimaryConflict> {
        let began = Instant::now();
        let mut reports = self.reported.subscribe();
        awaited_nodes.extend(self.of(database).into_iter().map(|primary| primary.report.host));
        awaited_nodes.remove(host);

        loop {
            awaited_nodes.retain(|node| self.reported_at(database, node) <= Some(began));

            // The node of a replica may send the base backup of the only primary on its timeline.
            let mut primaries = self.of(database);
            primaries
                .retain(|primary| primary.last_seen > began || primary.report.timeline == timeline);
            for RunningPrimary { report, last_seen, .. } in &primaries {
                let is_other_server = report.timeline != timeline || primaries.len() > 1;
                if report.host != host && *last_seen > began && is_other_server {
                    return Err(PrimaryConflict::SplitBrain(report.host.clone(), host.to_owned()));
                }
            }

            let Some(node) = awaited_nodes.first() else { return Ok(()) };
            if timeout_at(began + ANSWER_TIMEOUT, reports.changed()).await.is_err() {
                return Err(PrimaryConflict::Unreported(node.clone()));
            }
        }
    }

    /// The node whose primary goes on, although this host's server has begun a later timeline. Only
    /// a new report proves that, so this gives each of the `other_nodes` the time to send one.
    pub(crate) async fn surviving_primary(
        &self,
        database: &VmKey,
        host: &str,
        timeline: u32,
        other_nodes: &BTreeSet<String>,
    ) -> Option<String> {
        let began = Instant::now();
        let mut reports = self.reported.subscribe();
        loop {
            let have_all_reported =
                other_nodes.iter().all(|node| self.reported_at(database, node) > Some(began));
            for RunningPrimary { report, last_seen, .. } in self.of(database) {
                let is_earlier = report.timeline < timeline && !report.is_replaced;
                if report.host != host && is_earlier && last_seen > began {
                    return Some(report.host);
                }
            }

            if have_all_reported
                || timeout_at(began + REPORT_TIMEOUT, reports.changed()).await.is_err()
            {
                return None;
            }
        }
    }

    fn reported_at(&self, database: &VmKey, host: &str) -> Option<Instant> {
        self.databases.lock().get(database)?.times.get(host).copied()
    }

    /// In the order in which they were first seen.
    fn of(&self, database: &VmKey) -> Vec<RunningPrimary> {
        let primaries =
            self.databases.lock().get(database).map(|reports| reports.primaries.clone());
        let mut primaries = primaries.unwrap_or_default();
        primaries.retain(RunningPrimary::is_current);
        primaries
    }
}

impl RunningPrimary {
    fn is_current(&self) -> bool {
        self.last_seen.elapsed() < REPORT_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use outrider_state::testing::key;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_has_yielded_once_it_has_reported_no_primary_after_the_promotion() {
        let primaries = RunningPrimaries::default();
        let database = key(1);
        // Each report with its node and timeline, and whether `old` has then yielded to timeline 2.
        let reports = [
            ("old", None, false),
            ("new", Some(2), false),
            ("old", None, true),
            ("new", Some(2), true),
            ("old", Some(1), false),
        ];

        for (host, timeline, has_yielded) in reports {
            tokio::time::advance(Duration::from_secs(1)).await;
            let report = timeline.map(|timeline| PrimaryReport {
                host: host.into(),
                timeline,
                is_replaced: false,
                fault: String::new(),
            });
            primaries.record(&database, host, report);

            assert_eq!(primaries.has_yielded(&database, "old", 2), has_yielded, "{host}");
            assert!(!primaries.has_yielded(&database, "old", 3));
        }
    }
}
