//! VMs that move to another realm (rule F17 of `docs/internals/follow.md`).
//!
//! The VM in the new realm continues the workload. While a backup has left a checkpoint at the old
//! one, it only takes its place in the group, and the earlier recovery points do not expire.

use std::collections::BTreeSet;

use outrider_proto::ids::{VmKey, VmRole};

use super::vms::{Vm, is_primary};
use crate::facts::DiskInfo;
use crate::workloads::evidence::Evidence;
use crate::{Outcome, Refusal, State};

/// The two hosts of a migration report independently, so the new one may show the VM this much earlier
/// than the old one reports it gone. Milliseconds.
const MAX_REPORT_OVERLAP_MS: u64 = 5_000;

impl Vm {
    /// When it last came to its realm.
    pub fn arrived_ms(&self) -> u64 {
        self.moved_back_ms.unwrap_or(self.first_seen_ms)
    }
}

impl State {
    /// The VM in another realm that takes the place of this one in its group, once this one is proven
    /// absent: it has the same GUID and disks, and the two never existed together.
    pub fn relocation_target(&self, key: &VmKey) -> Option<VmKey> {
        let old = self.vms.get(key)?;
        let gone_ms = old.gone_since_ms?;
        let is_eligible = is_primary(key)
            && old.relocated_to.is_none()
            && old.host.is_some()
            && !self.is_off(old);
        if !is_eligible {
            return None;
        }
        let continues = |new: &Vm| {
            new.is_workable() && has_arrived_since(new, gone_ms) && self.had_disks_of(key, old, new)
        };
        self.elsewhere(key).find(|(_, new)| continues(new)).map(|(target, _)| target)
    }

    /// Whether the GUID of a VM that is gone has appeared in another realm since.
    pub(super) fn has_been_elsewhere(&self, key: &VmKey) -> bool {
        let Some(gone_ms) = self.vms.get(key).and_then(|vm| vm.gone_since_ms) else { return false };

        self.elsewhere(key).any(|(_, other)| has_arrived_since(other, gone_ms))
    }

    /// The gone VM of another realm that seems to have become this one, and still has its history.
    pub fn relocation_source(&self, key: &VmKey) -> Option<VmKey> {
        let has_moved_here = |(other_key, other): &(VmKey, &Vm)| {
            other.relocated_to.as_ref() == Some(&key.realm)
                || self.relocation_target(other_key).as_ref() == Some(key)
        };

        self.elsewhere(key).find(has_moved_here).map(|(source, _)| source)
    }

    /// A host that loses a VM's files before the VM reports its disks without identifiers. The newest
    /// recovery point still has them.
    fn had_disks_of(&self, key: &VmKey, old: &Vm, new: &Vm) -> bool {
        let mut ids = disk_ids(&old.disks);
        if ids.len() < old.disks.len()
            && let Some(point) = self.history(key).pop()
        {
            ids.extend(disk_ids(&point.disks));
        }
        !ids.is_empty()
            && old.disks.len() == new.disks.len()
            && ids.is_subset(&disk_ids(&new.disks))
    }

    /// The VMs that have a [`Self::relocation_target`].
    pub(super) fn relocation_candidates(&self) -> impl Iterator<Item = &VmKey> {
        let gone = self.vms.iter().filter(|(_, vm)| vm.gone_since_ms.is_some());
        gone.map(|(key, _)| key).filter(|key| self.relocation_target(key).is_some())
    }

    /// A group that lists the new VM already keeps it, because an operator chose that.
    pub(crate) fn relocate(&mut self, key: &VmKey, from: &VmKey, now: u64) -> Outcome {
        if self.relocation_target(from).as_ref() != Some(key) {
            let why = "it has changed since it seemed to have moved".to_owned();
            return Refusal::NotHeir { vm: key.clone(), why }.into();
        }
        let is_free = self.failover_refusal(from).is_none();
        if is_free && self.inherit(key, from, Evidence::Relocation, now) == Outcome::Done {
            return Outcome::Done;
        }
        self.pass_group_on(from, key);
        Outcome::Done
    }

    /// After a Hyper-V Replica failover, the former primary VM becomes the replica. Its realm still
    /// has its GUID, so it is never proven absent. `placed` is either side of the replication.
    pub(crate) fn follow_reversed_replication(&mut self, placed: &VmKey) {
        let own = VmKey { role: VmRole::Primary, ..placed.clone() };
        let mut primaries = Vec::from_iter(self.elsewhere(&own).map(|(key, _)| key));
        primaries.push(own);

        let is_workable = |key: &VmKey| self.vms.get(key).is_some_and(Vm::is_workable);
        let has_become_replica = |key: &&VmKey| {
            let has_left = |vm: &Vm| vm.gone_since_ms.is_some() && vm.relocated_to.is_none();
            self.vms.get(*key).is_some_and(has_left)
                && is_workable(&VmKey { role: VmRole::Replica, ..(*key).clone() })
                && self.group_of(key).is_some()
        };
        let from = primaries.iter().find(has_become_replica);
        let to = primaries.iter().find(|key| is_workable(key));

        if let (Some(from), Some(to)) = (from, to) {
            self.pass_group_on(from, to);
        }
    }

    /// Protects the VM in the new realm like the old one, whose points wait for an operator.
    pub(crate) fn pass_group_on(&mut self, from: &VmKey, key: &VmKey) {
        self.keep_in_group(key, self.group_of(from).map(|(id, _)| id));
        self.stand_in(from, key);

        // A pause that stayed here would return with the history, after an operator has ended it.
        let paused = self.vms.get_mut(from).and_then(|old| {
            old.relocated_to = Some(key.realm.clone());
            old.paused.take()
        });
        if let Some(new) = self.vms.get_mut(key) {
            new.paused = new.paused.take().or(paused);
        }
    }
}

fn has_arrived_since(vm: &Vm, since_ms: u64) -> bool {
    vm.arrived_ms().saturating_add(MAX_REPORT_OVERLAP_MS) >= since_ms
}

/// Pass-through disks have no identifier.
fn disk_ids(disks: &[DiskInfo]) -> BTreeSet<&str> {
    let ids = disks.iter().map(|disk| disk.id.as_str());
    ids.filter(|id| id.contains(|c| c != '0' && c != '-')).collect()
}
