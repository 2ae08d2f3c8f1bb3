mod last_clean;
mod routine;

use outrider_proto::ids::CleanupTaskId;
use outrider_state::inventory::arguments::VmArguments;
use outrider_state::jobs::{AttemptReport, Restore};
use outrider_state::offsite::PointVerdict;
use outrider_state::points::CommitProposal;
use outrider_state::retention::{DeleteMode, RetentionChange};
use outrider_state::testing::{World, attempt};
use outrider_state::{Change, Outcome};

use super::routine::RoutineComparisons;
use super::*;
use crate::alarm_rules::unusual_change::{alarms, unfinished_checks};
use crate::protection::damage::advice_to_repair;
use crate::standby::wanted_point;

const GIB: u64 = 1 << 30;

/// A VM with daily backups, of whose points retention keeps as few as it may.
pub(super) struct Guest {
    w: World,
    vm: VmKey,
}

impl Guest {
    pub(super) fn new() -> Self {
        let mut w = World::new();
        let vm = w.vm(1, "hv1");
        Self { w, vm }
    }

    /// A VM with 100 GiB that compress to half.
    fn after_usual_days(days: usize) -> Self {
        let mut guest = Self::new();
        guest.back_up(100 * GIB, 0);
        for _ in 0..days {
            guest.back_up(GIB, GIB / 10);
        }
        guest
    }

    fn back_up(&mut self, compressible: u64, random: u64) -> PointId {
        self.commit(compressible + random, compressible / 2 + random, |_| None)
    }

    /// Commits the next day's backup, with this much new data before and after compression.
    pub(super) fn commit(
        &mut self,
        read_bytes: u64,
        sent_bytes: u64,
        compare: impl FnOnce(PointId) -> Option<FileChanges>,
    ) -> PointId {
        let (point, files, at_once) = self.commit_pending(read_bytes, sent_bytes, compare);
        let Self { w, vm } = self;
        if let Some(assessment) = conclude(&w.state, vm, files) {
            assert_eq!(assessment, ChangeAssessment { compare_with: None, ..at_once });
            let (vm, kept) = (vm.clone(), w.state.history(vm).len());
            self.expire();
            assert_eq!((self.w.state.history(&vm).len(), self.held()), (kept, None));
            assert_eq!(wanted_point(&self.w.state, &vm, &Default::default()), None);
            self.w.apply(Change::EndAssessment { vm, point, assessment: assessment.into() });
        }
        let wanted = wanted_point(&self.w.state, &self.vm, &Default::default());
        let state = &self.w.state;
        let intact =
            self.held().map(|held| state.last_intact(state.points.get(&held).expect("listed")).id);
        assert_eq!(wanted.map(|it| it.id), intact.or(Some(point)));
        self.expire();
        point
    }

    /// Also returns the result of the comparison, and the assessment that follows from it.
    fn commit_pending(
        &mut self,
        read_bytes: u64,
        sent_bytes: u64,
        compare: impl FnOnce(PointId) -> Option<FileChanges>,
    ) -> (PointId, Option<FileChanges>, ChangeAssessment) {
        let Self { w, vm } = self;
        w.now += DAY_MS;
        let stats = RunStats { read_bytes, sent_bytes, chunks_new: 1, ..RunStats::default() };
        let parent = w.state.history(vm).last().map(|point| point.id);
        let backup =
            BackupFigures { stats, taken_ms: w.now, is_full: parent.is_none(), files: None };
        let change = assess(&w.state, vm, &backup, None);
        let files = change.compare_with.and_then(compare);
        let at_once = assess(&w.state, vm, &BackupFigures { files, ..backup }, None);
        let (change, taken_ms) = (Some(change), backup.taken_ms);
        let (job, epoch) = w.leased(vm, "hv1");
        let proposal = CommitProposal { stats, parent, change, taken_ms, ..w.proposal(job, epoch) };
        let Outcome::Committed(point) = w.apply(Change::Commit(Box::new(proposal))) else {
            panic!("it commits")
        };
        w.finish(job, epoch, true, None);
        w.apply(Change::SourcesClosed { job, epoch });
        (point, files, at_once)
    }

    /// Does all that is due in the background. `compare` gets an earlier and a later point.
    pub(super) fn compare_routinely(
        &mut self,
        mut compare: impl FnMut(PointId, PointId) -> FileChanges,
    ) {
        let mut comparisons = RoutineComparisons::default();
        while let Some(next) = comparisons.next(&self.w.state, |_| true) {
            let files = next.earlier.map(|earlier| compare(earlier, next.point));
            if let Some(result) = comparisons.conclude(&self.w.state, &next, files) {
                self.w.apply(Change::EndRoutineComparison(Box::new(result)));
            }
        }
    }

    /// Commits a backup of compressible data, whose assessment no leader ends.
    fn back_up_unassessed(&mut self, bytes: u64) -> PointId {
        let (point, ..) = self.commit_pending(bytes, bytes / 2, |_| None);
        self.expire();
        point
    }

    fn end_assessment(&mut self, files: Option<FileChanges>) {
        let Self { w, vm } = self;
        let point = w.state.unassessed_point(vm).expect("pending");
        let assessment = conclude(&w.state, vm, files).expect("pending").into();
        w.apply(Change::EndAssessment { vm: vm.clone(), point, assessment });
        self.expire();
    }

    fn restore(&mut self, point: PointId) {
        let Self { w, vm } = self;
        let manifest = w.state.points.get(&point).expect("kept").manifest;
        let restore = Restore::copy(point, manifest, "hv1".into(), "vm1".into());
        let job = w.create(vm, Work::Restore(restore.into())).expect("created");
        let restored_vm = Some(vm.clone());
        let report =
            AttemptReport { data_safe: true, host_clean: true, restored_vm, ..Default::default() };
        attempt(w, job, report, None);
    }

    /// Commits a backup, and lets its figures decide. Earlier changes may be uncleared.
    fn back_up_by_figures(&mut self, random: u64) -> PointId {
        let (point, ..) = self.commit_pending(GIB + random, GIB / 2 + random, |_| None);
        if self.w.state.unassessed_point(&self.vm).is_some() {
            self.end_assessment(None);
        }
        point
    }

    fn compares_with(&self) -> Option<PointId> {
        reassess(&self.w.state, &self.vm).expect("pending").compare_with
    }

    fn expire(&mut self) {
        let Self { w, vm } = self;
        // Every policy keeps the newest three, however many earlier points are protected.
        let older = w.state.history(vm).into_iter().rev().skip(3).rev();
        let points = older.map(|point| (point.id, CleanupTaskId::random()));
        let (points, by, why) = (points.collect(), String::new(), String::new());
        let expire = RetentionChange::Delete { points, by, why, mode: DeleteMode::Expired };
        w.apply(Change::Retention(Box::new(expire)));
    }

    pub(super) fn held(&self) -> Option<PointId> {
        let held = self.w.state.unusual_change_of(&self.vm).map(|(held, _)| held.id);
        assert_eq!(alarms(&self.w.state).len(), usize::from(held.is_some()));
        held
    }

    pub(super) fn clear(&mut self, expected: bool) {
        self.w.apply(Change::ClearUnusualChange { vm: self.vm.clone(), expected });
    }
}

#[test]
fn the_point_before_a_rewrite_is_held_until_an_operator_clears_the_change() {
    for days in [0, 3, 40] {
        let mut guest = Guest::after_usual_days(days);
        let clean = guest.back_up(GIB, 0);
        assert_eq!(guest.held(), None);
        for random in [30 * GIB, 30 * GIB, 0, 0, 0, 0] {
            guest.back_up(GIB, random);
            assert_eq!(guest.held(), Some(clean), "after {days} days");
        }
        guest.clear(false);
        guest.back_up(GIB, 0);
        assert!(guest.held().is_none() && !guest.w.state.points.contains_key(&clean));
    }
}

#[test]
fn a_second_attack_after_a_restore_raises_its_own_alarm() {
    for clean_backups in [0, 2] {
        let mut guest = Guest::after_usual_days(10);
        let clean = guest.back_up(GIB, 0);
        guest.back_up(GIB, 30 * GIB);
        let first_alarm = alarms(&guest.w.state).remove(0);
        guest.restore(clean);

        let mut last_clean = clean;
        for _ in 0..clean_backups {
            last_clean = guest.back_up_by_figures(0);
            let [alarm] = &alarms(&guest.w.state)[..] else { panic!("one alarm is active") };
            assert!(alarm.key() == first_alarm.key() && !alarm.next.contains("--expected"));
            assert!(guest.w.state.change_on_disks(&guest.vm).is_none());
        }

        guest.back_up_by_figures(30 * GIB);
        let state = &guest.w.state;
        assert_eq!(state.change_on_disks(&guest.vm).map(|(held, _)| held.id), Some(last_clean));
        assert!(state.hold_of(&clean).is_some() && state.hold_of(&last_clean).is_some());
        assert!(alarms(state).iter().any(|alarm| alarm.key() != first_alarm.key()));
    }
}

#[test]
fn an_earlier_point_stays_while_the_held_one_is_damaged() {
    let mut guest = Guest::after_usual_days(3);
    let earlier = guest.back_up(GIB, 0);
    let held = guest.back_up(GIB, 0);
    guest.back_up(GIB, 30 * GIB);

    let node = guest.w.state.storage.layout.nodes[0].clone();
    guest.w.apply(Change::Damage { node, points: vec![(held, 1)] });
    for _ in 0..4 {
        guest.back_up(GIB, 0);
    }
    assert!(guest.w.state.points.contains_key(&earlier));
    let state = &guest.w.state;
    let advice = advice_to_repair(state, &guest.vm, None, &VmArguments::of(state)).text;
    assert!(advice.contains("--before-change") && !advice.contains("point delete"), "{advice}");

    guest.clear(false);
    guest.back_up(GIB, 0);
    assert!(!guest.w.state.points.contains_key(&earlier));
}

#[test]
fn files_that_are_new_since_an_older_point_excuse_nothing() {
    for is_damaged in [false, true] {
        let mut guest = Guest::after_usual_days(3);
        let last_clean = guest.back_up(GIB, 0);
        if is_damaged {
            let node = guest.w.state.storage.layout.nodes[0].clone();
            guest.w.apply(Change::Damage { node, points: vec![(last_clean, 1)] });
        }

        guest.commit_pending(30 * GIB, 30 * GIB, |_| None);
        guest.end_assessment(Some(FileChanges { harmless_bytes: 30 * GIB, ..Default::default() }));

        assert_eq!(guest.held(), is_damaged.then_some(last_clean));
    }
}

#[test]
fn the_point_before_a_slow_rewrite_outlives_retention_until_the_alarm() {
    let mut guest = Guest::after_usual_days(10);
    let clean = guest.back_up(GIB, 0);
    let days = (1..=20).find(|_| {
        guest.back_up(GIB, GIB * 3 / 4);
        guest.held().is_some()
    });
    assert!(days.is_some_and(|days| days > 3), "{days:?}");
    assert_eq!(guest.held(), Some(clean));
}

#[test]
fn a_small_rise_ends_by_itself_and_its_point_expires() {
    let mut guest = Guest::after_usual_days(10);
    let before = guest.back_up(GIB, 0);
    guest.back_up(GIB, GIB);
    for _ in 0..10 {
        guest.back_up(GIB, GIB / 10);
    }
    assert!(guest.held().is_none() && !guest.w.state.points.contains_key(&before));
}

#[test]
fn only_an_expected_change_becomes_usual() {
    for expected in [true, false] {
        let mut guest = Guest::after_usual_days(10);
        guest.back_up(0, 10 * GIB);
        guest.clear(expected);
        guest.back_up(0, 10 * GIB);
        assert_eq!(guest.held().is_none(), expected);
    }
}

#[test]
fn a_wrong_clock_and_a_merged_state_end_no_hold() {
    let mut guest = Guest::after_usual_days(10);
    let clean = guest.back_up(GIB, 0);
    let mut older = guest.w.state.clone();
    guest.back_up(0, 10 * GIB);
    for now in [guest.w.now + 4000 * DAY_MS, 0, guest.w.now] {
        guest.w.now = now;
        guest.back_up(GIB, 0);
        assert_eq!(guest.held(), Some(clean));
    }
    older.merge(guest.w.state);
    assert!(older.hold_of(&clean).is_some());
}

#[test]
fn points_from_before_the_first_assessment_are_a_history() {
    let mut guest = Guest::after_usual_days(1);
    let clean = guest.back_up(GIB, 0);
    guest.w.state.changes.histories.clear();
    guest.back_up(0, 30 * GIB);
    assert_eq!(guest.held(), Some(clean));
}

#[test]
fn new_files_excuse_only_their_own_size_and_no_loss_of_old_ones() {
    let cases = [([0, 0, 20], false), ([0, 0, 10], true), ([0, 20, 20], true), ([5, 0, 40], true)];
    for (gib, is_alarm) in cases {
        let [encrypted_bytes, replaced_bytes, harmless_bytes] = gib.map(|gib| gib * GIB);
        let mut guest = Guest::after_usual_days(10);
        guest.commit(20 * GIB, 20 * GIB, |_| {
            Some(FileChanges {
                encrypted_bytes,
                replaced_bytes,
                harmless_bytes,
                ..Default::default()
            })
        });
        assert_eq!(guest.held().is_some(), is_alarm, "{gib:?}");
        guest.back_up(0, 5 * GIB);
        assert!(guest.held().is_some(), "an excused change does not raise the limit");
    }
}

#[test]
fn the_files_decide_about_data_that_an_interrupted_backup_has_sent() {
    for is_retried in [true, false] {
        let Guest { mut w, vm } = Guest::after_usual_days(10);
        w.now += DAY_MS;
        let stats = RunStats { changed_bytes: 20 * GIB, ..RunStats::default() };
        let backup = BackupFigures { stats, taken_ms: w.now, is_full: false, files: None };
        let (job, epoch) = w.leased(&vm, "hv1");
        assert_eq!(assess(&w.state, &vm, &backup, None).compare_with, None);

        let retry_at_ms = is_retried.then_some(w.now);
        w.apply(Change::Finish { job, epoch, report: Box::default(), retry_at_ms });
        w.apply(Change::SourcesClosed { job, epoch });
        assert_eq!(matches!(w.lease(job, "hv1"), Outcome::Leased(_)), is_retried);
        let cases =
            [([20, 0, 0], true), ([0, 20, 20], true), ([0, 20, 0], false), ([0, 0, 20], false)];
        for (gib, is_alarm) in cases {
            let [encrypted_bytes, replaced_bytes, random_bytes] = gib.map(|gib| gib * GIB);
            let harmless_bytes = 20 * GIB;
            let files = Some(FileChanges {
                encrypted_bytes,
                replaced_bytes,
                harmless_bytes,
                random_bytes,
                ..Default::default()
            });
            let result = assess(&w.state, &vm, &BackupFigures { files, ..backup }, None);
            assert!(result.compare_with.is_some());
            assert_eq!(result.passed_limit_bytes.is_some(), is_alarm, "{gib:?}");
        }
    }
}

#[test]
fn later_backups_end_no_pending_assessment_and_are_assessed_after_it() {
    let mut guest = Guest::after_usual_days(10);
    let first = guest.back_up(GIB, 0);
    let harmless = guest.back_up_unassessed(20 * GIB);
    let clean = guest.back_up_unassessed(GIB);
    let encrypted = guest.back_up_unassessed(20 * GIB);
    for _ in 0..4 {
        guest.back_up_unassessed(GIB);
    }
    let state = &guest.w.state;
    let is_unassessed = [first, harmless, encrypted]
        .map(|id| state.is_unassessed(state.points.get(&id).expect("kept")));
    assert_eq!(is_unassessed, [false, true, true]);

    assert_eq!(guest.compares_with(), Some(first));
    guest.end_assessment(Some(FileChanges::default()));
    assert_eq!(guest.compares_with(), None);
    guest.end_assessment(None);
    assert_eq!(guest.compares_with(), Some(clean));
    guest.end_assessment(Some(FileChanges { encrypted_bytes: 20 * GIB, ..Default::default() }));
    for _ in 0..4 {
        guest.end_assessment(None);
    }

    assert_eq!(guest.w.state.unassessed_point(&guest.vm), None);
    assert_eq!(guest.held(), Some(clean));
    let is_listed = [first, encrypted].map(|id| guest.w.state.points.contains_key(&id));
    assert_eq!(is_listed, [true, false], "retention applies again, but only after the held point");
}

#[test]
fn a_failing_comparison_raises_an_alarm_and_keeps_all_points_until_it_is_accepted() {
    let mut guest = Guest::after_usual_days(10);
    let clean = guest.back_up(GIB, 0);
    let point = guest.back_up_unassessed(20 * GIB);
    let vm = guest.vm.clone();
    let soon_ms = guest.w.now + 10 * 60_000;
    assert_eq!(unfinished_checks(&guest.w.state, soon_ms), []);
    assert_eq!(unfinished_checks(&guest.w.state, soon_ms + DAY_MS).len(), 1);
    guest.w.apply(Change::AssessmentFailed { vm: vm.clone(), point, reason: "no answer".into() });
    assert!(unfinished_checks(&guest.w.state, soon_ms)[0].what.contains("no answer"));

    let on_targets = |id| guest.w.state.with_failing_check(id, PointVerdict::default());
    assert!(on_targets(&point).is_suspect() && !on_targets(&clean).is_suspect());
    assert!(on_targets(&point).hold.is_empty() && !on_targets(&clean).hold.is_empty());

    guest.w.apply(Change::AcceptUnassessed { vm: vm.clone(), point: clean, expected: false });
    for _ in 0..4 {
        guest.back_up_unassessed(GIB);
    }
    assert!(guest.w.state.points.contains_key(&clean));
    assert_eq!(wanted_point(&guest.w.state, &vm, &Default::default()), None);

    guest.w.apply(Change::AcceptUnassessed { vm, point, expected: false });
    guest.expire();
    assert!(!guest.w.state.points.contains_key(&clean));
    assert_eq!(unfinished_checks(&guest.w.state, guest.w.now), []);
}
