//! What happened to each VM in a period. A pure function of the state.
//!
//! Retention removes recovery points, so points alone do not show whether a VM was protected some
//! weeks ago. Ended jobs do: they are kept for `limits.keep_jobs_days`. The period is shortened to
//! the time that the remaining jobs cover.

use std::collections::BTreeMap;
use std::ops::Range;

use outrider_control::protection::{Condition, Protection, Severity, flaws, grace_ms};
use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::{JobEnd, JobStage, Work};
use outrider_state::points::test_restores::{TestRestoreResult, is_test_vm};

const DAY_MS: u64 = 24 * 3_600_000;

/// The period with its VMs, those that need attention first.
pub(super) struct ProtectionHistory {
    /// Start of the time that is covered, Unix milliseconds.
    pub(super) from_ms: u64,
    pub(super) records: Vec<VmHistory>,
    pub(super) days: Vec<DayTotals>,
}

/// One VM.
#[derive(Debug, Clone)]
pub(super) struct VmHistory {
    pub(super) vm: VmKey,
    pub(super) name: String,
    pub(super) group: String,
    pub(super) host: String,
    pub(super) condition: Condition,
    pub(super) severity: Severity,
    pub(super) points: usize,
    pub(super) newest_ms: Option<u64>,
    pub(super) succeeded: u32,
    pub(super) failed: u32,
    /// Longest time without a new, complete recovery point.
    pub(super) longest_gap_ms: u64,
    /// Whether that is longer than the schedule allows.
    pub(super) had_gap: bool,
    /// Whether the VM was protected from the start of the period until now. `None` without a
    /// schedule.
    pub(super) throughout: Option<bool>,
    /// The VM's first backup, if it lies in the period and the VM has been protected ever since.
    pub(super) since_ms: Option<u64>,
    /// When the VM last passed a test restore, if that was in the period.
    pub(super) proven_ms: Option<u64>,
    /// Why the last test restore failed. Empty if it did not.
    pub(super) proof_failed: String,
}

/// Backups that ended on one day in UTC.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct DayTotals {
    pub(super) from_ms: u64,
    pub(super) succeeded: u32,
    pub(super) failed: u32,
}

/// Backups of one VM.
#[derive(Debug, Default)]
pub(super) struct BackupRuns {
    succeeded: u32,
    failed: u32,
    /// When recovery points were made. Not sorted.
    made: Vec<u64>,
    /// When the last one before the period was made, if its job is still known.
    pub(super) before: Option<u64>,
}

impl BackupRuns {
    /// When complete recovery points were made: in the period, and those that still exist. Not sorted.
    pub(super) fn complete_points(&self, state: &State, vm: &VmKey) -> Vec<u64> {
        let existing = state.points.of(vm).filter(|point| flaws::is_complete(point));
        self.made.iter().copied().chain(existing.map(|point| point.committed_ms)).collect()
    }
}

impl ProtectionHistory {
    pub(super) fn of<'s>(
        state: &'s State,
        vms: impl Iterator<Item = (&'s VmKey, &'s Vm, &'s Protection)>,
        from_ms: u64,
        to_ms: u64,
    ) -> Self {
        let from_ms = from_ms.max(state.jobs.pruned().ended_until_ms).min(to_ms);
        let (mut runs, days) = backups(state, from_ms, to_ms);
        let mut records = Vec::new();
        for (key, vm, protection) in vms {
            if !is_reported(vm, protection) {
                continue;
            }
            let runs = runs.remove(key).unwrap_or_default();
            records.push(record(state, key, vm, protection, runs, from_ms..to_ms));
        }
        records.sort_by_cached_key(|r| (urgency(r), r.name.to_lowercase(), r.vm.clone()));
        Self { from_ms, records, days }
    }
}

/// Replicas, clones and the VMs of test restores need no backups.
pub(super) fn is_reported(vm: &Vm, protection: &Protection) -> bool {
    protection.condition != Condition::Copy && !is_test_vm(&vm.name)
}

/// Gaps come first, then VMs without a schedule, then those that passed no test restore.
fn urgency(record: &VmHistory) -> u8 {
    match (record.throughout, record.proven_ms) {
        (Some(false), _) if record.since_ms.is_none() => 0,
        (None, _) => 1,
        (Some(_), None) => 2,
        (Some(_), Some(_)) => 3,
    }
}

/// The backups that ended in the period, by VM and by day.
pub(super) fn backups(
    state: &State,
    from_ms: u64,
    to_ms: u64,
) -> (BTreeMap<&VmKey, BackupRuns>, Vec<DayTotals>) {
    let first = from_ms / DAY_MS * DAY_MS;
    let count = (to_ms - first) / DAY_MS + 1;
    let day = |n: u64| DayTotals { from_ms: first + n * DAY_MS, ..DayTotals::default() };
    let mut days: Vec<DayTotals> = (0..count).map(day).collect();
    let mut runs: BTreeMap<&VmKey, BackupRuns> = BTreeMap::new();
    for job in state.jobs.iter().filter(|job| matches!(job.work, Work::Backup { .. })) {
        let JobStage::Ended { at_ms, end } = job.stage else { continue };
        if at_ms >= to_ms {
            continue;
        }
        let of_vm = runs.entry(&job.vm).or_default();
        let is_complete = |id| state.points.get(&id).is_none_or(flaws::is_complete);
        let protects = job.committed.is_some_and(is_complete);
        if at_ms < from_ms {
            if protects {
                of_vm.before = of_vm.before.max(Some(at_ms));
            }
            continue;
        }
        if protects {
            of_vm.made.push(at_ms);
        }
        let place = usize::try_from((at_ms - first) / DAY_MS).unwrap_or(usize::MAX);
        let Some(day) = days.get_mut(place) else { continue };
        match end {
            JobEnd::Completed => {
                of_vm.succeeded += 1;
                day.succeeded += 1;
            }
            JobEnd::Failed => {
                of_vm.failed += 1;
                day.failed += 1;
            }
            JobEnd::Cancelled => {}
        }
    }
    (runs, days)
}

fn record(
    state: &State,
    key: &VmKey,
    vm: &Vm,
    protection: &Protection,
    runs: BackupRuns,
    period: Range<u64>,
) -> VmHistory {
    let group = protection.group.and_then(|id| state.groups.get(&id));
    let made = runs.complete_points(state, key);
    // The sums represent backups whose jobs were removed, which all lie before the period.
    let is_older = runs.before.is_some() || state.statistics.contains_key(key);
    let first_ms = made.iter().min().copied().filter(|first| !is_older && *first > period.start);
    // Only the time counts in which there was the VM. A gap may have begun before the period.
    let from = runs.before.unwrap_or_else(|| period.start.max(vm.first_seen_ms));
    let to = vm.gone_since_ms.map_or(period.end, |gone| gone.min(period.end));
    let longest_gap_ms = longest_gap(from, to, made);
    let every = group.map_or(0, |group| group.policy.every_ms);
    let had_gap = every > 0 && longest_gap_ms > every.saturating_add(grace_ms(every));
    let is_unbroken = protection.condition == Condition::Protected && !had_gap;
    let proof = state.test_restores.get(key);
    let proof_failed = match proof.map(|proof| &proof.result) {
        Some(TestRestoreResult::Failed(why)) => why.clone(),
        _ => String::new(),
    };
    VmHistory {
        vm: key.clone(),
        name: vm.name.clone(),
        group: group.map(|group| group.name.clone()).unwrap_or_default(),
        host: vm.host.clone().unwrap_or_default(),
        condition: protection.condition,
        severity: protection.severity(),
        points: state.points.of(key).count(),
        newest_ms: protection.newest_ms,
        succeeded: runs.succeeded,
        failed: runs.failed,
        longest_gap_ms,
        had_gap,
        throughout: (every > 0).then_some(is_unbroken && first_ms.is_none()),
        since_ms: first_ms.filter(|_| is_unbroken),
        proven_ms: proof.and_then(|proof| proof.passed_ms).filter(|at| period.contains(at)),
        proof_failed,
    }
}

/// The longest time within `from..to` in which no recovery point was made.
fn longest_gap(from: u64, to: u64, mut made: Vec<u64>) -> u64 {
    let to = to.max(from);
    made.retain(|at| (from..to).contains(at));
    made.push(to);
    made.sort_unstable();
    let mut last = from;
    let gaps = made.into_iter().map(|at| at.saturating_sub(std::mem::replace(&mut last, at)));
    gaps.max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use outrider_control::protection::ProtectionOverview;
    use outrider_proto::ids::GroupId;
    use outrider_state::Change;
    use outrider_state::groups::{BackupPolicy, NewGroup};
    use outrider_state::testing::World;

    use super::*;

    fn back_up(world: &mut World, vm: &VmKey, succeeds: bool) {
        let (job, epoch) = world.leased(vm, "hv1");
        if succeeds {
            world.commit(job, epoch);
        }
        world.finish(job, epoch, true, None);
    }

    fn history(world: &World, from_ms: u64) -> ProtectionHistory {
        let (state, overview) = (&world.state, ProtectionOverview::of(&world.state, world.now));
        let vms = state.vms.iter().map(|(key, vm)| (key, vm, &overview.vms[key]));
        ProtectionHistory::of(state, vms, from_ms, world.now)
    }

    #[test]
    fn a_vm_is_protected_throughout_only_from_the_start_of_the_period_until_now() {
        let mut world = World::new();
        world.now = 100 * DAY_MS + 1_000;
        let vm = world.vm(1, "hv1");
        let id = world.group_with("daily", &vm);
        let policy = BackupPolicy { every_ms: DAY_MS, ..BackupPolicy::default() };
        world.apply(Change::EditGroup { group: id, policy: Box::new(policy) });
        back_up(&mut world, &vm, true);
        world.now += 60_000;
        let month = history(&world, world.now - 30 * DAY_MS);
        let record = &month.records[0];
        assert_eq!((record.throughout, record.had_gap), (Some(false), false));
        assert!(record.since_ms.is_some_and(|since| since > 100 * DAY_MS), "{record:?}");
        let today = DayTotals { from_ms: 100 * DAY_MS, succeeded: 1, failed: 0 };
        assert_eq!(month.days.last(), Some(&today));
        assert_eq!(history(&world, world.now - 1_000).records[0].throughout, Some(true));
        world.apply(Change::VmGone { vm });
        let record = history(&world, world.now - 1_000).records.remove(0);
        assert_eq!((record.throughout, record.since_ms), (Some(false), None));
    }

    #[test]
    fn a_gap_in_the_period_is_found_and_comes_first() {
        let mut world = World::new();
        world.now = 100 * DAY_MS;
        let (good, gap, never) = (world.vm(1, "hv1"), world.vm(2, "hv1"), world.vm(3, "hv1"));
        let group = NewGroup {
            id: GroupId::random(),
            name: "daily".into(),
            vms: BTreeSet::from([good.clone(), gap.clone(), never.clone()]),
            patterns: Vec::new(),
            policy: BackupPolicy { every_ms: DAY_MS, ..BackupPolicy::default() },
            created_ms: world.now,
        };
        world.apply(Change::CreateGroup(Box::new(group)));
        let from = world.now;
        for day in 0..6 {
            back_up(&mut world, &good, true);
            back_up(&mut world, &gap, !(2..5).contains(&day));
            world.now += DAY_MS;
        }
        let later = history(&world, from + 4 * DAY_MS);
        let history = history(&world, from + 1_000);
        let of = |vm: &VmKey| history.records.iter().find(|r| r.vm == *vm).expect("listed");
        assert_eq!(of(&good).throughout, Some(true));
        assert_eq!((of(&gap).throughout, of(&gap).failed), (Some(false), 3));
        assert!(of(&gap).longest_gap_ms > 3 * DAY_MS, "{:?}", of(&gap));
        assert_eq!(of(&never).throughout, Some(false), "without a point nothing is protected");
        assert_eq!(history.records.last().map(|r| &r.vm), Some(&good), "gaps come first");
        let failed: Vec<u32> = history.days.iter().map(|day| day.failed).collect();
        assert_eq!(failed.iter().sum::<u32>(), 3, "{failed:?}");

        let of = |vm: &VmKey| later.records.iter().find(|r| r.vm == *vm).expect("listed");
        assert_eq!(of(&gap).throughout, Some(false), "the gap had begun before the period");
        assert_eq!(of(&good).throughout, Some(true));
    }

    #[test]
    fn the_time_before_the_first_and_after_the_last_point_counts() {
        assert_eq!(longest_gap(10, 100, vec![]), 90);
        assert_eq!(longest_gap(10, 100, vec![95, 5, 40]), 55);
        assert_eq!(longest_gap(10, 100, vec![20, 200]), 80, "a point of the future is none yet");
        assert_eq!(longest_gap(100, 100, vec![100]), 0);
    }
}
