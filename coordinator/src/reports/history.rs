//! What happened to each VM in a period. A pure function of the state.
//!
//! Verdicts come from the history of conditions, and counts from ended jobs. Both are kept for
//! `limits.keep_jobs_days`, and the period is shortened to the time that they cover.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use outrider_api as api;
use outrider_control::protection::{Condition, Protection, ProtectionOverview, Severity};
use outrider_proto::ids::{GroupId, VmKey};
use outrider_state::State;
use outrider_state::conditions::ConditionHistory;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::log::StorageJobKind;
use outrider_state::jobs::{JobEnd, JobStage, Work};
use outrider_state::points::test_restores::{TestRestoreResult, is_test_vm};

use super::gaps::{outages, with_verdict};
use super::recorder::{MAX_SILENCE_MS, until_now};
use super::threats::add_threats;

/// The period with its VMs, those that need attention first.
pub(super) struct ProtectionHistory {
    /// Start of the time that is covered, Unix milliseconds.
    pub(super) from_ms: u64,
    pub(super) records: Vec<api::VmProtection>,
    pub(super) outages: Vec<api::ProtectionGap>,
    pub(super) recorded_from_ms: Option<u64>,
}

/// The jobs of one VM.
#[derive(Debug, Default)]
struct BackupRuns {
    /// Its name and what is counted.
    totals: api::VmProtection,
    group: Option<GroupId>,
    /// When recovery points were made. Not sorted.
    made: Vec<u64>,
    /// When the last one before the period was made, if its job is still known.
    before: Option<u64>,
}

impl BackupRuns {
    /// When recovery points were made: in the period, and those that still exist. Not sorted.
    fn point_times(&self, state: &State, vm: &VmKey) -> Vec<u64> {
        let existing = state.points.of(vm).map(|point| point.committed_ms);
        self.made.iter().copied().chain(existing).collect()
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
        let mut runs = backups(state, period.start, period.end);
        count_copies_and_tests(state, &period, &mut runs);
        let (history, mut records) = (until_now(state, overview, now_ms), Vec::new());
        for (key, vm) in &state.vms {
            let runs = runs.remove(key).unwrap_or_default();
            let protection = overview
                .vms
                .get(key)
                .filter(|found| is_reported(vm, found) && vm.first_seen_ms <= period.end);
            records.extend(protection.map(|found| {
                let mut record = record(state, (key, vm, found), runs, &period);
                // Damage voids a proof, but does not alter the past.
                record
                    .proven_unix_ms
                    .take_if(|_| period.end >= now_ms && found.recovery.restored_ms.is_none());
                with_verdict(record, &history, key, &period)
            }));
        }
        let forgotten = runs.into_iter().map(|(key, runs)| {
            let record = api::VmProtection {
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
            };
            with_verdict(record, &history, key, &period)
        });
        // Forgetting a workload does not hide its gaps.
        records.extend(forgotten.filter(|vm| {
            vm.succeeded + vm.failed > 0 || !vm.gaps.is_empty() || !vm.events.is_empty()
        }));
        records.extend(omitted_with_gaps(state, &history, &records, &period));
        add_threats(state, &mut records, &period, now_ms);
        records.sort_by_cached_key(|r| (urgency(r), r.name.to_lowercase(), r.vm.clone()));
        let is_older = |vm: &Vm| vm.first_seen_ms + MAX_SILENCE_MS < history.first_ms;
        let began_late = history.first_ms > period.start && state.vms.values().any(is_older);
        let recorded_from_ms = began_late.then_some(history.first_ms);
        let outages = outages(&history, &period);
        Self { from_ms: period.start, records, outages, recorded_from_ms }
    }
}

/// The workloads without a row that have missed a run: a duplicate that ran for a while, or a VM that
/// was forgotten before any backup of it began.
fn omitted_with_gaps(
    state: &State,
    history: &ConditionHistory,
    records: &[api::VmProtection],
    period: &Range<u64>,
) -> Vec<api::VmProtection> {
    let shown_ids: BTreeSet<&str> = records.iter().map(|record| record.vm.as_str()).collect();

    let mut omitted = Vec::new();
    for key in history.vms.keys() {
        let id = key.to_string();
        if shown_ids.contains(id.as_str()) {
            continue;
        }

        let listed = state.vms.get(key);
        let name_giver = listed.or_else(|| state.elsewhere(key).next().map(|(_, twin)| twin));
        let condition = if listed.is_some() { Condition::Copy } else { Condition::Gone };
        let record = api::VmProtection {
            name: name_giver.map_or_else(|| id.clone(), |vm| vm.name.clone()),
            vm: id,
            kind: state.kind_of(key).as_str().to_owned(),
            condition: condition.as_str().to_owned(),
            condition_severity: Severity::Info.as_str().to_owned(),
            ..api::VmProtection::default()
        };

        let record = with_verdict(record, history, key, period);
        if record.gaps.iter().any(|gap| gap.cause != api::NOT_RECORDED) {
            omitted.push(record);
        }
    }
    omitted
}

/// Replicas, clones, restored copies and the VMs of test restores need no backups.
pub fn is_reported(vm: &Vm, protection: &Protection) -> bool {
    protection.condition.needs_backups() && !is_test_vm(&vm.name)
}

/// Threats and gaps come first, then VMs without a schedule, then those without a proven restore.
fn urgency(record: &api::VmProtection) -> u8 {
    match (record.throughout, record.proven_unix_ms) {
        (Some(false), _) if record.protected_since_unix_ms.is_none() => 0,
        _ if !record.missed_objectives.is_empty() || !record.threats.is_empty() => 0,
        (None, _) => 1,
        (Some(_), None) => 2,
        (Some(_), Some(_)) => 3,
    }
}

/// The backups that ended in the period, by VM.
fn backups(state: &State, from_ms: u64, to_ms: u64) -> BTreeMap<&VmKey, BackupRuns> {
    let mut runs: BTreeMap<&VmKey, BackupRuns> = BTreeMap::new();
    for job in state.jobs.iter().filter(|job| matches!(job.work, Work::Backup { .. })) {
        let JobStage::Ended { at_ms, end } = job.stage else { continue };
        if at_ms >= to_ms {
            continue;
        }
        let of_vm = runs.entry(state.listed_instance(&job.vm)).or_default();
        let made = job.committed.map(|_| at_ms);
        of_vm.totals.name.clone_from(&job.vm_name);
        of_vm.group = job.group;
        if at_ms < from_ms {
            of_vm.before = of_vm.before.max(made);
            continue;
        }
        of_vm.made.extend(made);
        of_vm.totals.succeeded += u32::from(end == JobEnd::Completed);
        of_vm.totals.failed += u32::from(end == JobEnd::Failed);
    }
    runs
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
            let totals = &mut runs.entry(state.listed_instance(vm)).or_default().totals;
            totals.copies_succeeded += u32::from(end == JobEnd::Completed);
            totals.copies_failed += u32::from(end == JobEnd::Failed);
        }
    }
    for job in state.jobs.iter().filter(|job| job.error_code.is_empty()) {
        if let (Work::Restore(restore), JobStage::Ended { at_ms, end: JobEnd::Completed }) =
            (&job.work, &job.stage)
            && period.contains(at_ms)
            && (job.test_restore().is_some() || restore.reads_all() && job.attempts.len() == 1)
            && !state.has_read_doubtful_point(job)
        {
            let proven =
                &mut runs.entry(state.listed_instance(&job.vm)).or_default().totals.proven_unix_ms;
            *proven = Some(*at_ms).max(*proven);
        }
    }
}

fn record(
    state: &State,
    (key, vm, protection): (&VmKey, &Vm, &Protection),
    runs: BackupRuns,
    period: &Range<u64>,
) -> api::VmProtection {
    let group = protection.group.and_then(|id| state.groups.get(&id));
    // Only the time counts in which there was the VM. It may have begun before the period.
    let from = runs.before.unwrap_or_else(|| period.start.max(vm.first_seen_ms));
    let to = vm.gone_since_ms.map_or(period.end, |gone| gone.min(period.end));
    let longest_gap_ms = longest_interval(from, to, runs.point_times(state, key));
    let proof = state.test_restores.get(key);
    let proof_failed =
        match proof.filter(|proof| proof.ended_ms <= period.end).map(|proof| &proof.result) {
            Some(TestRestoreResult::Failed(why)) => why.clone(),
            _ => String::new(),
        };
    let passed_ms = protection.recovery.restored_ms.filter(|at| period.contains(at));
    api::VmProtection {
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
        proven_unix_ms: passed_ms.or(runs.totals.proven_unix_ms),
        proof_failed,
        recovery: protection.into(),
        ..runs.totals
    }
}

/// The longest time within `from..to` in which no recovery point was made.
fn longest_interval(from: u64, to: u64, mut made: Vec<u64>) -> u64 {
    made.retain(|at| (from..to).contains(at));
    made.extend([from, to.max(from)]);
    made.sort_unstable();
    made.windows(2).map(|at| at[1] - at[0]).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use outrider_api::{NO_COORDINATOR, RETIRED};
    use outrider_proto::model::OmittedDisk;
    use outrider_proto::time::{DAY_MS, HOUR_MS};
    use outrider_state::Change;
    use outrider_state::conditions::ConditionUpdate;
    use outrider_state::groups::change::{GroupChange, GroupEdit, GroupTiming};
    use outrider_state::groups::{BackupPolicy, Group};
    use outrider_state::testing::World;

    use super::*;
    use crate::reports::recorder::replay;

    /// A VM in a daily group, with its first backup on day 100.
    struct Site(World, VmKey);

    impl Site {
        fn new() -> Self {
            let mut site = Self::without_backup();
            site.back_up([100], true);
            site
        }

        fn without_backup() -> Self {
            let mut world = World::new();
            world.now = 100 * DAY_MS;
            let vm = world.vm(1, "hv1");
            let mut site = Self(world, vm);
            site.observe();

            let group = site.0.group_with("daily", &site.1);
            let policy = BackupPolicy { every_ms: DAY_MS, ..BackupPolicy::default() };
            let timing = GroupTiming { schedule: None, next_run_ms: Some(site.0.now + 1 + DAY_MS) };
            let edit =
                GroupEdit { policy: Some(policy), timing: Some(timing), ..GroupEdit::default() };
            site.0.apply(Change::Group(Box::new(GroupChange::Edit {
                id: group,
                edit: Box::new(edit),
            })));
            site.observe();
            site
        }

        fn observe(&mut self) {
            let World { state, now, .. } = &mut self.0;
            state.conditions = until_now(state, &ProtectionOverview::of(state, *now), *now);
        }

        /// Lets time pass under a running leader.
        fn wait_until(&mut self, at_ms: u64) {
            for update in replay(self.0.state.clone(), at_ms) {
                self.0.apply(Change::RecordConditions(update));
            }
            self.0.now = at_ms;
        }

        fn back_up(&mut self, days: impl IntoIterator<Item = u64>, succeeds: bool) {
            for day in days {
                self.wait_until(day * DAY_MS + 1_000);
                let world = &mut self.0;
                let (job, epoch) = world.leased(&self.1, "hv1");
                if succeeds {
                    world.commit(job, epoch);
                }
                world.finish(job, epoch, true, None);
                self.observe();
            }
        }

        fn group(&mut self) -> &mut Group {
            self.0.state.groups.values_mut().next().expect("created")
        }

        fn report(&self, days: Range<u64>) -> api::VmProtection {
            let World { state, now, .. } = &self.0;
            let period = days.start * DAY_MS..(days.end * DAY_MS).min(*now);
            let overview = ProtectionOverview::of(state, *now);
            ProtectionHistory::of(state, &overview, period, *now).records.remove(0)
        }
    }

    fn days(gaps: &[api::ProtectionGap]) -> Vec<(&str, Range<u64>)> {
        let days = |gap: &api::ProtectionGap| gap.from_unix_ms / DAY_MS..gap.to_unix_ms / DAY_MS;
        gaps.iter().map(|gap| (gap.cause.as_str(), days(gap))).collect()
    }

    #[test]
    fn a_vm_is_protected_throughout_only_from_the_start_of_the_period_until_now() {
        let mut site = Site::new();
        site.back_up(101..104, true);
        let month = site.report(80..999);
        assert_eq!((month.throughout, month.had_gap), (Some(false), Some(false)));
        assert_eq!(month.protected_since_unix_ms.map(|ms| ms / DAY_MS), Some(100));
        assert_eq!(site.report(101..999).throughout, Some(true));
        site.0.apply(Change::VmGone { vm: site.1.clone() });
        site.observe();
        site.wait_until(105 * DAY_MS);
        let gone = site.report(101..999);
        assert_eq!((gone.throughout, gone.protected_since_unix_ms), (Some(false), None));
    }

    #[test]
    fn a_past_period_reads_the_same_after_its_points_have_expired() {
        let mut site = Site::new();
        site.back_up([101, 102, 105], true);
        site.back_up([106], false);
        site.back_up([107, 108], true);
        site.group().policy.every_ms = 30 * DAY_MS;
        site.0.state.points = Default::default();
        assert_eq!(site.report(101..103).throughout, Some(true));
        let week = site.report(101..108);
        assert_eq!(days(&week.gaps), [("late", 103..105), ("failing", 106..107)]);
        assert_eq!((week.throughout, week.succeeded, week.failed), (Some(false), 4, 1));
        assert_eq!(days(&site.report(104..106).gaps), [("late", 104..105)]);
    }

    #[test]
    fn the_longest_gap_between_incomplete_points_agrees_with_the_verdict() {
        let mut site = Site::new();
        for day in 101..=109 {
            site.wait_until(day * DAY_MS + 1_000);
            let (job, epoch) = site.0.leased(&site.1, "hv1");
            let mut proposal = site.0.proposal(job, epoch);
            proposal.omitted.push(OmittedDisk::new("SCSI 1", "disk", "it is a physical disk"));
            site.0.apply(Change::Commit(Box::new(proposal)));
            site.0.finish(job, epoch, true, None);
            site.observe();
        }
        let verdict = |site: &Site| {
            let week = site.report(102..109);
            (week.throughout, week.longest_gap_ms.div_ceil(HOUR_MS))
        };
        assert_eq!(verdict(&site), (Some(false), 168));

        // The VM counts as protected while the agent in its guest backs that disk up.
        let mut covered = Site::new();
        covered.back_up(101..=109, true);
        site.0.state.conditions = covered.0.state.conditions;
        assert_eq!(verdict(&site), (Some(true), 24));
    }

    #[test]
    fn a_later_blackout_does_not_excuse_a_missed_run() {
        let mut site = Site::new();
        site.0.now = 102 * DAY_MS;
        site.observe();
        site.group().policy.every_ms = 62 * DAY_MS;
        site.group().schedule = Some(outrider_state::groups::calendar::Schedule {
            rules: vec!["daily at 00:00".into()],
            zone: "UTC".into(),
            blackouts: vec!["04-01..05-31".into()],
            ..Default::default()
        });
        assert_eq!(site.report(101..999).condition, "late");
        site.back_up([103], true);
        assert_eq!(site.report(101..999).condition, "protected");
    }

    #[test]
    fn time_without_a_coordinator_is_a_gap_only_from_a_missed_run_on() {
        for (outage_hours, is_gap) in [(1, false), (29, false), (31, true)] {
            let mut site = Site::new();
            site.back_up([101], true);
            let at_ms = site.0.now;
            site.0.now += outage_hours * HOUR_MS;

            // The backup that catches up is faster than the leader's first look.
            let (job, epoch) = site.0.leased(&site.1, "hv1");
            site.0.commit(job, epoch);
            site.observe();
            let found = site.report(101..999);
            assert_eq!((found.throughout, &*found.condition), (Some(!is_gap), "protected"));
            assert_eq!(
                days(&found.gaps),
                Vec::from_iter(is_gap.then_some((NO_COORDINATOR, 102..102)))
            );
            assert_eq!(site.0.state.conditions.outages.len(), 1);

            // It was no outage if the clock was ahead.
            site.0.now = at_ms;
            site.0.apply(Change::RecordConditions(ConditionUpdate { at_ms, ..Default::default() }));
            assert_eq!(site.report(101..999).throughout, Some(true));
        }
    }

    #[test]
    fn an_outage_is_a_gap_if_it_misses_the_objective_or_an_older_release_recorded_it() {
        let changes: [fn(&mut Site); 2] = [
            |site| site.group().objectives.max_point_age_ms = HOUR_MS,
            |site| site.0.state.conditions.obligations_since_ms = Some(102 * DAY_MS),
        ];
        for change in changes {
            let mut site = Site::new();
            site.back_up([101], true);
            change(&mut site);
            site.0.now += 2 * HOUR_MS;
            site.observe();
            assert_eq!(days(&site.report(101..999).gaps), [(NO_COORDINATOR, 101..101)]);
        }
    }

    #[test]
    fn a_new_vm_has_a_gap_only_if_it_misses_its_first_run() {
        let mut site = Site::without_backup();
        site.wait_until(101 * DAY_MS);
        let new = site.report(100..999);
        assert!(new.awaits_first_run && new.gaps.is_empty() && new.throughout.is_none());
        assert_eq!(days(&new.events), [("never-backed-up", 100..101)]);

        site.wait_until(102 * DAY_MS);
        let missed = site.report(100..999);
        assert!(!missed.awaits_first_run);
        assert_eq!(days(&missed.gaps), [("never-backed-up", 101..102)]);
    }

    #[test]
    fn a_removed_schedule_is_a_gap_and_a_removed_objective_stays_missed() {
        let mut site = Site::new();
        site.group().objectives.max_copy_age_ms = DAY_MS + DAY_MS / 2;
        site.back_up(101..104, true);
        site.group().objectives.max_copy_age_ms = 0;
        site.group().policy.every_ms = 0;
        site.back_up([105], true);
        let found = site.report(101..999);
        assert_eq!(days(&found.gaps), [("on-demand", 104..105)]);
        assert_eq!(days(&found.missed_objectives), [("copy", 101..103)]);
    }

    #[test]
    fn a_pause_or_an_absence_is_an_event_until_it_misses_a_run() {
        type Switch = fn(&mut Site, bool);
        let switches: [(&str, Switch); 2] = [
            ("paused", |site, is_on| {
                let by = is_on.then(|| "ann".to_owned());
                site.0.apply(Change::PauseVm { vm: site.1.clone(), by });
            }),
            ("gone", |site, is_on| {
                site.0.state.vms[&site.1].gone_since_ms = is_on.then_some(site.0.now);
            }),
        ];
        let lengths = [(59_000, 0, 0), (60_000, 1, 0), (29 * HOUR_MS, 1, 0), (32 * HOUR_MS, 1, 1)];
        for (cause, switch) in switches {
            for (length_ms, events, gaps) in lengths {
                let mut site = Site::new();
                site.back_up([101], true);
                switch(&mut site, true);
                site.observe();
                site.wait_until(site.0.now + length_ms);
                switch(&mut site, false);

                let found = site.report(101..999);
                let count = |list: &[api::ProtectionGap]| {
                    list.iter().filter(|gap| gap.cause == cause).count()
                };
                assert_eq!((count(&found.events), count(&found.gaps)), (events, gaps), "{found:?}");
                assert_eq!(found.throughout, Some(gaps == 0), "{cause} for {length_ms} ms");
            }
        }
    }

    #[test]
    fn forgetting_a_deleted_vm_ends_its_gap_but_hides_no_earlier_one() {
        for (deleted_day, earlier_gaps) in [(102, vec![]), (104, vec![("late", 102..104)])] {
            let mut site = Site::new();
            site.back_up([101], true);
            site.wait_until(deleted_day * DAY_MS);
            site.0.apply(Change::VmGone { vm: site.1.clone() });
            site.observe();
            site.wait_until(110 * DAY_MS);
            assert_eq!(site.report(101..999).had_gap, Some(true));

            site.0.state.vms.remove(&site.1);
            let retired = site.report(101..999);
            assert_eq!(days(&retired.gaps), earlier_gaps);
            assert_eq!(days(&retired.events), [(RETIRED, deleted_day..110)]);
        }
    }

    #[test]
    fn storage_that_is_away_between_two_runs_is_an_event() {
        for (away_ms, events) in [(7_000, 0), (90_000, 1)] {
            let mut site = Site::new();
            site.back_up([101], true);
            let World { state, now, .. } = &mut site.0;
            let overview = ProtectionOverview::new(state, &["s1".into()], *now);
            state.conditions = until_now(state, &overview, *now);
            *now += away_ms;
            let found = site.report(101..999);
            assert_eq!((found.had_gap, found.events.len()), (Some(false), events));
        }
    }

    #[test]
    fn a_vm_in_a_new_and_stricter_group_is_late_only_when_it_misses_a_run() {
        let mut site = Site::new();
        site.back_up([101], true);
        site.0.now += 10 * HOUR_MS;
        let created_ms = site.0.now;
        let next_run_ms = Some(created_ms + HOUR_MS);
        let mut hourly = Group { created_ms, next_run_ms, ..site.group().clone() };
        hourly.policy.every_ms = HOUR_MS;
        site.group().vms.clear();
        site.0.state.groups.insert(GroupId::random(), hourly);
        for expected in ["protected", "protected", "late"] {
            assert_eq!(site.report(101..999).condition, expected);
            site.0.now += HOUR_MS;
        }
    }

    #[test]
    fn a_full_history_gives_up_good_time_and_no_gap() {
        let mut site = Site::new();
        (101..400).for_each(|day| site.back_up([day], day % 2 == 0));
        assert!(site.0.state.conditions.spans(&site.1).len() < 299);
        assert_eq!(days(&site.report(101..102).gaps), [("failing", 101..102)]);
    }

    #[test]
    fn the_time_before_the_first_and_after_the_last_point_counts() {
        assert_eq!(longest_interval(10, 100, vec![]), 90);
        assert_eq!(longest_interval(10, 100, vec![95, 5, 40]), 55);
        assert_eq!(
            longest_interval(10, 100, vec![20, 200]),
            80,
            "a point of the future is none yet"
        );
        assert_eq!(longest_interval(100, 100, vec![100]), 0);
    }
}
