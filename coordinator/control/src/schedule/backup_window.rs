//! Holds scheduled backups back outside the backup window of their group, and limits how long they run.
//!
//! First full backups may have a window of their own. A group may also want that its backups stop at
//! the end of their backup window: the job then waits for the next one, and storage keeps what it sent.
//! Backups that an operator asked for have no backup window.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;

use outrider_proto::ids::{GroupId, VmKey};
use outrider_state::State;
use outrider_state::groups::calendar::{Calendar, Schedule};
use outrider_state::jobs::Job;
use outrider_state::retention::moment;

/// The backup windows of all groups, parsed when they are first needed.
pub struct BackupWindows<'s> {
    state: &'s State,
    calendars: RefCell<BTreeMap<GroupId, Option<Calendar>>>,
    /// Answers of [`Calendar::opens`], which all waiting jobs of a group share.
    openings: RefCell<BTreeMap<Question, Option<u64>>>,
}

/// A group, a time, and whether first full backups are meant.
type Question = (GroupId, u64, bool);

/// A backup window that has not opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClosedWindow {
    /// Whether this is the window for first full backups.
    pub first: bool,
    /// When they begin, Unix milliseconds.
    pub opens_ms: u64,
}

impl fmt::Display for ClosedWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let window =
            if self.first { "the window for first full backups" } else { "the backup window" };
        write!(f, "{window} of its group, which opens at {}", moment(self.opens_ms))
    }
}

impl<'s> BackupWindows<'s> {
    pub fn new(state: &'s State) -> Self {
        Self { state, calendars: RefCell::default(), openings: RefCell::default() }
    }

    /// The backup window that a job has to wait for.
    pub fn holds(&self, job: &Job, at_ms: u64) -> Option<ClosedWindow> {
        let schedule = self.schedule(job)?;
        let goes_on = match schedule.stops {
            // An attempt outside the backup window only removes what an earlier one left on the host.
            true => self.state.open_cleanup_tasks(&job.vm).next().is_some(),
            false => !job.attempts.is_empty(),
        };
        if goes_on { None } else { self.outside(job, at_ms) }
    }

    /// The next backup window of a job, if the time is outside of it.
    pub fn outside(&self, job: &Job, at_ms: u64) -> Option<ClosedWindow> {
        let schedule = self.schedule(job)?;
        let first = self.is_first(schedule, &job.vm);
        if !first && !schedule.stops {
            return None;
        }
        let group = job.group?;
        let ask = || self.with(group, schedule, |calendar| calendar.opens(at_ms, first));
        let opens_ms =
            (*self.openings.borrow_mut().entry((group, at_ms, first)).or_insert_with(ask))?;
        (opens_ms > at_ms).then_some(ClosedWindow { first, opens_ms })
    }

    /// Whether the first full backup of a member would have to wait now.
    pub fn defers(&self, group: GroupId, vm: &VmKey, at_ms: u64) -> bool {
        let schedule = self.state.groups.get(&group).and_then(|group| group.schedule.as_ref());
        schedule.filter(|schedule| self.is_first(schedule, vm)).is_some_and(|schedule| {
            let shut = |calendar: &Calendar| (!calendar.allows(at_ms, true)).then_some(());
            self.with(group, schedule, shut).is_some()
        })
    }

    /// How long an attempt that starts now may run, milliseconds. `None`: as long as it needs.
    pub fn time_left(&self, job: &Job, now_ms: u64) -> Option<u64> {
        let schedule = self.schedule(job).filter(|schedule| schedule.stops)?;
        let first = self.is_first(schedule, &job.vm);
        let ends = self.with(job.group?, schedule, |calendar| calendar.closes(now_ms, first))?;
        Some(ends - now_ms)
    }

    /// Whether a job has not fitted into one backup window, and has to stop with the next one, too.
    pub(crate) fn has_stopped(&self, job: &Job) -> bool {
        let mut ended_attempts = job.attempts.iter().filter(|attempt| attempt.ended_ms > 0);

        self.schedule(job).is_some_and(|schedule| schedule.stops)
            && ended_attempts.any(|attempt| self.outside(job, attempt.ended_ms).is_some())
    }

    /// The schedule that a job has to keep to. The hand-over after a commit always continues.
    fn schedule(&self, job: &Job) -> Option<&'s Schedule> {
        if !job.scheduled || job.committed.is_some() {
            return None;
        }
        self.state.groups.get(&job.group?)?.schedule.as_ref()
    }

    fn is_first(&self, schedule: &Schedule, vm: &VmKey) -> bool {
        !schedule.first_full_window.is_empty() && self.state.points.of(vm).next().is_none()
    }

    fn with<T>(
        &self,
        group: GroupId,
        schedule: &Schedule,
        ask: impl FnOnce(&Calendar) -> Option<T>,
    ) -> Option<T> {
        let mut calendars = self.calendars.borrow_mut();
        let calendar = calendars.entry(group).or_insert_with(|| Calendar::new(schedule).ok());
        calendar.as_ref().and_then(ask)
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::JobId;
    use outrider_proto::time::HOUR_MS;
    use outrider_state::facts::BackupKind;
    use outrider_state::groups::change::{GroupChange, PauseRecord};
    use outrider_state::groups::{BackupPolicy, Group};
    use outrider_state::jobs::{JobStage, NewJob};
    use outrider_state::testing::World;
    use outrider_state::{Change, Outcome};

    use super::*;
    use crate::schedule::tests::decide;
    use crate::schedule::{LeaderFacts, ScheduleDecision, WaitReason, waits};
    use crate::settings::JobLimits;
    use crate::testing::backup;

    /// Monday, 1 June 2026, at midnight.
    const MONDAY: u64 = 1_780_272_000_000;

    /// A group with one VM, and the job of its run on Monday at 21:00.
    fn scheduled(w: &mut World, schedule: Schedule) -> (GroupId, VmKey, JobId) {
        w.now = MONDAY + 20 * HOUR_MS;
        let vm = w.vm(1, "hv1");
        let id = GroupId::random();
        let schedule = Schedule {
            rules: vec!["daily at 21:00".into()],
            window: vec!["20:00-06:00".into()],
            ..schedule
        };
        let group = Group {
            vms: [vm.clone()].into(),
            schedule: Some(schedule),
            next_run_ms: Some(MONDAY + 21 * HOUR_MS),
            ..Group::new(
                "g".into(),
                BackupPolicy { every_ms: 24 * HOUR_MS, ..BackupPolicy::default() },
                w.now,
            )
        };
        let create = GroupChange::Create { id, group: Box::new(group), take: false, keys: None };
        w.apply(Change::Group(Box::new(create)));
        w.now = MONDAY + 21 * HOUR_MS;
        let job = backup(vm.clone(), Some(id), BackupKind::Incremental, "scheduled");
        let job = NewJob { scheduled: true, ..job };
        let Outcome::Jobs(jobs) = w.apply(Change::CreateJob(Box::new(job))) else {
            panic!("not created")
        };
        (id, vm, jobs[0])
    }

    fn waits_for(w: &World, job: JobId, now_ms: u64) -> Option<WaitReason> {
        let live =
            LeaderFacts { attached: [("hv1".to_owned(), 1)].into(), ..LeaderFacts::default() };
        let job = w.state.jobs.get(job).expect("there");
        waits(&w.state, &live, &JobLimits::default(), job, now_ms)
    }

    #[test]
    fn a_first_full_backup_waits_for_its_window_and_later_ones_do_not() {
        let mut w = World::new();
        let first = Schedule { first_full_window: vec!["sat,sun".into()], ..Schedule::default() };
        let (group, vm, job) = scheduled(&mut w, first);
        let saturday = MONDAY + 5 * 24 * HOUR_MS;
        let closed = ClosedWindow { first: true, opens_ms: saturday };
        assert_eq!(waits_for(&w, job, w.now), Some(WaitReason::BackupWindow(closed)));
        assert_eq!(waits_for(&w, job, saturday), None);
        // The runs until then leave the VM out, and do not count it as skipped.
        let run =
            decide(&w.state, &LeaderFacts::default(), &JobLimits::default(), MONDAY + 45 * HOUR_MS);
        let Some(ScheduleDecision::RunGroup { vms, left_out, .. }) = run.first() else {
            panic!("{run:?}")
        };
        let reason = outrider_state::groups::runs::OmissionReason::AwaitsWindow;
        assert_eq!((vms.len(), &left_out[..]), (0, &[(vm.clone(), reason)][..]));
        assert!(BackupWindows::new(&w.state).defers(group, &vm, w.now));

        w.now = saturday;
        let Outcome::Leased(epoch) = w.lease(job, "hv1") else { panic!("not leased") };
        let begun = w.state.jobs.get(job).expect("there");
        let gates = BackupWindows::new(&w.state);
        assert_eq!(gates.time_left(begun, saturday), None, "it runs to its end");
        assert_eq!(gates.holds(begun, saturday + 3 * 24 * HOUR_MS), None);
        w.commit(job, epoch);
        w.finish(job, epoch, true, None);
        assert!(!BackupWindows::new(&w.state).defers(group, &vm, MONDAY + 8 * 24 * HOUR_MS));
    }

    #[test]
    fn a_backup_that_waits_for_its_window_ends_when_its_group_is_paused_deleted_or_without_it() {
        let mut w = World::new();
        let first = Schedule { first_full_window: vec!["sat,sun".into()], ..Schedule::default() };
        let (group, vm, job) = scheduled(&mut w, first);
        let ends = |w: &World| {
            let all = decide(&w.state, &LeaderFacts::default(), &JobLimits::default(), w.now);
            all.iter()
                .any(|one| matches!(one, ScheduleDecision::Skip { job: id, .. } if *id == job))
        };
        assert!(!ends(&w));
        w.state.groups.get_mut(&group).expect("there").vms.clear();
        assert!(ends(&w), "its VM is in no group");
        w.state.groups.get_mut(&group).expect("there").vms.insert(vm);
        assert!(!ends(&w));
        let paused = PauseRecord { by: "ann".into(), since_ms: w.now };
        w.state.groups.get_mut(&group).expect("there").paused = Some(paused);
        assert!(ends(&w));
        w.state.groups.remove(&group);
        assert!(ends(&w));
    }

    #[test]
    fn a_backup_that_is_to_stop_runs_until_its_window_closes_and_then_waits_for_the_next() {
        let mut w = World::new();
        let (_, _, job) = scheduled(&mut w, Schedule { stops: true, ..Schedule::default() });
        let Outcome::Leased(epoch) = w.lease(job, "hv1") else { panic!("not leased") };
        let (morning, evening) = (MONDAY + 30 * HOUR_MS, MONDAY + 44 * HOUR_MS);
        let found = w.state.jobs.get(job).expect("there");
        let left = BackupWindows::new(&w.state).time_left(found, w.now);
        assert_eq!(left, Some(morning - w.now));
        assert!(!BackupWindows::new(&w.state).has_stopped(found));
        w.now = morning;
        let why = "in any words".to_owned();
        w.apply(Change::LeaseLost { job, epoch, why, not_before_ms: 0 });
        let found = w.state.jobs.get(job).expect("there");
        assert!(matches!(found.stage, JobStage::Pending { .. }) && found.failures == 0);
        assert!(BackupWindows::new(&w.state).has_stopped(found));
        let closed = ClosedWindow { first: false, opens_ms: evening };
        assert_eq!(waits_for(&w, job, w.now), Some(WaitReason::BackupWindow(closed)));
        assert_eq!(waits_for(&w, job, evening), None);
    }
}
