//! Handles an open checkpoint outside the job that reads it: when a migration begins, when the
//! agent restarts, and when its scratch files grow too large.

use std::sync::Arc;

use outrider_proto::ids::CheckpointId;
use tokio::time::Instant;

use crate::checkpoint::Checkpoints;
use crate::checkpoint::scratch;
use crate::error::QemuError;
use crate::inventory::machine::Machine;

impl Checkpoints {
    /// Removes the open checkpoint at once, because a migration begins. Its bitmap remains and
    /// moves with the VM.
    pub(crate) async fn yield_to_migration(&self, machine: &Machine) {
        let _one = machine.graph.lock().await;
        let began = Instant::now();
        match self.remove_incomplete(machine, &[]).await {
            Ok(0) => {}
            Ok(_) => tracing::info!(
                vm = machine.name,
                milliseconds = began.elapsed().as_millis(),
                "checkpoint removed for a migration; its bitmap migrates with the VM"
            ),
            Err(e) => {
                tracing::error!(vm = machine.name, error = %e, "cannot remove the checkpoint for a migration");
            }
        }
    }

    /// Cleans up after a monitor was connected: thaws what an earlier agent left frozen, and
    /// removes incomplete checkpoints. A complete checkpoint is kept for the job with its cleanup
    /// task.
    pub(crate) async fn recover(&self, machine: &Arc<Machine>) {
        self.freezer.release(machine).await;
        let _one = machine.graph.lock().await;
        let stock = async {
            let open = self.list(machine).await?;
            let whole: Vec<CheckpointId> = open.iter().map(|o| o.id).collect();
            let removed = self.remove_incomplete(machine, &whole).await?;
            self.remove_copies(machine).await?;
            Ok::<_, QemuError>((open, removed))
        };
        match stock.await {
            Ok((open, removed)) => {
                machine.set_has_checkpoint(!open.is_empty());
                if removed > 0 {
                    tracing::warn!(
                        vm = machine.name,
                        removed,
                        "removed an incomplete checkpoint of an earlier agent"
                    );
                }
                for open in open {
                    tracing::info!(
                        vm = machine.name,
                        checkpoint = open.name,
                        "a checkpoint of an earlier agent is open"
                    );
                }
            }
            Err(e) => {
                tracing::warn!(vm = machine.name, error = %e, "cannot check what an earlier agent left");
            }
        }
    }

    /// Abandons a checkpoint that could not be read, whose scratch files have become too large, or
    /// whose scratch folder is nearly full.
    pub(crate) async fn watch_scratch(&self, machine: &Machine) {
        // The lock is held while a checkpoint is created or removed. The next check follows soon.
        let Ok(_one) = machine.graph.try_lock() else { return };
        let (Ok(nodes), Ok(whole)) = (machine.nodes().await, self.list(machine).await) else {
            return;
        };
        let used = scratch::used(&nodes);
        let unreadable =
            || "it could not be read: its scratch file was full or too slow".to_owned();
        let reason = scratch::scratch_problem(&self.scratch, used, self.scratch_limit)
            .or_else(|| whole.is_empty().then(unreadable));
        let Some(reason) = reason else { return };
        tracing::error!(vm = machine.name, used, reason, "abandoning the checkpoint");
        if let Err(e) = self.remove_incomplete(machine, &[]).await {
            tracing::error!(vm = machine.name, error = %e, "cannot abandon the checkpoint");
        }
    }
}
