//! Jobs that operators watch, cancel or discard, and what else happens while they run.

use std::time::Duration;

use outrider_api as api;
use tokio::time::{Instant, sleep};

use super::Staff;
use super::calendar::{PATIENCE, pass_round};
use super::clusters::{ClusterFacts, Hydration};
use crate::year::oracle::{Instance, Interruption, VmNumber};
use crate::year::story::{BackupStage, Course};

/// Shorter than a call of the hypervisor usually takes.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Staff {
    pub(super) async fn cancel_backup(&mut self, vm: VmNumber, after_calls: u8) -> Option<()> {
        self.world.vms.let_guest_write(self.oracle.instance(vm)?.serial);
        let argument = self.oracle.safe_argument(vm);
        self.tell(format!("operator: backup run --vm {argument}"));
        let jobs = self.world.start_backup(argument).await.ok()?;

        self.wait_for_calls(after_calls).await;
        if self.cancel(&jobs, Interruption::Cancel).await {
            self.world.recorder.reach("a backup was cancelled");
        }
        Some(())
    }

    /// Starts a backup, which stays at this stage until [`Self::end_circumstances`].
    pub(super) async fn begin_endless_backup(
        &self,
        vm: &Instance,
        stage: BackupStage,
    ) -> Option<()> {
        self.tell(format!("operator: backup run --vm {}, which stays {stage:?}", vm.id));
        self.world.vms.cluster_facts().backup_delay = Some(stage);
        let job_id = self.world.start_backup(vm.id.clone()).await.ok()?.pop()?.job_id;

        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            let job = self.job(job_id.clone()).await;
            let is_reached = match stage {
                BackupStage::Queued => job.state == "pending" && !job.attempts.is_empty(),
                BackupStage::Running => !self.world.vms.get(vm.serial).checkpoints.is_empty(),
            };
            if is_reached {
                self.world.recorder.reach("a restore met a backup");
                return Some(());
            }
            if job.ended_unix_ms > 0 {
                break;
            }
            pass_round().await;
        }
        None
    }

    /// Arranges what the hypervisor does to the next restore.
    pub(super) fn prepare_course(&self, course: Course, migrant: Option<&Instance>) {
        let mut facts = self.world.vms.cluster_facts();
        facts.hydration = Hydration::Awaited;
        facts.migrates_in_restore = migrant.map(|vm| vm.serial);
        facts.has_slow_guest = course == Course::SlowBoot;
        if let Course::RefusedAfter(calls) = course {
            facts.refuses_after = Some(facts.calls + u64::from(calls));
        }
    }

    /// Waits for the jobs of a restore, and lets the hypervisor behave again.
    pub(super) async fn end_circumstances(&self) {
        self.wait_for_restores().await;

        let had_backup = {
            let mut facts = self.world.vms.cluster_facts();
            facts.migrates_in_restore = None;
            facts.refuses_after = None;
            facts.has_slow_guest = false;
            facts.backup_delay.take().is_some()
        };
        if had_backup {
            self.tell("backups can finish".to_owned());
        }
        self.wait_for_jobs().await;
    }

    /// Does what the story has planned for the jobs of a restore that has just begun.
    pub(super) async fn accompany(
        &self,
        jobs: &[api::Job],
        course: Course,
    ) -> Option<Interruption> {
        let (interruption, state) = match course {
            Course::Awaited => return None,
            Course::CancelledAfter(calls) => {
                self.wait_for_calls(calls).await;
                (Interruption::Cancel, "a restore was cancelled")
            }
            Course::RefusedAfter(_) => {
                self.wait_until(|facts| facts.refuses_after.is_none()).await?;
                self.tell("the hypervisor has refused a call".to_owned());
                self.world.recorder.reach("a restore was refused a call");
                return Some(Interruption::Fault);
            }
            Course::SlowBoot => {
                self.wait_until(|facts| !facts.has_slow_guest).await?;
                self.world.recorder.reach("a guest booted too slowly");
                return Some(Interruption::Fault);
            }
            Course::InstantFinished => {
                self.wait_for_hydration().await?;
                self.tell("operator: instant finish".to_owned());
                self.world.vms.cluster_facts().hydration = Hydration::Complete;
                self.world.recorder.reach("an instant recovery was finished");
                return None;
            }
            Course::InstantDiscarded => {
                self.wait_for_hydration().await?;
                (Interruption::Discard, "an instant recovery was discarded")
            }
        };

        if !self.cancel(jobs, interruption).await {
            return None;
        }
        self.world.recorder.reach(state);
        Some(interruption)
    }

    /// Kills the agents that work on restores after so many calls, and starts them again.
    pub(super) async fn restart_agents(&self, after_calls: u8) {
        self.wait_for_calls(after_calls).await;
        for host in self.restoring_hosts() {
            if self.world.agents.borrow().contains_key(&host) {
                self.tell(format!("the agent of {host} is killed, and starts again"));
                self.world.stop_agent(&host);
                sleep(POLL_INTERVAL).await;
                self.world.start_agent(&host);
                self.world.recorder.reach("an agent was killed in a restore");
            }
        }
    }

    /// Returns whether that was accepted for any of the jobs.
    async fn cancel(&self, jobs: &[api::Job], interruption: Interruption) -> bool {
        let discard = interruption == Interruption::Discard;
        let command = if discard { "instant discard" } else { "job cancel" };

        let mut is_accepted = false;
        for job in jobs {
            self.tell(format!("operator: {command}, for {}", job.vm_name));
            let job_id = job.job_id.clone();
            let answer = self.world.ask(async move |it| match discard {
                true => it.discard_job(&job_id, api::DiscardRequest::default()).await,
                false => it.cancel_job(&job_id).await,
            });
            match answer.await {
                Ok(_) => is_accepted = true,
                Err(refusal) => self.tell(format!("  refused: {}", refusal.message())),
            }
        }
        is_accepted
    }

    async fn wait_for_calls(&self, calls: u8) {
        let total = self.world.vms.cluster_facts().calls + u64::from(calls);
        self.wait_until(|facts| facts.calls >= total).await;
    }

    async fn wait_for_hydration(&self) -> Option<()> {
        self.wait_until(|facts| facts.hydration == Hydration::Running).await
    }

    /// `None` if the jobs end first.
    async fn wait_until(&self, is_reached: impl Fn(&ClusterFacts) -> bool) -> Option<()> {
        let deadline = Instant::now() + PATIENCE;
        while !is_reached(&self.world.vms.cluster_facts()) {
            if !self.has_work() || Instant::now() >= deadline {
                return None;
            }
            sleep(POLL_INTERVAL).await;
        }
        Some(())
    }
}
