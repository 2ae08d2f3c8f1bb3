//! Copy policies as the manual describes them, for the settings that stories use.

use std::collections::BTreeSet;

use outrider_proto::ids::{GroupId, PointId, TargetId, VmKey};
use outrider_proto::time::DAY_MS;
use outrider_state::State;

/// The newest copies of a VM that stay under any policy.
const MIN_COPIES: usize = 3;
/// Time between a checkpoint and the agent's reading of its clock.
const DATE_TOLERANCE_MS: u64 = 1_000;

pub(super) type PolicyId = (TargetId, String);

pub(super) struct Policy {
    pub(super) id: PolicyId,
    pub(super) has_group: bool,
    pub(super) vms: BTreeSet<VmKey>,
    pub(super) latest_only: bool,
    is_scheduled: bool,
    last: usize,
    daily: usize,
}

#[derive(Clone, Copy)]
pub(super) struct Backup {
    pub(super) point: PointId,
    pub(super) true_ms: u64,
    /// By the clock of its host.
    pub(super) dated_ms: u64,
}

impl Backup {
    pub(super) fn is_misdated(&self) -> bool {
        self.true_ms.abs_diff(self.dated_ms) > DATE_TOLERANCE_MS
    }
}

impl Policy {
    pub(super) fn all(state: &State) -> Vec<Self> {
        let mut all = Vec::new();
        for (id, target) in &state.offsite.targets {
            for (name, policy) in &target.policies {
                let settings = &policy.settings;
                let members = state.vms.keys().filter(|vm| group_of(state, vm) == settings.group);
                all.push(Self {
                    id: (*id, name.clone()),
                    has_group: settings.group.is_some_and(|id| state.groups.contains_key(&id)),
                    vms: members.cloned().collect(),
                    latest_only: settings.select.as_str() == "latest",
                    is_scheduled: !settings.schedule.is_empty(),
                    last: settings.keep.last as usize,
                    daily: settings.keep.daily as usize,
                });
            }
        }
        all
    }

    /// Whether it takes part in the first copy of each new point.
    pub(super) fn copies_at_once(&self) -> bool {
        !self.latest_only && !self.is_scheduled
    }

    pub(super) fn keeps_all(&self) -> bool {
        self.last + self.daily == 0
    }

    /// `newer`: the later backups of the same VM.
    pub(super) fn keeps(&self, backup: &Backup, newer: &[Backup]) -> bool {
        // A wrong date that fits the order of the backups cannot be told from a true one.
        let date = |b: &Backup| if b.dated_ms > backup.true_ms { b.dated_ms } else { b.true_ms };
        let days: BTreeSet<_> = newer.iter().map(|newer| date(newer) / DAY_MS).collect();
        // No machine knows the true day of a misdated backup.
        let ends_its_day = !backup.is_misdated() && !days.contains(&(backup.true_ms / DAY_MS));
        self.keeps_all()
            || newer.len() < self.last.max(MIN_COPIES)
            || ends_its_day && days.len() < self.daily
    }
}

/// The group that lists the VM, or else the oldest one with a pattern. The only pattern of stories is `*`.
fn group_of(state: &State, vm: &VmKey) -> Option<GroupId> {
    let takers = state.groups.iter().filter(|(_, g)| g.vms.contains(vm) || !g.patterns.is_empty());
    takers.min_by_key(|(id, g)| (!g.vms.contains(vm), g.created_ms, **id)).map(|(id, _)| *id)
}
