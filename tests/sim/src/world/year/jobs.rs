//! Jobs that operators watch, cancel or discard.

use std::time::Duration;

use outrider_proto::rpc;
use outrider_proto::rpc::operator_client::OperatorClient;
use tokio::time::{Instant, sleep};

use super::Staff;
use super::calendar::PATIENCE;
use super::clusters::{ClusterFacts, Hydration};
use crate::world::rpc::method;
use crate::year::oracle::{Interruption, VmNumber};
use crate::year::story::Course;

/// Shorter than a call of the hypervisor usually takes.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Staff {
    pub(super) async fn cancel_backup(&mut self, vm: VmNumber, after_calls: u8) -> Option<()> {
        self.world.vms.let_guest_write(self.oracle.instance(vm)?.serial);
        let argument = self.oracle.safe_argument(vm);
        self.tell(format!("operator: backup run --vm {argument}"));
        let request = rpc::RunBackupRequest { vm: argument, ..Default::default() };
        let reply = self.world.ask(method!(OperatorClient::run_backup), request).await.ok()?;

        self.wait_for_calls(after_calls).await;
        if self.cancel(&reply.jobs, Interruption::Cancel).await {
            self.world.recorder.reach("a backup was cancelled");
        }
        Some(())
    }

    /// Does what the story has planned for the jobs of a restore that has just begun.
    pub(super) async fn accompany(
        &self,
        jobs: &[rpc::Job],
        course: Course,
    ) -> Option<Interruption> {
        let (interruption, state) = match course {
            Course::Awaited => return None,
            Course::CancelledAfter(calls) => {
                self.wait_for_calls(calls).await;
                (Interruption::Cancel, "a restore was cancelled")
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

    /// Returns whether that was accepted for any of the jobs.
    async fn cancel(&self, jobs: &[rpc::Job], interruption: Interruption) -> bool {
        let discard = interruption == Interruption::Discard;
        let command = if discard { "instant discard" } else { "job cancel" };

        let mut is_accepted = false;
        for job in jobs {
            self.tell(format!("operator: {command}, for {}", job.vm_name));
            let request =
                rpc::CancelJobRequest { job_id: job.job_id.clone(), discard, ..Default::default() };
            match self.world.ask(method!(OperatorClient::cancel_job), request).await {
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
