//! What happened to each VM in a period. A pure function of the state.
//!
//! Retention removes recovery points, so points alone do not show whether a VM was protected some
//! weeks ago. Ended jobs do: they are kept for `limits.keep_jobs_days`. The period is shortened to
//! the time that the remaining jobs cover.

use std::collections::BTreeMap;
use std::ops::Range;

use outrider_api::reports::{ProtectionGap, ReportDay, VmProtection};
use outrider_control::protection::{Condition, Protection, ProtectionOverview, Severity, grace_ms};
use outrider_proto::ids::{GroupId, VmKey};
use outrider_proto::rpc;
use outrider_proto::workload::HistoryShape;
use outrider_state::State;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::log::StorageJobKind;
use outrider_state::jobs::{JobEnd, JobStage, Work};
use outrider_state::points::Point;
use outrider_state::points::test_restores::{TestRestoreResult, is_test_vm};

const DAY_MS: u64 = 24 * 3_600_000;
const MAX_GAPS: usize = 20;

/// The period with its VMs, those that need attention first.
pub(super) struct ProtectionHistory {
    /// Start of the time that is covered, Unix milliseconds.
    pub(super) from_ms: u64,
    pub(super) records: Vec<VmProtection>,
    pub(super) days: Vec<ReportDay>,
}

/// The jobs of one VM.
#[derive(Debug, Default)]
pub struct BackupRuns {
    /// Its name and what is counted.
    totals: VmProtection,
    group: Option<GroupId>,
    /// When complete recovery points were made. Not sorted.
    made: Vec<u64>,
    /// When the last one before the period was made, if its job is still known.
    pub before: Option<u64>,
}

impl BackupRuns {
    /// When complete recovery points were made: in the period, and those that still exist. Not sorted.
    pub fn complete_points(&self, state: &State, vm: &VmKey) -> Vec<u64> {
        let existing = state.points.of(vm).filter(|point| point.is_complete());
        self.made.iter().copied().chain(existing.map(|point| point.committed_ms)).collect()
    }
}

impl ProtectionHistory {
    pub(super) fn of(
        state: &State,
        overview: &ProtectionOverview,
        asked: Range<u64>,
        now_ms: u64,
    ) -> Self {
        let period = asked.start.max(state.jobs.pruned().ended_until_ms).min(asked.end)..asked.end;
        let (mut runs, days) = backups(state, period.start, period.end);
        count_copies_and_tests(state, &period, &mut runs);
        let mut records = Vec::new();
        for (key, vm) in &state.vms {
            let runs = runs.remove(key).unwrap_or_default();
            let protection = overview
                .vms
                .get(key)
                .filter(|found| is_reported(vm, found) && vm.first_seen_ms <= period.end);
            records.extend(
                protection.map(|found| record(state, (key, vm, found), runs, &period, now_ms)),
            );
        }
        let forgotten =
            runs.into_iter().filter(|(_, runs)| runs.totals.succeeded + runs.totals.failed > 0);
        records.extend(forgotten.map(|(key, runs)| {
            VmProtection {
                vm: key.to_string(),
                kind: state.kind_of(key).as_str().to_owned(),
                group: runs
                    .group
                    .and_then(|id| Some(state.groups.get(&id)?.name.clone()))
                    .unwrap_or_default(),
                condition: Condition::Gone.as_str().to_owned(),
                condition_severity: Severity::Info.as_str().to_owned(),
                points: state.points.of(key).count(),
                ..runs.totals
            }
        }));
        records.sort_by_cached_key(|r| (urgency(r), r.name.to_lowercase(), r.vm.clone()));
        Self { from_ms: period.start, records, days }
    }
}

/// Replicas, clones, restored copies and the VMs of test restores need no backups.
pub fn is_reported(vm: &Vm, protection: &Protection) -> bool {
    protection.condition.needs_backups() && !is_test_vm(&vm.name)
}

/// Gaps come first, then VMs without a schedule, then those that passed no test restore.
fn urgency(record: &VmProtection) -> u8 {
    match (record.throughout, record.proven_unix_ms) {
        (Some(false), _) if record.protected_since_unix_ms.is_none() => 0,
        (None, _) => 1,
        (Some(_), None) => 2,
        (Some(_), Some(_)) => 3,
    }
}

/// The backups that ended in the period, by VM and by day.
pub fn backups(
    state: &State,
    from_ms: u64,
    to_ms: u64,
) -> (BTreeMap<&VmKey, BackupRuns>, Vec<ReportDay>) {
    let first = from_ms / DAY_MS * DAY_MS;
    let day = |n: u64| ReportDay { unix_ms: first + n * DAY_MS, ..ReportDay::default() };
    let mut days: Vec<_> = (0..(to_ms - first).div_ceil(DAY_MS)).map(day).collect();
    let mut runs: BTreeMap<&VmKey, BackupRuns> = BTreeMap::new();
    for job in state.jobs.iter().filter(|job| matches!(job.work, Work::Backup { .. })) {
        let JobStage::Ended { at_ms, end } = job.stage else { continue };
        if at_ms >= to_ms {
            continue;
        }
        let of_vm = runs.entry(state.workload_of(&job.vm)).or_default();
        let is_complete = |id| state.points.get(&id).map_or(!job.is_incomplete, Point::is_complete);
        let made = job.committed.is_some_and(is_complete).then_some(at_ms);
        if at_ms < from_ms {
            of_vm.before = of_vm.before.max(made);
            continue;
        }
        of_vm.made.extend(made);
        of_vm.totals.name.clone_from(&job.vm_name);
        of_vm.group = job.group;
        let place = usize::try_from((at_ms - first) / DAY_MS).unwrap_or(usize::MAX);
        let Some(day) = days.get_mut(place) else { continue };
        let [succeeded, failed] =
            [JobEnd::Completed, JobEnd::Failed].map(|it| u32::from(end == it));
        of_vm.totals.succeeded += succeeded;
        of_vm.totals.failed += failed;
        // The files of a log would outnumber all backups.
        day.succeeded += succeeded * u32::from(job.vm.profile().history != HistoryShape::Log);
        day.failed += failed;
    }
    (runs, days)
}

fn count_copies_and_tests<'s>(
    state: &'s State,
    period: &Range<u64>,
    runs: &mut BTreeMap<&'s VmKey, BackupRuns>,
) {
    for job in state.job_log.storage_jobs().filter(|job| job.kind == StorageJobKind::Copy) {
        if let Some((vm, (end, _))) =
            job.vm.as_ref().zip(job.end.filter(|(_, at_ms)| period.contains(at_ms)))
        {
            let totals = &mut runs.entry(state.workload_of(vm)).or_default().totals;
            totals.copies_succeeded += u32::from(end == JobEnd::Completed);
            totals.copies_failed += u32::from(end == JobEnd::Failed);
        }
    }
    for (vm, test) in super::restores(state, period)
        .filter(|(_, it)| it.is_test && !it.is_standby && it.failure.is_none())
    {
        let proven = &mut runs.entry(vm).or_default().totals.proven_unix_ms;
        *proven = Some(test.ended_unix_ms).max(*proven);
    }
}

fn record(
    state: &State,
    (key, vm, protection): (&VmKey, &Vm, &Protection),
    runs: BackupRuns,
    period: &Range<u64>,
    now_ms: u64,
) -> VmProtection {
    let group = protection.group.and_then(|id| state.groups.get(&id));
    let mut made = runs.complete_points(state, key);
    made.retain(|at| *at <= period.end);
    // The sums represent backups whose jobs were removed, which all lie before the period.
    let is_older = runs.before.is_some()
        || state.workloads.instances(key).iter().any(|key| state.statistics.contains_key(key));
    let first_ms = made.iter().min().copied().filter(|first| !is_older && *first > period.start);
    // Today's condition says nothing about a period that is over.
    let ends_protected = match period.end < now_ms {
        true => {
            (is_older || !made.is_empty()) && vm.gone_since_ms.is_none_or(|gone| gone >= period.end)
        }
        false => protection.condition == Condition::Protected,
    };
    // Only the time counts in which there was the VM. A gap may have begun before the period.
    let from = runs.before.unwrap_or_else(|| period.start.max(vm.first_seen_ms));
    let mut gaps =
        intervals(from, vm.gone_since_ms.map_or(period.end, |gone| gone.min(period.end)), made);
    let longest_gap_ms = gaps.first().map_or(0, length);
    let every = group.map_or(0, |group| group.policy.every_ms);
    gaps.retain(|gap| every > 0 && length(gap) > every.saturating_add(grace_ms(every)));
    gaps.truncate(MAX_GAPS);
    gaps.sort_by_key(|gap| gap.from_unix_ms);
    let is_unbroken = ends_protected && gaps.is_empty() && every > 0;
    let proof = state.test_restores.get(key);
    let proof_failed =
        match proof.filter(|proof| proof.ended_ms <= period.end).map(|proof| &proof.result) {
            Some(TestRestoreResult::Failed(why)) => why.clone(),
            _ => String::new(),
        };
    let passed_ms = proof.and_then(|proof| proof.passed_ms).filter(|at| period.contains(at));
    VmProtection {
        vm: key.to_string(),
        kind: state.kind_of(key).as_str().to_owned(),
        name: vm.name.clone(),
        group: group.map(|group| group.name.clone()).unwrap_or_default(),
        host: vm.host.clone().unwrap_or_default(),
        condition: protection.condition.as_str().to_owned(),
        condition_severity: protection.severity().as_str().to_owned(),
        points: state.points.of(key).count(),
        newest_unix_ms: protection.newest_ms,
        longest_gap_ms,
        had_gap: Some(!gaps.is_empty()),
        gaps,
        throughout: (every > 0).then_some(is_unbroken && first_ms.is_none()),
        protected_since_unix_ms: first_ms.filter(|_| is_unbroken),
        proven_unix_ms: passed_ms.or(runs.totals.proven_unix_ms),
        proof_failed,
        recovery: (&rpc::RecoveryStatus::from(protection)).into(),
        ..runs.totals
    }
}

/// The times within `from..to` in which no recovery point was made, the longest first.
fn intervals(from: u64, to: u64, mut made: Vec<u64>) -> Vec<ProtectionGap> {
    made.retain(|at| (from..to).contains(at));
    made.extend([from, to.max(from)]);
    made.sort_unstable();
    let mut all: Vec<_> = made
        .windows(2)
        .map(|at| ProtectionGap { from_unix_ms: at[0], to_unix_ms: at[1] })
        .collect();
    all.sort_by_key(|gap| std::cmp::Reverse(length(gap)));
    all
}

fn length(gap: &ProtectionGap) -> u64 {
    gap.to_unix_ms - gap.from_unix_ms
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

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
        ProtectionHistory::of(state, &overview, from_ms..world.now, world.now)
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
        assert_eq!((record.throughout, record.had_gap), (Some(false), Some(false)));
        assert!(
            record.protected_since_unix_ms.is_some_and(|since| since > 100 * DAY_MS),
            "{record:?}"
        );
        let today = ReportDay { unix_ms: 100 * DAY_MS, succeeded: 1, failed: 0 };
        assert_eq!(month.days.last(), Some(&today));
        assert_eq!(history(&world, world.now - 1_000).records[0].throughout, Some(true));
        world.apply(Change::VmGone { vm });
        let record = history(&world, world.now - 1_000).records.remove(0);
        assert_eq!((record.throughout, record.protected_since_unix_ms), (Some(false), None));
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
        let of =
            |vm: &VmKey| history.records.iter().find(|r| r.vm == vm.to_string()).expect("listed");
        assert_eq!(of(&good).throughout, Some(true));
        assert_eq!((of(&gap).throughout, of(&gap).failed), (Some(false), 3));
        assert!(of(&gap).longest_gap_ms > 3 * DAY_MS, "{:?}", of(&gap));
        assert_eq!(of(&never).throughout, Some(false), "without a point nothing is protected");
        assert_eq!(
            history.records.last().map(|r| &r.vm),
            Some(&good.to_string()),
            "gaps come first"
        );
        let failed: Vec<u32> = history.days.iter().map(|day| day.failed).collect();
        assert_eq!(failed.iter().sum::<u32>(), 3, "{failed:?}");

        let of =
            |vm: &VmKey| later.records.iter().find(|r| r.vm == vm.to_string()).expect("listed");
        assert_eq!(of(&gap).throughout, Some(false), "the gap had begun before the period");
        assert_eq!(of(&good).throughout, Some(true));
    }

    #[test]
    fn the_time_before_the_first_and_after_the_last_point_counts() {
        let longest_gap = |from, to, made| length(&intervals(from, to, made)[0]);
        assert_eq!(longest_gap(10, 100, vec![]), 90);
        assert_eq!(longest_gap(10, 100, vec![95, 5, 40]), 55);
        assert_eq!(longest_gap(10, 100, vec![20, 200]), 80, "a point of the future is none yet");
        assert_eq!(longest_gap(100, 100, vec![100]), 0);
    }

    #[test]
    fn a_past_period_reads_the_same_after_its_points_have_expired() {
        let mut world = World::new();
        world.apply(Change::RaiseLevel { level: outrider_state::levels::LEVEL });
        world.now = 100 * DAY_MS;
        let vm = world.vm(1, "hv1");
        let (group, policy) = (
            world.group_with("daily", &vm),
            BackupPolicy { every_ms: DAY_MS, ..BackupPolicy::default() },
        );
        world.apply(Change::EditGroup { group, policy: Box::new(policy) });
        for day in 0..8 {
            let (job, epoch) = world.leased(&vm, "hv1");
            let mut proposal = world.proposal(job, epoch);
            proposal.omitted.extend(
                (day == 5).then(|| {
                    outrider_proto::model::OmittedDisk::new("0/1", "q.vhdx", "it is shared")
                }),
            );
            world.apply(Change::Commit(Box::new(proposal)));
            world.finish(job, epoch, true, None);
            world.now += DAY_MS;
        }
        let verdict = |state: &State, last_day: u64| {
            let (period, now) = (101 * DAY_MS..last_day * DAY_MS, 200 * DAY_MS);
            let vm = ProtectionHistory::of(state, &ProtectionOverview::of(state, now), period, now)
                .records
                .remove(0);
            (
                vm.throughout,
                Vec::from_iter(
                    vm.gaps.iter().map(|gap| gap.from_unix_ms / DAY_MS..gap.to_unix_ms / DAY_MS),
                ),
            )
        };
        let expired = State { points: Default::default(), ..world.state.clone() };
        for state in [&world.state, &expired] {
            assert_eq!(verdict(state, 104), (Some(true), Vec::new()));
            assert_eq!(verdict(state, 108), (Some(false), Vec::from_iter(Some(104..106))));
        }
    }
}
