//! Breaks the two circular waits of garbage collection.
//!
//! - A GC run waits for running backups, and a backup may wait for the space that the GC run
//!   would free. Such a backup loses its lease. That is not a failure: its next attempt adopts the
//!   checkpoint and the journal, and asks storage again for all that it relies on.
//! - Recovery points are removed only between GC runs, and a GC run may fail until a point
//!   is removed. Such a GC run is abandoned, and starts over after the removals.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_state::Change;

use super::{GcController, GcNode, GcStage};
use crate::action::Action;
use crate::context::Context;
use crate::progress::ProgressTracker;

/// How long a failing GC run may hold up removals.
const MAX_FAILING_TIME: Duration = Duration::from_secs(30);
/// Time for removals before the GC run starts over: two of their retry intervals.
const REMOVAL_TIME: Duration = Duration::from_secs(10);

impl GcController {
    /// Abandons a GC run that keeps failing. Returns whether it did.
    pub(super) fn yield_to_removals(&mut self, now: Duration) -> bool {
        let failing = self.problem.as_ref().map(|(since, _)| now.saturating_sub(*since));
        if self.is_idle() || failing.is_none_or(|failing| failing < MAX_FAILING_TIME) {
            return false;
        }
        tracing::info!(
            "garbage collection keeps failing; it starts over after the pending removals"
        );
        self.start_over();
        self.not_before = now + REMOVAL_TIME;
        true
    }

    /// While a storage node is full, ends the attempts that the GC run waits for and that are
    /// waiting themselves.
    pub(super) fn interrupt_waiting_backups(
        &self,
        nodes: &BTreeMap<String, GcNode>,
        progress: &ProgressTracker,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        let full = nodes.iter().find(|(_, node)| node.full);
        let (Some((full, _)), GcStage::Waiting(attempts)) = (full, &self.stage) else {
            return Vec::new();
        };
        let waiting = attempts.iter().filter(|(job, _)| progress.is_waiting(*job));
        let interrupt = waiting.map(|&(job, epoch)| {
            tracing::info!(job_id = %job, storage = full, "interrupting a waiting backup for garbage collection");
            let why = format!("interrupted for garbage collection, since storage node {full} is full");
            let not_before_ms = cx.now.unix_ms.saturating_add(cx.settings.limits.back_off_ms);
            Action::propose(Change::LeaseLost { job, epoch, why, not_before_ms })
        });
        interrupt.collect()
    }
}
