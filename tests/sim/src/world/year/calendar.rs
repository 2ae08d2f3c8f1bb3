//! The passing of time. People work from 09:00 to 19:00, and the groups run between 20:00 and 23:00.

use std::collections::BTreeSet;
use std::time::Duration;

use outrider_proto::time::{DAY, HOUR, MINUTE};
use outrider_state::jobs::{Job, Work};
use tokio::time::{Instant, sleep};

use super::Staff;
use crate::runtime;
use crate::year::story::hosts_of;

const MORNING_HOUR: u32 = 9;
const CLOSING_HOUR: u32 = 19;
/// By how much timers advance in a jump of the dates. More would be an outage in the report.
const TIMER_JUMP: Duration = Duration::from_secs(120);
/// The longest interval of the leader's rounds, and of its records of the VMs' protection.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Time in which the proposals of a round are applied.
const ROUND_TIME: Duration = Duration::from_millis(40);
/// How long people wait for a job, or for members to connect.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);
/// How long they wait for a restore, which may need several attempts.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(300);

impl Staff {
    pub(super) async fn begin_first_day(&mut self) {
        self.jump_to(HOUR * MORNING_HOUR).await;
    }

    pub(super) async fn pass_night(&mut self) {
        let today = self.today();
        let evening_ms = self.world.clocks.true_ms();
        self.tell("the evening comes".to_owned());
        self.world.vms.let_guests_write();

        let hours: BTreeSet<u8> = self.run_hours.values().copied().collect();
        for hour in hours {
            self.jump_to(today + HOUR * hour.into()).await;
        }
        let days = if self.shape.weekly { 7 } else { 1 };
        self.jump_to(today + DAY * days + HOUR * MORNING_HOUR).await;

        let alarms = self.alarms().await;
        for alarm in &alarms {
            self.tell(format!("alarm {}: {}", alarm.code, alarm.what));
        }
        self.oracle.judge_night(&(evening_ms..self.world.clocks.true_ms()), &alarms);
    }

    /// It takes two surveys to prove that a VM is gone, so this makes two jumps.
    pub(super) async fn pass_hours(&mut self, hours: u8) {
        self.pass(MINUTE * 5).await;
        self.pass(HOUR * hours.into()).await;
        self.tell(format!("{hours} h have passed"));
    }

    /// Does not go beyond the working day.
    pub(super) async fn pass(&mut self, time: Duration) {
        let closing_time = self.today() + HOUR * CLOSING_HOUR;
        self.jump_to(closing_time.min(self.world.clocks.elapsed() + time)).await;
    }

    pub(super) async fn restart_coordinator(&mut self) {
        self.tell("the coordinator is off for eight minutes".to_owned());
        self.world.coordinators.stop(1);
        self.world.skip(MINUTE * 8);
        self.world.start_coordinator(1);
        self.wait_for_members().await;
    }

    /// Waits until the storage node and the agents that run are connected to a leader.
    pub(super) async fn wait_for_members(&self) {
        let deadline = Instant::now() + PATIENCE;
        while !self.are_members_attached() {
            assert!(Instant::now() < deadline, "the members do not connect");
            pass_round().await;
        }
    }

    /// Waits until the leader has given up the sessions of these agents.
    pub(super) async fn wait_for_silence(&self, place: &str) {
        let is_attached = |host| {
            let server = self.world.coordinators.leader(|_| true);
            server.is_some_and(|server| server.leader.live().attached.contains_key(host))
        };

        let deadline = Instant::now() + PATIENCE;
        while hosts_of(place).any(is_attached) {
            assert!(Instant::now() < deadline, "the leader does not miss {place}");
            pass_round().await;
        }
    }

    fn are_members_attached(&self) -> bool {
        self.world.coordinators.leader(|_| true).is_some_and(|server| {
            let live = server.leader.live();
            let agents = self.world.agents.borrow();
            live.storage_nodes > 0 && agents.keys().all(|host| live.attached.contains_key(host))
        })
    }

    /// Waits until no job that can make progress has been seen before or after a round.
    pub(super) async fn wait_for_jobs(&self) {
        let deadline = Instant::now() + PATIENCE;
        let mut had_work = self.has_work();
        while Instant::now() < deadline {
            pass_round().await;
            let has_work = self.has_work();
            if !has_work && !had_work {
                return;
            }
            had_work = has_work;
        }
    }

    pub(super) async fn wait_for_restores(&self) {
        let deadline = Instant::now() + RESTORE_TIMEOUT;
        while !self.restoring_hosts().is_empty() && Instant::now() < deadline {
            pass_round().await;
        }
    }

    /// The hosts of the restores that have not ended.
    pub(super) fn restoring_hosts(&self) -> BTreeSet<String> {
        let state = self.world.coordinators.state().unwrap_or_default();
        let hosts = state.jobs.unfinished().filter_map(|job| match &job.work {
            Work::Restore(restore) => Some(restore.host.clone()),
            _ => None,
        });
        hosts.collect()
    }

    pub(super) fn has_work(&self) -> bool {
        let can_progress = |job: &Job| match &job.work {
            Work::Restore(_) => true,
            Work::Standby(step) => !self.world.vms.is_down(&step.host),
            Work::Backup { .. } | Work::Cleanup { .. } | Work::WayBack(_) => {
                let id = job.vm.to_string();
                self.instances().iter().any(|instance| instance.is_reachable && instance.id == id)
            }
        };
        let log = &self.world.coordinators.log;
        let applied = log.leaders().first().map(|leader| log.database(*leader).applied);
        applied.is_none_or(|applied| applied.state.jobs.unfinished().any(can_progress))
    }

    /// The last midnight, counted from the beginning of the story.
    fn today(&self) -> Duration {
        let seconds = self.world.clocks.elapsed().as_secs();
        Duration::from_secs(seconds - seconds % DAY.as_secs())
    }

    async fn jump_to(&mut self, time: Duration) {
        self.world.skip(TIMER_JUMP);
        self.world.clocks.leap(time.saturating_sub(self.world.clocks.elapsed()));

        // Nothing expires until the leader has compared the clocks again.
        pass_round().await;
        self.settle().await;
    }
}

/// Lets the fabric do what it can at once, and then run each periodic task once.
pub(super) async fn pass_round() {
    runtime::oversleep(ROUND_INTERVAL).await;
    sleep(ROUND_TIME).await;
}
