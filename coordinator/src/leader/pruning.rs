//! Removes old entries from the state, in small batches.

use std::time::Duration;

use outrider_state::pruning::outdated;
use outrider_state::{Change, State};
use tokio_util::sync::CancellationToken;

use super::Leader;

/// Interval between two scans of the whole state.
const EVERY: Duration = Duration::from_secs(600);

impl Leader {
    /// Removes ended jobs and other outdated entries whenever this member leads, until the token is
    /// cancelled.
    pub(crate) async fn prune(&self, token: CancellationToken) {
        let kept_ms = self.settings.limits.keep_jobs_ms;
        loop {
            tokio::select! {
                () = token.cancelled() => return,
                () = tokio::time::sleep(EVERY) => {}
            }
            if kept_ms > 0 {
                tokio::select! {
                    () = token.cancelled() => return,
                    () = self.prune_before(kept_ms) => {}
                }
            }
        }
    }

    async fn prune_before(&self, kept_ms: u64) {
        while self.member.leads().is_some() {
            let before_ms = self.member.clock().unix_millis().saturating_sub(kept_ms);
            // Cloning the state is cheap, and the search takes long in a large fabric.
            let state = self.member.replica().read(State::clone);
            let found = tokio::task::spawn_blocking(move || outdated(&state, before_ms)).await;
            let Ok(prune) = found else { return };
            if prune.is_empty() {
                return;
            }
            let (jobs, more) = (prune.jobs.len(), prune.is_full());
            if let Err(error) = self.propose(Change::Prune(Box::new(prune))).await {
                tracing::debug!(%error, "old jobs stay for now");
                return;
            }
            tracing::info!(jobs, "old jobs were removed from the list");
            if !more {
                return;
            }
        }
    }
}
