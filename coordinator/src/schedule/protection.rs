//! Determines whether each VM can be restored to a recent enough state.
//!
//! A pure function of the state and the time. The command line, the console, the metrics and the
//! alarms all show its results, so that none of them calls an unprotected VM protected. Membership
//! in a group does not protect a VM. A recovery point does, for as long as the group's schedule
//! allows.

mod condition;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use outrider_process::shell::quote;
use outrider_proto::ids::{GroupId, VmKey, VmRole};

use super::hours::Gates;
use super::timing::{self, span};
use crate::alarms::Code;
use crate::state::State;
use crate::state::groups::Group;
use crate::state::groups::roster::Roster;
use crate::state::jobs::{End, Job, Stage};
use crate::state::order;
use crate::state::vms::Vm;

pub(crate) use condition::Condition;

/// Shortest and longest time that a run may take before its VM is late. Within these limits, it is
/// half of the time to the next run.
const SHORTEST_GRACE_MS: u64 = 60_000;
const LONGEST_GRACE_MS: u64 = 6 * 60 * 60 * 1000;
/// A recovery point that is farther in the future than this was taken by a wrong clock, so its age
/// is unknown.
const AHEAD_MS: u64 = 2_000;

/// The protection of one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Protection {
    pub(crate) condition: Condition,
    pub(crate) group: Option<GroupId>,
    /// When the newest undamaged recovery point was taken, Unix milliseconds.
    pub(crate) newest_ms: Option<u64>,
    /// Why the VM is in this condition, as a clause that follows the VM's name. Empty for a
    /// VM that is protected with all its disks.
    pub(crate) why: String,
    /// What the operator should do. May be empty.
    pub(crate) next: String,
    /// The alarm to raise, if an operator must act.
    pub(crate) alarm: Option<Code>,
}

/// The protection of all known VMs.
#[derive(Debug, Clone, Default)]
pub(crate) struct Overview {
    pub(crate) vms: BTreeMap<VmKey, Protection>,
    /// The VMs in each condition, by name.
    by_condition: BTreeMap<Condition, Vec<VmKey>>,
}

impl Overview {
    /// Determines the protection of all VMs.
    pub(crate) fn of(state: &State, now_ms: u64) -> Self {
        let look = Look { state, now_ms, roster: Roster::of(state), gates: Gates::new(state) };
        let vms = state.vms.iter().map(|(key, vm)| (key.clone(), look.at(key, vm)));
        let vms: BTreeMap<_, _> = vms.collect();
        let mut by_name: Vec<_> = state.vms.values().zip(&vms).collect();
        by_name.sort_by_cached_key(|(vm, _)| vm.name.to_lowercase());
        let mut by_condition: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (_, (key, vm)) in by_name {
            by_condition.entry(vm.condition).or_default().push(key.clone());
        }
        Self { vms, by_condition }
    }

    /// The VMs in the wanted conditions: the worst first, then by name.
    pub(crate) fn worst(&self, wanted: fn(Condition) -> bool) -> impl Iterator<Item = &VmKey> {
        self.by_condition
            .iter()
            .filter(move |(condition, _)| wanted(**condition))
            .flat_map(|(_, vms)| vms)
    }

    /// Number of VMs in each condition that occurs, the worst first.
    pub(crate) fn counts(&self) -> BTreeMap<Condition, usize> {
        self.by_condition.iter().map(|(condition, vms)| (*condition, vms.len())).collect()
    }

    /// For each group, when the newest point of its worst member was taken, Unix milliseconds. No
    /// member with backups has an older state.
    pub(crate) fn oldest_by_group(&self) -> BTreeMap<GroupId, u64> {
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

/// What is needed to judge one VM after another.
struct Look<'s> {
    state: &'s State,
    now_ms: u64,
    roster: Roster<'s>,
    gates: Gates<'s>,
}

impl Look<'_> {
    fn at(&self, key: &VmKey, vm: &Vm) -> Protection {
        let group = self.roster.group_of(key, vm);
        let history = self.state.history(key);
        let times = order::taken_by(&history);
        let (mut newest_ms, mut damaged_ms, mut undated) = (None, None, false);
        let (mut left_out, mut distrusted) = (0, None);
        for (point, taken) in history.iter().zip(times).rev() {
            if self.state.missing(&point.id) > 0 {
                damaged_ms = damaged_ms.or(Some(taken));
            } else if let Some(incident) = self.state.incident_of(point) {
                distrusted = Some(incident.host.as_str());
            } else if taken > self.now_ms + AHEAD_MS {
                undated = true;
            } else {
                newest_ms = Some(taken);
                left_out = point.omitted_disks().len();
                break;
            }
        }
        let undated = undated && newest_ms.is_none();
        let found = Found {
            key,
            vm,
            newest_ms,
            undated,
            damaged_ms,
            distrusted,
            group: group.map(|(_, group)| group),
        };
        let (condition, mut why, next, alarm) = self.judge(&found);
        if left_out > 0 && matches!(condition, Condition::Protected | Condition::OnDemand) {
            let rest = if why.is_empty() { why } else { format!(", and {why}") };
            why = format!("is backed up without {left_out} of its disks{rest}");
        }
        Protection { condition, group: group.map(|(id, _)| id), newest_ms, why, next, alarm }
    }

    fn judge(&self, found: &Found<'_>) -> (Condition, String, String, Option<Code>) {
        let Found { key, vm, newest_ms, .. } = *found;
        let name = &vm.name;
        let newest = match (newest_ms, found.damaged_ms) {
            (None, Some(_)) => "none of its recovery points is whole".to_owned(),
            (None, None) if found.distrusted.is_some() => {
                "all its recovery points are suspect".to_owned()
            }
            _ => self.newest(newest_ms),
        };
        if let Some(since) = vm.gone_since_ms {
            let moved = self.lives_on(key).map(|heir| {
                format!(
                    "a VM with its id is in {:?}: if it moved there, let it continue this history with `outrider vm inherit {} --from {}`",
                    heir.realm,
                    quote(&heir),
                    quote(key)
                )
            });
            let passed = span(self.now_ms.saturating_sub(since));
            return if self.state.is_off(vm) {
                let why = format!(
                    "has been off for {passed}, or was deleted: QEMU hosts back VMs up only while they run; {newest}"
                );
                (
                    Condition::Off,
                    why,
                    moved.unwrap_or_else(|| {
                        format!(
                            "start it, or run `outrider vm forget {}` if it was deleted",
                            quote(key)
                        )
                    }),
                    None,
                )
            } else {
                let why = format!("has been on no host for {passed}; {newest}");
                let forget =
                    format!("run `outrider vm forget {}` to take it off the list", quote(key));
                let next = match (moved, newest_ms) {
                    (Some(moved), _) => moved,
                    (None, Some(_)) => {
                        format!(
                            "restore it with `outrider restore --vm {}`, or {forget}",
                            quote(key)
                        )
                    }
                    (None, None) => forget,
                };
                (Condition::Gone, why, next, None)
            };
        }
        if !vm.held_back.is_empty() {
            let text = vm.held_back.as_str();
            let (why, next) = text.split_once("; ").unwrap_or((text, ""));
            let alarm = (vm.is_copy || found.group.is_some()).then_some(Code::BackupFailing);
            return (
                Condition::Failing,
                format!("cannot be backed up: {why}"),
                next.to_owned(),
                alarm,
            );
        }
        if let Some(why) = copy(key, vm, found.group.is_some()) {
            return (Condition::Copy, why.to_owned(), String::new(), None);
        }
        let Some(group) = found.group else {
            if let Some((former, group)) = self.left_group(key) {
                let why = format!(
                    "is in no protection group, so it is not backed up; the VM with its id in {:?}, which does not run any more, is in the group {group:?}; {newest}",
                    former.realm
                );
                let next = format!(
                    "if it moved, `outrider vm inherit {} --from {}` gives it those recovery points and its place in the group",
                    quote(key),
                    quote(&former)
                );
                return (Condition::Ungrouped, why, next, Some(Code::BackupMissing));
            }
            let why = format!("is in no protection group; {newest}");
            let next =
                format!("add it to a group: `outrider group edit GROUP --vm {}`", quote(name));
            return (Condition::Ungrouped, why, next, None);
        };
        if let Some(paused) = &group.paused {
            let why = format!(
                "is not backed up: {} paused its group {:?} {}; {newest}",
                paused.by,
                group.name,
                self.ago(paused.since_ms)
            );
            let next = format!("resume it: `outrider group resume {}`", quote(&group.name));
            return (Condition::Paused, why, next, None);
        }
        if let Some(failed) = self.failure(key) {
            let why = format!(
                "failed to be backed up {}, and {newest}: {}",
                self.ended(failed),
                failed.message
            );
            let next = format!("`outrider job show {}` has the details", failed.id);
            return (Condition::Failing, why, next, Some(Code::BackupFailing));
        }
        let missed = self.missed(group).filter(|due| newest_ms.is_none_or(|taken| taken < *due));
        if let Some(taken) = found.damaged_ms.filter(|_| newest_ms.is_none() || missed.is_some()) {
            // `alarms::damage` raises the alarm about damaged points.
            let why = format!(
                "has a damaged recovery point, taken {}: a part of it is lost on all storage nodes; {}",
                self.ago(taken),
                match newest_ms {
                    Some(taken) => format!("the newest whole one was taken {}", self.ago(taken)),
                    None => newest,
                }
            );
            return (Condition::Damaged, why, self.state.remedy(key, None), None);
        }
        if let Some(host) = found.distrusted.filter(|_| newest_ms.is_none() || missed.is_some()) {
            let why =
                format!("has no recent recovery point that is safe from distrusted host {host}");
            return (Condition::Late, why, self.look_at(key, name), Some(Code::BackupLate));
        }
        if found.undated {
            let why =
                "has only recovery points of unknown age: a clock was ahead when they were taken";
            let next = format!("run `outrider backup run --vm {}`", quote(name));
            return (Condition::Late, why.to_owned(), next, missed.map(|_| Code::BackupLate));
        }
        match (newest_ms, missed) {
            (None, Some(due)) if due > vm.first_seen_ms.max(group.created_ms) => {
                // A backup that was stopped with its hours has had its chance.
                let is_new = |job: &&Job| job.attempts.iter().all(|a| a.end.is_empty());
                let job = self.state.jobs.active(key).filter(is_new);
                if let Some(closed) = job.and_then(|job| self.gates.holds(job, self.now_ms)) {
                    let begins = self.ahead(closed.opens_ms);
                    let why = format!("was never backed up; its hours for that begin {begins}");
                    let next =
                        format!("run `outrider backup run --vm {}` to begin now", quote(name));
                    return (Condition::Never, why, next, None);
                }
                // The hours that it waited for began recently.
                let earlier_ms = self.now_ms.saturating_sub(LONGEST_GRACE_MS);
                let waited = job.is_some_and(|job| self.gates.outside(job, earlier_ms).is_some());
                let why = format!("was never backed up, though a run was due {}", self.ago(due));
                let alarm = (!waited).then_some(Code::BackupMissing);
                (Condition::Never, why, self.look_at(key, name), alarm)
            }
            (None, _) => {
                let why = match group.next_run_ms {
                    Some(next) => {
                        format!("was never backed up; its first run is due {}", self.ahead(next))
                    }
                    None => format!(
                        "was never backed up; its group {:?} runs only when asked",
                        group.name
                    ),
                };
                let next = format!("run `outrider backup run --vm {}`", quote(name));
                (Condition::Never, why, next, None)
            }
            (Some(_), Some(due)) => {
                // This also holds if the group is younger than that.
                let age = span(self.now_ms.saturating_sub(due));
                let why =
                    format!("is late: {newest}, and its schedule asks for one of the last {age}");
                (Condition::Late, why, self.look_at(key, name), Some(Code::BackupLate))
            }
            (Some(_), None) if group.policy.every_ms == 0 => {
                let why = format!("is backed up only when asked; {newest}");
                (Condition::OnDemand, why, String::new(), None)
            }
            (Some(_), None) => (Condition::Protected, String::new(), String::new(), None),
        }
    }

    /// The VM with the id of one that is gone, in another realm.
    fn lives_on(&self, gone: &VmKey) -> Option<VmKey> {
        let there = |vm: &Vm| vm.host.is_some() && vm.gone_since_ms.is_none() && !vm.duplicate;
        self.state.elsewhere(gone).find(|(_, vm)| there(vm)).map(|(key, _)| key)
    }

    /// The VM with this id that is gone in another realm, and the group that it is in there.
    fn left_group(&self, key: &VmKey) -> Option<(VmKey, &str)> {
        self.state.elsewhere(key).filter(|(_, vm)| vm.gone_since_ms.is_some()).find_map(
            |(former, vm)| {
                let (_, group) = self.roster.group_of(&former, vm)?;
                Some((former, group.name.as_str()))
            },
        )
    }

    /// The last backup of a VM, if it failed.
    fn failure(&self, key: &VmKey) -> Option<&Job> {
        let last = self.state.jobs.last_backup(key)?;
        matches!(last.stage, Stage::Ended { end: End::Failed, .. }).then_some(last)
    }

    fn ended(&self, job: &Job) -> String {
        match job.stage {
            Stage::Ended { at_ms, .. } => self.ago(at_ms),
            _ => self.ago(job.created_ms),
        }
    }

    /// The last run that had enough time to create a recovery point: half of the time to the next
    /// run.
    fn missed(&self, group: &Group) -> Option<u64> {
        if group.policy.every_ms == 0 {
            return None;
        }
        let last = timing::last_run(group, self.now_ms)?;
        let gap = timing::next_run(group, last).map(|next| next.saturating_sub(last));
        let grace = grace_ms(gap.unwrap_or(group.policy.every_ms));
        timing::last_run(group, self.now_ms.checked_sub(grace)?)
    }

    /// Tells the operator where to see why nothing happens.
    fn look_at(&self, key: &VmKey, name: &str) -> String {
        match self.state.jobs.active(key) {
            Some(job) => format!("`outrider job show {}` says what it waits for", job.id),
            None => format!("run `outrider backup run --vm {} --wait`", quote(name)),
        }
    }

    fn newest(&self, taken_ms: Option<u64>) -> String {
        match taken_ms {
            Some(taken) => format!("its newest recovery point was taken {}", self.ago(taken)),
            None => "it has no recovery point".to_owned(),
        }
    }

    fn ago(&self, at_ms: u64) -> String {
        format!("{} ago", span(self.now_ms.saturating_sub(at_ms)))
    }

    fn ahead(&self, at_ms: u64) -> String {
        match at_ms.checked_sub(self.now_ms) {
            Some(left) if left > 0 => format!("in {}", span(left)),
            _ => "now".to_owned(),
        }
    }
}

/// How long a run may take before its VM is late, from the time to the next run.
pub(crate) fn grace_ms(gap_ms: u64) -> u64 {
    (gap_ms / 2).clamp(SHORTEST_GRACE_MS, LONGEST_GRACE_MS)
}

/// A VM, with what is needed to judge it.
struct Found<'f> {
    key: &'f VmKey,
    vm: &'f Vm,
    newest_ms: Option<u64>,
    /// When the newest point was taken, if it is damaged, Unix milliseconds.
    damaged_ms: Option<u64>,
    /// Whether all recovery points of the VM were taken by a clock that was ahead.
    undated: bool,
    /// The host that could have forged the newest points.
    distrusted: Option<&'f str>,
    group: Option<&'f Group>,
}

/// Why a VM is not expected to have backups of its own.
fn copy(key: &VmKey, vm: &Vm, grouped: bool) -> Option<&'static str> {
    match key.role {
        VmRole::TestReplica => Some("is a test failover, which is never backed up"),
        VmRole::Replica if !grouped => Some("is the receiving side of a replication"),
        _ if vm.duplicate => Some("has the identity of a VM in another realm and is not backed up"),
        _ => None,
    }
}
