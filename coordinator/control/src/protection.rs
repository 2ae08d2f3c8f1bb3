//! Determines whether each VM is protected: whether it can be restored completely to a recent enough
//! state.
//!
//! A pure function of the state, the time and the storage nodes that are offline. The command line,
//! the console, metrics, reports, alarms and restore plans all show its results, and decide nothing
//! themselves. Membership in a group does not protect a VM. A complete recovery point does, for as
//! long as the group's schedule allows.

mod condition;
pub mod damage;
pub mod flaws;
mod judge;
pub mod losses;
pub mod obligation;
pub mod recovery;
mod restored;
#[cfg(test)]
mod tests;
mod wal;

use std::cmp::Reverse;
use std::collections::BTreeMap;

pub use condition::{Condition, Severity};
use judge::ProtectionEvaluator;
use outrider_api::Advice;
use outrider_proto::ids::{GroupId, VmKey};
use outrider_proto::workload::WorkloadKind;
use outrider_state::State;
use outrider_state::conditions::Obligation;
use recovery::RecoveryStatus;

use crate::alarm::AlarmCode;

/// A recovery point that is farther in the future than this was taken by a wrong clock, so its age
/// is unknown.
const MAX_CLOCK_SKEW_MS: u64 = 2_000;
/// Shortest and longest time that a run may take before its VM is late. Within these limits, it is
/// half of the time to the next run.
const MIN_GRACE_MS: u64 = 60_000;
const MAX_GRACE_MS: u64 = 6 * 60 * 60 * 1000;

/// The protection of one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Protection {
    pub kind: WorkloadKind,
    pub condition: Condition,
    pub group: Option<GroupId>,
    /// When the newest undamaged recovery point was taken, Unix milliseconds.
    pub newest_ms: Option<u64>,
    pub recovery: RecoveryStatus,
    /// Why the VM is in this condition, as a clause that follows the VM's name. Empty for a
    /// VM that is protected.
    pub why: String,
    /// The error of its last backup, if `why` ends with it.
    pub failure: String,
    /// What the operator should do. May be empty.
    pub next: Advice,
    /// The alarm to raise, if an operator must act.
    pub alarm: Option<AlarmCode>,
    pub obligation: Obligation,
    /// Whether it has missed no run, and its newest point has no flaw, whatever its condition.
    pub is_up_to_date: bool,
    /// Further problems. Their alarms stay active while the condition hides them.
    others: Vec<Finding>,
}

/// One reason why a VM is in a condition. The fields are those of [`Protection`].
#[derive(Debug, Clone, PartialEq, Eq)]
struct Finding {
    condition: Condition,
    why: String,
    failure: String,
    next: Advice,
    alarm: Option<AlarmCode>,
}

impl Finding {
    fn new(condition: Condition, why: impl Into<String>, next: impl Into<Advice>) -> Self {
        let (why, next) = (why.into(), next.into());

        Self { condition, why, failure: String::new(), next, alarm: None }
    }

    fn alarm(self, code: AlarmCode) -> Self {
        self.alarm_if(true, code)
    }

    fn alarm_if(self, is_raised: bool, code: AlarmCode) -> Self {
        Self { alarm: is_raised.then_some(code), ..self }
    }
}

impl Protection {
    /// All alarms about the VM, each with the cause and the remedy.
    pub fn alarms(&self) -> impl Iterator<Item = (AlarmCode, &str, &Advice)> {
        let others = self.others.iter().map(|other| (other.alarm, &other.why, &other.next));
        let all = std::iter::once((self.alarm, &self.why, &self.next)).chain(others);
        all.filter_map(|(code, why, next)| Some((code?, why.as_str(), next)))
    }

    pub fn severity(&self) -> Severity {
        let least = if self.recovery.missed.is_empty() { Severity::Ok } else { Severity::Warning };
        self.condition.severity(self.alarm.is_some()).max(least)
    }
}

/// The totals of a set of VMs. Those that need no backups are not counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProtectionSummary {
    pub vms: usize,
    pub protected: usize,
    /// VMs without any usable recovery point.
    pub without_point: usize,
    /// That of the worst VM.
    pub severity: Severity,
}

impl ProtectionSummary {
    pub fn of<'p>(vms: impl IntoIterator<Item = &'p Protection>) -> Self {
        let mut summary = Self::default();
        for vm in vms.into_iter().filter(|vm| vm.condition.needs_backups()) {
            summary.vms += 1;
            summary.protected += usize::from(vm.condition == Condition::Protected);
            summary.without_point += usize::from(vm.newest_ms.is_none());
            summary.severity = summary.severity.max(vm.severity());
        }
        summary
    }
}

/// The protection of all known VMs.
#[derive(Debug, Clone, Default)]
pub struct ProtectionOverview {
    pub vms: BTreeMap<VmKey, Protection>,
    /// The VMs of each severity and condition, by name.
    by_condition: BTreeMap<(Reverse<Severity>, Condition), Vec<VmKey>>,
}

impl ProtectionOverview {
    /// The protection of all VMs while storage is online.
    pub fn of(state: &State, now_ms: u64) -> Self {
        Self::new(state, &[], now_ms)
    }

    /// Determines the protection of all VMs. `outage`: see [`flaws::storage_outage`].
    pub fn new(state: &State, outage: &[String], now_ms: u64) -> Self {
        Self::with_silent_hosts(state, outage, &[], now_ms)
    }

    /// The same, while the agents of some hosts have been away for longer than a restart takes.
    pub fn with_silent_hosts(
        state: &State,
        outage: &[String],
        hosts: &[String],
        now_ms: u64,
    ) -> Self {
        let mut judge = ProtectionEvaluator::new(state, outage, now_ms);
        judge.silent_hosts = hosts;
        let vms = state.listed().map(|(key, vm)| (key.clone(), judge.protection(key, vm)));
        let vms: BTreeMap<_, _> = vms.collect();
        let mut by_name: Vec<_> = state.listed().map(|(_, vm)| vm).zip(&vms).collect();
        by_name.sort_by_cached_key(|(vm, _)| vm.name.to_lowercase());
        let mut by_condition: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (_, (key, vm)) in by_name {
            by_condition
                .entry((Reverse(vm.severity()), vm.condition))
                .or_default()
                .push(key.clone());
        }
        Self { vms, by_condition }
    }

    /// The VMs in the wanted conditions: the worst first, then by name.
    pub fn worst(&self, wanted: fn(Condition) -> bool) -> impl Iterator<Item = &VmKey> {
        self.by_condition
            .iter()
            .filter(move |((_, condition), _)| wanted(*condition))
            .flat_map(|(_, vms)| vms)
    }

    /// Number of VMs in each condition that occurs, the worst first.
    pub fn counts(&self) -> BTreeMap<Condition, usize> {
        let mut counts = BTreeMap::new();
        for ((_, condition), vms) in &self.by_condition {
            *counts.entry(*condition).or_default() += vms.len();
        }
        counts
    }

    /// For each group, when the newest point of its worst member was taken, Unix milliseconds. No
    /// member with backups has an older state.
    pub fn oldest_by_group(&self) -> BTreeMap<GroupId, u64> {
        let mut oldest: BTreeMap<GroupId, u64> = BTreeMap::new();
        for vm in self.vms.values() {
            if let (Some(group), Some(newest)) = (vm.group, vm.newest_ms) {
                let known = oldest.entry(group).or_insert(newest);
                *known = newest.min(*known);
            }
        }
        oldest
    }
}

/// How long a run may take before its VM is late, from the time to the next run.
pub fn grace_ms(gap_ms: u64) -> u64 {
    (gap_ms / 2).clamp(MIN_GRACE_MS, MAX_GRACE_MS)
}
