//! Decides which of the hosts that claim a VM has it.

use std::collections::BTreeSet;

use outrider_proto::ids::VmKey;
use outrider_state::inventory::vms::{is_placed, is_primary};
use outrider_state::jobs::{RestorePurpose, Work};
use outrider_state::{Change, State};

use super::{HostReport, PlacementTracker, is_copy};

impl PlacementTracker {
    /// VMs outside of clusters that run on several hosts, with these hosts.
    pub fn conflicts(&self) -> Vec<(VmKey, Vec<String>)> {
        // Nearly all VMs run once, and the leader asks at each of its steps.
        let all = self.vms.iter().filter(|(key, reports)| reports.by.len() > 1 && is_placed(key));
        let twice = all.filter_map(|(key, _)| {
            let claims =
                self.claims(key).filter(|(_, report)| !report.clustered && !report.stopped);
            let mut heard =
                claims.map(|(host, _)| host).filter(|host| self.inventoried.contains(*host));
            let (first, second) = (heard.next()?, heard.next()?);
            let hosts = [first, second].into_iter().chain(heard).map(str::to_owned);
            Some((key.clone(), hosts.collect()))
        });
        twice.collect()
    }

    pub(super) fn claims(&self, key: &VmKey) -> impl Iterator<Item = (&str, &HostReport)> {
        self.vms
            .get(key)
            .into_iter()
            .flat_map(|reports| reports.by.iter().filter(|(_, report)| !reports.gives_way(report)))
            .filter(|(host, report)| report.claims(host))
            .map(|(host, report)| (host.as_str(), report))
    }

    pub(super) fn renew_claim(&mut self, key: &VmKey, host: &str) {
        self.clock += 1;
        let clock = self.clock;
        if let Some(report) = self.vms.get_mut(key).and_then(|r| r.by.get_mut(host)) {
            if report.claims(host) {
                report.since.get_or_insert(clock);
            } else {
                report.since = None;
            }
        }
    }

    pub(super) fn decide(&self, key: &VmKey, state: &State, changes: &mut Vec<Change>) {
        self.decide_without(key, None, state, changes);
    }

    /// Decides as if `dead` were marked down already: the change that does so is proposed together
    /// with this decision.
    pub(super) fn decide_without(
        &self,
        key: &VmKey,
        dead: Option<&str>,
        state: &State,
        changes: &mut Vec<Change>,
    ) {
        if !is_placed(key) {
            return;
        }
        let known = state.vms.get(key);
        let claims = self.claims(key).filter(|(host, _)| {
            !is_copy(known, host) && !self.clones.is_superseded(key, host, state)
        });
        let Some((newest, report)) = claims.max_by_key(|(host, report)| (report.since, *host))
        else {
            return;
        };
        // A VM that was placed before, and has lost its host, is not the later of the two.
        if is_primary(key)
            && known.is_none_or(|vm| vm.host.is_none() && vm.placement.0 == 0)
            && !state.workloads.branches_of(key).any(|it| it.is_failed_over)
            && let Some(original) = original_elsewhere(key, dead, state)
        {
            if !known.is_some_and(|vm| vm.duplicate) {
                tracing::info!(vm = %key, of = %original, "a duplicate is shown, not followed");
                changes.push(Change::VmDuplicate { vm: key.clone(), duplicate: true });
            }
            return;
        }
        let place = |host: &str| Change::VmPlaced { vm: key.clone(), host: host.to_owned() };
        let Some(current) = known.and_then(|vm| vm.host.as_deref()) else {
            changes.push(place(newest));
            return;
        };
        let holds = self.claims(key).any(|(host, _)| host == current);
        let current_is_silent =
            self.unreachable.contains(current) && !self.clusters.contains(&key.realm);
        if newest == current || !report.clustered && holds && !current_is_silent {
            if known.is_some_and(|vm| vm.gone_since_ms.is_some()) {
                changes.push(place(current));
            }
            return;
        }
        let current_is_down =
            dead == Some(current) || state.hosts.get(current).is_some_and(|h| !h.up);
        let current_said_gone = known.is_some_and(|vm| vm.gone_since_ms.is_some())
            || self.inventoried.contains(current) && !self.instance_at(key, current);
        // In a cluster the database has agreed already. Elsewhere the old host must have released
        // the VM.
        if report.clustered || current_is_down || current_said_gone {
            changes.push(place(newest));
        } else if current_is_silent {
            // It is unknown whether the host crashed, so its last change tracking data must be
            // verified before use.
            changes.push(Change::TrackingUnproven { vm: key.clone() });
            changes.push(place(newest));
        }
    }

    pub(super) fn instance_at(&self, key: &VmKey, host: &str) -> bool {
        self.vms.get(key).is_some_and(|r| {
            r.by.get(host).is_some_and(|report| report.realized && !r.gives_way(report))
        })
    }

    /// Places the duplicates that have taken over a history, or whose original has lost its host.
    pub(super) fn freed_duplicates(&self, state: &State) -> Vec<Change> {
        let is_unplaced = |key: &&VmKey| state.vms.get(*key).is_some_and(|vm| vm.host.is_none());
        let mut changes = Vec::new();
        for key in self.duplicates.iter().filter(is_unplaced) {
            self.decide(key, state, &mut changes);
        }

        // Of several duplicates of one VM, the others become those of the first.
        let mut guids = BTreeSet::new();
        changes.retain(
            |change| matches!(change, Change::VmPlaced { vm, .. } if guids.insert(vm.guid)),
        );
        changes
    }

    /// The original VM is gone, so a duplicate in another realm takes its place.
    pub(super) fn release_duplicates(
        &self,
        gone: &VmKey,
        state: &State,
        changes: &mut Vec<Change>,
    ) {
        // Replicas have no duplicates.
        if !is_primary(gone) || is_being_replaced(gone, state) {
            return;
        }
        for (key, _) in state.elsewhere(gone).filter(|(_, vm)| vm.duplicate) {
            if let Some((host, _)) = self.claims(&key).max_by_key(|(host, r)| (r.since, *host)) {
                changes.push(Change::VmPlaced { vm: key.clone(), host: host.to_owned() });
                return;
            }
        }
    }
}

/// A VM in another realm with this GUID that is placed on a live host. An instance that has taken
/// over a history is the duplicate of no other.
fn original_elsewhere(key: &VmKey, dead: Option<&str>, state: &State) -> Option<VmKey> {
    if state.workloads.lineage(key).is_some() && state.workloads.current(key) == key {
        return None;
    }

    let alive =
        |host: &String| dead != Some(host.as_str()) && state.hosts.get(host).is_none_or(|h| h.up);
    let original = state.followed_twins(key).find(|(_, vm)| vm.host.as_ref().is_some_and(alive));
    let replaced = || {
        state.elsewhere(key).find(|(other, vm)| !vm.duplicate && is_being_replaced(other, state))
    };
    original.or_else(replaced).map(|(other, _)| other)
}

/// A restore in place removes the VM for a moment. Its duplicates wait until the job has ended.
fn is_being_replaced(key: &VmKey, state: &State) -> bool {
    let work = state.jobs.active(key).map(|job| &job.work);

    matches!(work, Some(Work::Restore(restore))
        if matches!(&restore.options.purpose, Some(RestorePurpose::Replace(vm)) if vm == key))
}
