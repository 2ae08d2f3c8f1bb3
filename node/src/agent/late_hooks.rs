//! Post-backup hooks whose attempts no longer run. They need no coordinator; only their reports do.

use std::sync::Arc;
use std::time::Duration;

use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::rpc;

use super::Agent;
use crate::coordinator_client::{Coordinator, CoordinatorError};
use crate::hooks::pending::{self, HookCall, LateHook};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// After this time without a leader, a hook's result is only in the agent's log.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3600);

/// Starts the hooks that an earlier process left pending. Call it before the first job starts.
pub(super) async fn resume(agent: &Arc<Agent>, tasks: &TaskGroup) {
    for call in pending::list(&agent.config.state_dir()).await {
        let (agent, stop) = (agent.clone(), tasks.token());
        tasks.spawn(&format!("post-backup hook {}", call.vm), async move {
            if let Some(late) = run(&agent, call).await {
                stop.run_until_cancelled(report(&agent, late)).await;
            }
        });
    }
}

/// Runs the hooks of the jobs that the agent's shutdown has stopped.
pub(super) async fn drain(agent: &Agent) {
    let calls = pending::list(&agent.config.state_dir()).await;
    futures::future::join_all(calls.into_iter().map(|call| run(agent, call))).await;
}

/// `None` if a job has run the hook meanwhile.
async fn run(agent: &Agent, call: HookCall) -> Option<LateHook> {
    let hooks = agent.commands.of(call.vm, &agent.config.state_dir(), &*agent.clock).await;
    let call = hooks.pending().await.filter(|pending| pending.is_of_same_attempt(&call))?;
    Some(LateHook { reports: vec![hooks.run_after(&call).await], call })
}

/// Adds the hook to its job.
pub(super) async fn report(agent: &Agent, late: LateHook) {
    let reported = async {
        while matches!(
            try_report(&*agent.coordinator, &late).await,
            Ok(false) | Err(CoordinatorError::Unavailable { .. })
        ) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    if tokio::time::timeout(REPORT_TIMEOUT, reported).await.is_err() {
        tracing::warn!(job_id = late.call.job, "cannot report a post-backup hook");
    }
}

/// Of the report of an ended lease, the coordinators keep only the hooks. Returns false while they
/// take the lease for current, because the report would fail the job then.
async fn try_report(
    coordinator: &dyn Coordinator,
    LateHook { call, reports }: &LateHook,
) -> Result<bool, CoordinatorError> {
    let known =
        coordinator.ask(rpc::AskRequest { job_id: call.job.clone(), ..Default::default() }).await?;
    if known.current_lease_epoch == call.lease_epoch {
        return Ok(false);
    }
    let request = rpc::FinishRequest {
        job_id: call.job.clone(),
        lease_epoch: call.lease_epoch,
        retry: true,
        commands: reports.clone(),
        ..Default::default()
    };
    coordinator.finish(request).await.map(|()| true)
}
