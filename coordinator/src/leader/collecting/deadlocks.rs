//! Breaks the two circular waits of garbage collection.
//!
//! - A collection waits for running backups, and a backup may wait for the space that the collection
//!   would free. Such a backup loses its lease. That is not a failure: its next attempt adopts the
//!   checkpoint and the journal, and asks storage again for all that it relies on.
//! - Recovery points are removed only between collections, and a collection may fail until a point
//!   is removed. Such a collection is abandoned, and starts over after the removals.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_raft::ProposeError;
use outrider_state::Change;

use super::{Attempt, Collecting, Node, Stage};
use crate::leader::Leader;

/// How long a failing collection may hold up removals.
const MAX_FAILING: Duration = Duration::from_secs(30);
/// Time for removals before the collection starts over. The leader asks for them every 5 s.
const REMOVAL_TIME: Duration = Duration::from_secs(10);

impl Collecting {
    /// Abandons a collection that keeps failing. Returns whether it did.
    pub(super) fn yield_to_removals(&mut self, now: Duration) -> bool {
        let failing = self.stuck.as_ref().map(|(since, _)| now.saturating_sub(*since));
        if self.is_idle() || failing.is_none_or(|failing| failing < MAX_FAILING) {
            return false;
        }
        tracing::info!(
            "garbage collection keeps failing; it starts over after the pending removals"
        );
        (self.stage, self.asked, self.not_before) = (Stage::Idle, true, now + REMOVAL_TIME);
        true
    }
}

impl Leader {
    /// While a storage node is full, ends the attempts that the collection waits for and that are
    /// waiting themselves.
    pub(super) async fn interrupt_waiting_backups(
        &self,
        nodes: &BTreeMap<String, Node>,
    ) -> Result<(), ProposeError> {
        let Some((full, _)) = nodes.iter().find(|(_, node)| node.full) else { return Ok(()) };
        let awaited = self.with_term(|term| match &term.collecting.stage {
            Stage::Waiting(attempts) => attempts.iter().copied().collect(),
            _ => Vec::new(),
        });
        let awaited: Vec<Attempt> = awaited.unwrap_or_default();
        if awaited.is_empty() {
            return Ok(());
        }
        let outlook = self.outlook();
        for (job, epoch) in awaited {
            if outlook.progress.get(&job).is_none_or(|progress| progress.waits.is_empty()) {
                continue;
            }
            tracing::info!(job_id = %job, storage = full, "interrupting a waiting backup for garbage collection");
            let why =
                format!("interrupted for garbage collection, since storage node {full} is full");
            let not_before_ms = outlook.now_ms.saturating_add(self.settings.limits.back_off_ms);
            self.propose(Change::LeaseLost { job, epoch, why, not_before_ms }).await?;
        }
        Ok(())
    }
}
