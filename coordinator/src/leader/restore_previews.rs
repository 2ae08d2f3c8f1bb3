//! Asks a host what a restore would do there.

use outrider_control::leases::preview_request;
use outrider_proto::rpc::{self, agent_down};
use outrider_state::jobs::NewJob;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Leader;

impl Leader {
    /// `None` if the host's agent is too old for that, or has not answered by the deadline.
    pub(crate) async fn preview_restore(
        &self,
        job: &NewJob,
        ignore_conflicts: bool,
        deadline: Instant,
        with_trial: bool,
    ) -> Option<rpc::RestorePreview> {
        if Instant::now() >= deadline {
            return None;
        }
        // The rest of the time is for the answer.
        let trial_time = (deadline - Instant::now()) * 3 / 4;
        let trial_ms = if with_trial { trial_time.as_millis() as u64 } else { 0 };
        let (caller, answer) = oneshot::channel();
        self.with_term(|term, cx| {
            let (host, request) = preview_request(job, cx)?;
            let (agent, number) = (term.agents.get_mut(host)?, self.next_serial());
            agent.previews.retain(|_, caller| !caller.is_closed());
            agent.previews.insert(number, caller);
            let request =
                rpc::RestorePreviewRequest { number, ignore_conflicts, trial_ms, ..request };
            term.send_to_agent(host, agent_down::What::RestorePreview(request));
            Some(())
        })??;
        tokio::time::timeout_at(deadline, answer).await.ok()?.ok()
    }
}
