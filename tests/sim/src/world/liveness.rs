//! Demands progress from a healthy quorum while one member stays sick.
//!
//! The end of a story heals all faults first, so it would pass a fabric that only waits for that.

use std::rc::Rc;
use std::time::Duration;

use outrider_api as api;
use outrider_state::jobs::{JobEnd, JobStage};
use tokio::time::{Instant, sleep, sleep_until};

use super::World;
use crate::story::{Command, Sickness};

const PROGRESS: &str = "a healthy quorum makes progress";
const ALARM: &str = "a sick member gets one alarm";
/// Time for a piece of work that is the first to meet the sick member.
const FIRST_TIME: Duration = Duration::from_secs(30);
/// The same once it is known. No timeout of a request fits into it.
const LATER_TIME: Duration = Duration::from_secs(4);
/// The same when all disks are slow.
const SLOW_TIME: Duration = Duration::from_secs(120);
/// Time in which an alarm comes, and in which it ends.
const ALARM_TIME: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl World {
    pub(super) async fn outlast(self: &Rc<Self>, member: String, sickness: Sickness) {
        self.recorder.tell(format!("{member} falls sick: {sickness:?}"));
        self.network.sicken(member.clone(), sickness);
        let (began, is_shared) = (Instant::now(), sickness == Sickness::AllDisksSlow);
        let [first, later] = if is_shared { [SLOW_TIME; 2] } else { [FIRST_TIME, LATER_TIME] };
        self.finish("the running work", None, first).await;
        self.work(first).await;

        sleep_until(began + ALARM_TIME).await;
        // Alarms about coordinators come from Raft, which is modelled here.
        let (alarms, expected) =
            (self.storage_alarms().await, member.starts_with('s') && !is_shared);
        let names_it = |alarm: &api::Alarm| alarm.what.contains(&member);
        if alarms.len() != usize::from(expected) || !alarms.iter().all(names_it) {
            self.recorder.fail(ALARM, format!("{alarms:?}"));
        }
        self.work(later).await;

        self.heal();
        let deadline = Instant::now() + ALARM_TIME;
        while let [alarm, ..] = &self.storage_alarms().await[..] {
            if Instant::now() > deadline {
                return self.recorder.fail(ALARM, format!("it does not end: {alarm:?}"));
            }
            sleep(4 * POLL_INTERVAL).await;
        }
    }

    async fn storage_alarms(&self) -> Vec<api::Alarm> {
        let mut alarms = self.status().await.unwrap_or_default().alarm_list;
        alarms.retain(|it| it.code.starts_with("storage-") || it.object.starts_with("storage/"));
        alarms
    }

    async fn work(self: &Rc<Self>, limit: Duration) {
        self.finish("a backup and its copy", Some(Command::Backup { vm: 0 }), limit).await;
        self.finish("a restore", Some(Command::Restore { point: 0 }), limit).await;
        let began = Instant::now();
        self.operate(Command::Hold { point: 0 }).await;
        if began.elapsed() > limit {
            self.recorder.fail(PROGRESS, format!("a hold took {:?}", began.elapsed()));
        }
    }

    /// Waits until the command's job has succeeded, and no job or off-site copy is left.
    pub(super) async fn finish(
        self: &Rc<Self>,
        what: &str,
        command: Option<Command>,
        limit: Duration,
    ) {
        let deadline = Instant::now() + limit;
        let completed = || {
            let state = self.coordinators.newest_state();
            let is_completed =
                |stage: &JobStage| matches!(stage, JobStage::Ended { end: JobEnd::Completed, .. });
            state.jobs.iter().filter(|job| is_completed(&job.stage)).count()
        };
        let wanted = completed() + usize::from(command.is_some());
        while self.status().await.is_none() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        if let Some(command) = command {
            self.operate(command).await;
        }
        loop {
            let state = self.coordinators.newest_state();
            let job = state.jobs.unfinished().next().map(|job| &job.stage);
            let copy = self.bucket.lacks(&state, &self.intact_points());
            if job.is_none() && copy.is_none() && completed() >= wanted {
                return;
            }
            if Instant::now() > deadline {
                let text = format!("{what} is not done after {limit:?}: {job:?}, copy {copy:?}");
                return self.recorder.fail(PROGRESS, text);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
