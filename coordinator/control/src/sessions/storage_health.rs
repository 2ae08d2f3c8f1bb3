//! Judges attached storage nodes by the work that they complete, each against the others.
//!
//! The controller counts its own time, so a pause of the leader makes no node look silent.

mod diagnosis;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_proto::ids::NodeIncarnation;
use outrider_proto::rpc;

use self::diagnosis::{Diagnosis, Member, Path};
use super::SessionController;
use crate::action::Action;
use crate::alarm::{Alarm, AlarmCode};
use crate::time::Now;

/// The most time that counts between two reviews.
const MAX_STEP: Duration = Duration::from_secs(2);
/// A node is bypassed at once. The alarm waits, because a node that has died looks alike at first.
const ALARM_DELAY: Duration = Duration::from_secs(20);
/// A diagnosis outlasts its evidence by this long, so that an intermittent fault is one alarm.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
/// Time in which other members notice that a node works again.
const RECONNECT_TIME: Duration = Duration::from_secs(10);
/// A process that connects this often, each time within [`STABLE_TIME`], is flapping.
const FLAPPING_CONNECTIONS: u32 = 4;
const STABLE_TIME: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct StorageHealth {
    clock: Duration,
    reviewed: Duration,
    /// When each member last reported, and the faults that it named.
    reports: BTreeMap<Member, (Duration, Vec<rpc::PathFault>)>,
    /// Until when a node's start or its disk explains the faults of its paths.
    explained: BTreeMap<String, Duration>,
    verdicts: BTreeMap<Member, Verdict>,
    /// When each process of a node last connected, and how often it has in quick succession.
    connections: BTreeMap<(String, NodeIncarnation), (Duration, u32)>,
}

#[derive(Debug)]
struct Verdict {
    diagnosis: Diagnosis,
    since: Duration,
    confirmed: Duration,
    /// Whether clients ask the node last.
    is_bypassed: bool,
}

impl StorageHealth {
    pub(super) fn attached(&mut self, node: &str, incarnation: NodeIncarnation) {
        let (last, count) = self.connections.entry((node.to_owned(), incarnation)).or_default();
        (*last, *count) = (self.clock, *count + 1);
        self.node_reported(node, Vec::new());
        self.explained.insert(node.to_owned(), self.clock + RECONNECT_TIME);
    }

    pub(super) fn node_reported(&mut self, node: &str, faults: Vec<rpc::PathFault>) {
        self.reports.insert(Member::Storage(node.to_owned()), (self.clock, faults));
    }

    /// The faulty paths between attached members that nothing else explains.
    fn paths(&self) -> Vec<Path<'_>> {
        let mut paths = Vec::new();
        for (from, (reported, faults)) in &self.reports {
            for fault in faults {
                let seen = reported.saturating_sub(Duration::from_millis(fault.age_ms));
                let to = Member::Storage(fault.node.clone());
                let is_unexplained = |member: &Member| match member {
                    Member::Storage(node) => self.explained.get(node).is_some_and(|at| seen > *at),
                    Member::Host(_) => true,
                };
                if is_unexplained(from) && is_unexplained(&to) {
                    paths.push(Path { from: from.clone(), to, error: &fault.error });
                }
            }
        }
        paths
    }

    fn verdict(&self, node: &str) -> Option<&Verdict> {
        self.verdicts.get(&Member::Storage(node.to_owned()))
    }
}

impl SessionController {
    pub(crate) fn record_storage_faults(&mut self, host: &str, faults: Vec<rpc::PathFault>) {
        self.health.reports.insert(Member::Host(host.to_owned()), (self.health.clock, faults));
    }

    /// Renews the verdicts. The next announcement carries them in the layout.
    pub(crate) fn review_storage(&mut self, now: Now) -> Vec<Action> {
        let Self { health, storage, agents, .. } = self;
        health.clock += now.since(health.reviewed).min(MAX_STEP);
        health.reviewed = now.monotonic;
        let clock = health.clock;
        health.connections.retain(|_, (last, _)| clock - *last < STABLE_TIME);
        health.explained.retain(|node, _| storage.contains_key(node));
        health.reports.retain(|member, _| match member {
            Member::Storage(node) => storage.contains_key(node),
            Member::Host(host) => agents.contains_key(host),
        });
        let mut found = Vec::new();
        for (member, (reported, _)) in &health.reports {
            let Member::Storage(node) = member else { continue };
            let others = storage.iter().filter(|(other, _)| *other != node);
            let others = others.filter_map(|(_, other)| other.status.as_ref()?.disk.as_ref());
            let status = storage[node].status.as_ref();
            let was_sick = health.verdicts.contains_key(member);
            let own = diagnosis::of_node(status, clock - *reported, others, was_sick);
            if own.is_some() || status.is_some_and(diagnosis::has_stalled) {
                health.explained.insert(node.clone(), clock + RECONNECT_TIME);
            }
            found.extend(own.map(|diagnosis| (member.clone(), diagnosis)));
        }
        found.extend(diagnosis::of_paths(health.paths(), storage.len()));
        // What most nodes share is no reason to prefer the others.
        let sick = found.iter().filter(|(member, _)| matches!(member, Member::Storage(_))).count();
        for (member, diagnosis) in found {
            let is_bypassed = 2 * sick <= storage.len() && diagnosis.concerns_all_clients();
            let since = health.verdicts.get(&member).map_or(clock, |verdict| verdict.since);
            let verdict = Verdict { diagnosis, since, confirmed: clock, is_bypassed };
            health.verdicts.insert(member, verdict);
        }
        health.verdicts.retain(|member, verdict| {
            health.reports.contains_key(member) && clock - verdict.confirmed < RECOVERY_TIME
        });
        Vec::new()
    }

    /// Whether a node is attached, and neither hung, slow nor cut off while the others work.
    pub(crate) fn is_healthy(&self, node: &str) -> bool {
        self.is_online(node) && self.health.verdict(node).is_none_or(|it| !it.is_bypassed)
    }

    /// Like [`Self::is_healthy`], but a slow node counts: slowness moves and removes no data.
    pub(crate) fn is_working(&self, node: &str) -> bool {
        let is_down = |it: &Verdict| it.is_bypassed && !it.diagnosis.is_slowness();
        self.is_online(node) && !self.health.verdict(node).is_some_and(is_down)
    }

    /// The state to show instead of the one that a node reports.
    pub(super) fn unhealthy_state(&self, node: &str) -> Option<&'static str> {
        let diagnosis = &self.health.verdict(node)?.diagnosis;
        diagnosis.concerns_all_clients().then(|| diagnosis.state())
    }

    pub(crate) fn health_alarms(&self) -> impl Iterator<Item = Alarm> {
        let verdicts = self.health.verdicts.iter();
        let lasting = verdicts.filter(|(_, it)| it.confirmed - it.since >= ALARM_DELAY);
        let flapping = self.storage.iter().filter(|(node, session)| {
            let connections = self.health.connections.get(&((*node).clone(), session.incarnation));
            connections.is_some_and(|(_, count)| *count >= FLAPPING_CONNECTIONS)
        });
        // With the code that it has while it is disconnected, so that it is one alarm.
        let flapping = flapping.map(|(node, _)| {
            Alarm::new(
                AlarmCode::StorageOffline,
                format!("storage/{node}"),
                format!("storage node {node} keeps losing its connection to the leader"),
                "check that network path for packet loss, and the load of the node's machine",
            )
        });
        let misconfigured = self.storage.iter().filter_map(|(node, session)| {
            let disk = session.status.as_ref()?.disk.as_ref().filter(|it| it.is_misconfigured)?;
            let found = match disk.is_hdd {
                true => "\"hdd\", but reads as fast as an SSD, and need not defragment",
                false => "\"ssd\", but seeks like a hard disk, so its restores become slow",
            };
            Some(Alarm::new(
                AlarmCode::DiskTypeWrong,
                format!("storage/{node}"),
                format!("storage node {node} has disk_type = {found}"),
                "remove disk_type from its storage.toml, and restart the node",
            ))
        });
        let diagnosed = lasting.map(|(member, verdict)| verdict.diagnosis.alarm(member));
        diagnosed.chain(flapping).chain(misconfigured)
    }
}
