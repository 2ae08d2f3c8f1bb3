//! Settles the rollbacks and failbacks that a crash or a lost lease has interrupted. It needs no leader.

use std::sync::Arc;
use std::time::Duration;

use outrider_process::runtime::backoff::Backoff;
use outrider_process::runtime::tasks::TaskGroup;

use super::Agent;
use crate::job::local_lease;
use crate::restore::in_place;

const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_mins(1);

/// Looks for such writes at the start, and whenever [`Agent::write_interrupted`] is notified.
pub(super) fn start_settling(agent: &Arc<Agent>, tasks: &TaskGroup) {
    let Some(hypervisor) = agent.source.hypervisor().cloned() else { return };
    let agent = agent.clone();
    let stop = tasks.token();

    let settling = async move {
        let state_dir = agent.config.state_dir();
        let mut pauses = Backoff::new(MIN_PAUSE, MAX_PAUSE, Backoff::any_seed());

        loop {
            let lease = local_lease(&agent.clock);
            let has_rest = in_place::settle_all(&*hypervisor, &state_dir, &lease).await;
            let has_rest = has_rest.unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot look for interrupted rollbacks; will retry");
                true
            });

            if has_rest {
                tokio::time::sleep(pauses.next_wait()).await;
            } else {
                pauses.reset();
                agent.write_interrupted.notified().await;
            }
        }
    };
    tasks.spawn("unfinished writes", async move {
        stop.run_until_cancelled(Box::pin(settling)).await;
    });
}
