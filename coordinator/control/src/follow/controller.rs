//! Feeds the placement rules, and watches VMs that run on two hosts: one is a clone of the other.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_proto::ids::{VmGuid, VmKey};
use outrider_proto::rpc::agent_down::What;
use outrider_proto::rpc::{self};
use outrider_state::{Change, State};

use super::hosts::HostReports;
use super::{MAX_SOUGHT_VMS, PlacementTracker};
use crate::action::{Action, FollowUp};
use crate::alarm::{Alarm, AlarmCode};
use crate::context::Context;
use crate::events::FollowEvent;
use crate::sessions::SessionController;
use crate::time::Now;

/// A migration may show a VM on both hosts for this long.
const MAX_MIGRATION_OVERLAP: Duration = Duration::from_secs(60);
/// After this time, the VM on the other host is recorded as a clone, and does not take the place of
/// the original when that is turned off. No agent takes as long to report the end of a migration.
const CLONE_DELAY: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(crate) struct FollowController {
    pub(crate) hosts: HostReports,
    placements: PlacementTracker,
    /// Since when each VM runs on several hosts, and on which.
    conflicts: BTreeMap<VmKey, (Duration, Vec<String>)>,
}

impl FollowController {
    pub(crate) fn new(absent_after: Duration) -> Self {
        Self {
            hosts: HostReports::default(),
            placements: PlacementTracker::new(absent_after),
            conflicts: BTreeMap::new(),
        }
    }

    /// Turns a batch of events into one change. The whole batch is judged on one state, so it must
    /// hold at most one event about each VM.
    pub(crate) fn apply(&mut self, events: Vec<FollowEvent>, state: &State) -> Vec<Action> {
        let changes = events.into_iter().flat_map(|event| self.placements.apply(event, state));
        let changes: Vec<Change> = changes.collect();
        if changes.is_empty() {
            return Vec::new();
        }
        let migrations = changes.iter().filter(|change| is_migration(change, state)).count() as u64;
        vec![Action::propose_then(Change::Many(changes), FollowUp::Followed { migrations })]
    }

    /// Records which hosts run clones.
    pub(crate) fn record_clones(&mut self, cx: &Context<'_>) -> Vec<Action> {
        let before = std::mem::take(&mut self.conflicts);
        for (vm, hosts) in self.placements.conflicts() {
            let since = before.get(&vm).map_or(cx.now.monotonic, |(since, _)| *since);
            self.conflicts.insert(vm, (since, hosts));
        }
        let lasting = self.conflicts_older_than(CLONE_DELAY, cx.now);
        let new: Vec<_> = lasting.flat_map(|(vm, hosts)| new_clones(cx.state, vm, hosts)).collect();
        if new.is_empty() { Vec::new() } else { vec![Action::propose(Change::Many(new))] }
    }

    /// Has the rules decide again where the state has changed what is a clone, and tells hosts with
    /// clones which images the originals have.
    pub(crate) fn review_clones(
        &mut self,
        sessions: &SessionController,
        state: &State,
    ) -> Vec<Action> {
        let review = || Action::TryReport(Box::new(FollowEvent::Review));
        let mut actions = Vec::from_iter(self.placements.needs_review(state).then(review));
        self.placements.announce_originals(state, |host, guid, paths| {
            let is_attached = sessions.agent_of(host).is_some();
            if is_attached {
                let original =
                    rpc::OriginalImages { guid: guid.to_string(), paths: paths.to_vec() };
                actions.push(Action::to_agent(host, What::Original(original)));
            }
            is_attached
        });
        actions
    }

    /// VMs of the host's realm that no host reports, and that a survey should search for.
    pub(crate) fn missing_vms(&self, host: &str, state: &State) -> Vec<VmGuid> {
        let realm = state.hosts.get(host).map(|host| host.realm.as_str()).unwrap_or_default();
        self.placements.sought(realm, state).iter().map(|vm| vm.guid).take(MAX_SOUGHT_VMS).collect()
    }

    pub(crate) fn missing_sides(&self, state: &State) -> Vec<VmKey> {
        self.placements.missing_sides(state)
    }

    pub(crate) fn alarms(&self, cx: &Context<'_>) -> Vec<Alarm> {
        let lasting = self.conflicts_older_than(MAX_MIGRATION_OVERLAP, cx.now);
        let both = lasting.filter_map(|(key, hosts)| {
            let vm = cx.state.vms.get(key)?;
            let backed_up = vm.host.as_deref().unwrap_or_default();
            let what = format!(
                "VM {:?} ({key}) runs on {} at the same time: one is a clone with the UUID of the other, and only the one on \
                 {backed_up} is backed up",
                vm.name,
                hosts.join(" and ")
            );
            Some(alarm(key, what, "start the clone with a UUID of its own"))
        });
        both.chain(clones_without_original(cx.state)).collect()
    }

    fn conflicts_older_than(
        &self,
        age: Duration,
        now: Now,
    ) -> impl Iterator<Item = (&VmKey, &[String])> {
        let lasting = self.conflicts.iter().filter(move |(_, (since, _))| now.since(*since) > age);
        lasting.map(|(vm, (_, hosts))| (vm, hosts.as_slice()))
    }
}

fn is_migration(change: &Change, state: &State) -> bool {
    let Change::VmPlaced { vm, host } = change else { return false };
    state.vms.get(vm).and_then(|vm| vm.host.as_ref()).is_some_and(|old| old != host)
}

fn alarm(vm: &VmKey, what: String, next: &str) -> Alarm {
    Alarm::new(AlarmCode::VmTwice, format!("vm/{vm}"), what, next)
}

fn new_clones(state: &State, vm: &VmKey, hosts: &[String]) -> Vec<Change> {
    let Some(known) = state.vms.get(vm) else { return Vec::new() };
    let is_new =
        |host: &&String| known.host.as_ref() != Some(*host) && !known.clones.contains(*host);
    let cloned = |host: &String| {
        tracing::warn!(%vm, host, "identity conflict: this host runs a clone of another host's VM");
        Change::VmCopied { vm: vm.clone(), host: host.clone(), runs: true }
    };
    hosts.iter().filter(is_new).map(cloned).collect()
}

/// Clones that run while their original is off. Nothing that they write is backed up.
fn clones_without_original(state: &State) -> impl Iterator<Item = Alarm> {
    let off =
        state.vms.iter().filter(|(_, vm)| vm.gone_since_ms.is_some() && !vm.clones.is_empty());
    off.map(|(key, vm)| {
        let hosts: Vec<&str> = vm.clones.iter().map(String::as_str).collect();
        let what = format!(
            "VM {:?} ({key}) is off on {}, and a clone with its UUID runs on {}, which is not backed up",
            vm.name,
            vm.host.as_deref().unwrap_or("its host"),
            hosts.join(" and ")
        );
        alarm(
            key,
            what,
            "start the clone with a UUID of its own; if it is to take the place of the original, turn it off and start it again",
        )
    })
}

#[cfg(test)]
mod tests {
    use outrider_state::testing::World;

    use super::*;

    #[test]
    fn a_clone_is_recorded_once_and_is_an_alarm_while_its_original_is_off() {
        let mut w = World::new();
        let vm = w.vm(1, "hv1");
        let hosts = ["hv1".to_owned(), "hv2".to_owned()];
        let found = new_clones(&w.state, &vm, &hosts);
        assert_eq!(found, [Change::VmCopied { vm: vm.clone(), host: "hv2".into(), runs: true }]);
        w.apply(Change::Many(found));
        assert_eq!(new_clones(&w.state, &vm, &hosts), []);
        assert_eq!(clones_without_original(&w.state).count(), 0, "both run");
        w.apply(Change::VmGone { vm: vm.clone() });
        let reported: Vec<_> = clones_without_original(&w.state).map(|alarm| alarm.what).collect();
        assert!(reported.len() == 1 && reported[0].contains("off on hv1"), "{reported:?}");
        w.place(&vm, "hv2");
        assert!(w.state.vms[&vm].clones.is_empty(), "it is the VM now");
    }
}
