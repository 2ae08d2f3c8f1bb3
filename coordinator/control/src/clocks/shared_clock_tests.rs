//! All machines share one clock, which steps while the leader runs, or between two of its starts.

use outrider_proto::ids::{CleanupTaskId, PointId, VmKey};
use outrider_proto::rpc;
use outrider_proto::time::{DAY_MS, HOUR, SECOND};
use outrider_settings::retention::RetentionRule;
use outrider_state::Outcome;
use outrider_state::retention::{DeleteMode, RetentionChange};

use crate::alarm::AlarmCode;
use crate::retention::keep;
use crate::testing::{NODES, TestLeader};
use crate::{Controllers, Round};

struct Site {
    leader: TestLeader,
    vm: VmKey,
    points: Vec<PointId>,
    restarts: bool,
}

impl Site {
    /// Three daily points are kept, and there are those of three days.
    fn new(restarts: bool) -> Self {
        let mut leader = TestLeader::with_storage();
        let vm = leader.w.vm(1, "hv1");
        let group = leader.w.group_with("g", &vm);
        let rule = RetentionRule { daily: 3, ..RetentionRule::default() };
        leader.w.apply(keep(RetentionChange::SetRule { group, rule }));
        let mut site = Self { leader, vm, points: Vec::new(), restarts };
        site.back_up_for(3);
        site
    }

    fn back_up_for(&mut self, days: u32) {
        for _ in 0..days {
            self.run(24);
            self.back_up();
        }
    }

    fn back_up(&mut self) {
        let w = &mut self.leader.w;
        let (job, epoch) = w.leased(&self.vm, "hv1");
        let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("it commits") };
        w.finish(job, epoch, true, None);
        self.points.push(point);
        self.run(0);
    }

    /// Returns the date of the deletion.
    fn delete_first(&mut self) -> u64 {
        let points = vec![(self.points[0], CleanupTaskId::random())];
        let (by, why, mode) = ("ann".into(), String::new(), DeleteMode::Asked);
        self.leader.w.apply(keep(RetentionChange::Delete { points, by, why, mode }));
        self.leader.w.state.retention.deleted[&self.points[0]].at_ms
    }

    /// Takes twenty minutes more, for two searches for expired points.
    fn run(&mut self, hours: u32) {
        self.leader.pass(HOUR * hours);
        for _ in 0..2 {
            self.leader.pass(600 * SECOND);
            self.leader.compare_clocks(0);
            self.leader.round(Round::Retention);
        }
    }

    fn step(&mut self, days: i64) {
        let leader = &mut self.leader;
        leader.w.now = leader.w.now.saturating_add_signed(days * 86_400_000);
        if self.restarts {
            leader.controllers = Controllers::new(1, &leader.settings, leader.now());
            for node in NODES {
                leader.attach_storage(node);
                leader
                    .report_locks(node, rpc::LockReport { ends_list: true, ..Default::default() });
            }
        }
        self.run(0);
    }

    /// The numbers of the listed points, and whether the alarm is active.
    fn shown(&mut self) -> (Vec<usize>, bool) {
        let is_listed = |at: &usize| self.leader.w.state.points.contains_key(&self.points[*at]);
        let listed = (0..self.points.len()).filter(is_listed).collect();
        (listed, !self.leader.alarms(AlarmCode::ClockBehind).is_empty())
    }
}

#[test]
fn a_backup_by_a_clock_that_is_behind_expires_nothing() {
    for mut site in [false, true].map(Site::new) {
        site.step(-20);
        site.back_up();
        assert_eq!(site.shown(), (vec![0, 1, 2, 3], true));
        site.step(20);
        assert_eq!(site.shown(), (vec![0, 1, 2, 3], false));
        site.back_up_for(1);
        assert_eq!(site.shown(), (vec![1, 2, 3, 4], false));
        site.back_up_for(2);
        assert_eq!(site.shown(), (vec![4, 5, 6], false));
    }
}

#[test]
fn a_point_that_expired_by_a_clock_that_was_ahead_returns_and_stays() {
    for mut site in [false, true].map(Site::new) {
        site.step(20);
        site.back_up();
        assert_eq!(site.shown(), (vec![1, 2, 3], false));
        site.step(-20);
        assert_eq!(site.shown(), (vec![0, 1, 2, 3], true));
        site.run(21 * 24);
        assert_eq!(site.shown(), (vec![0, 1, 2, 3], false));
    }
}

#[test]
fn no_step_shortens_or_extends_the_delete_delay() {
    for (restarts, days) in [(false, 20), (true, 20), (false, -20), (true, -20)] {
        let mut site = Site::new(restarts);
        site.delete_first();
        site.run(40);
        site.step(days);
        site.run(30);
        assert_eq!(site.leader.w.state.retention.deleted.len(), 1, "{restarts}, {days}");
        site.run(2);
        assert_eq!(site.leader.w.state.retention.removing.len(), 1, "{restarts}, {days}");
    }
}

#[test]
fn the_announced_end_of_a_delay_stands_while_it_is_true_and_in_the_future() {
    for (days, shift) in [(1, 0), (20, 20), (-20, -20)] {
        let mut site = Site::new(true);
        let date_ms = site.delete_first();
        site.run(1);
        site.step(days);
        let end_ms = site.leader.controllers.timers().end_ms(date_ms, 3 * DAY_MS);
        let expected_ms =
            (date_ms + 3 * DAY_MS).saturating_add_signed(shift * DAY_MS.cast_signed());
        assert!(end_ms.abs_diff(expected_ms) < DAY_MS / 12, "{days}: {end_ms}, {expected_ms}");
    }
}
