//! Decides when a member writes a snapshot.
//!
//! A snapshot holds the whole state, which is about a gigabyte for a million recovery points. So
//! the larger the state, the more the log grows before the next snapshot. This keeps the bytes
//! written for snapshots at a small multiple of those written for the log, and a restart replays a
//! log that is small compared to the snapshot that it reads.
//!
//! A member also writes one after each raise of the level, and when it stops in order. So the
//! entries of a lower level, and of the release before an upgrade, are replayed only once.

use std::time::Duration;

use openraft::RaftSnapshotBuilder;
use outrider_state::levels::FLOOR;

use crate::member::Member;
use crate::state_machine::StateMachine;

/// Smallest number of entries between two snapshots.
const MIN_ENTRIES: u64 = 2_000;
/// Bytes of the last snapshot per log entry before the next one. An entry takes about a quarter of
/// this.
const SNAPSHOT_BYTES_PER_ENTRY: u64 = 4 << 10;

/// Whether a snapshot is due. `since`: entries after the last snapshot. `bytes`: its length. Pure.
fn is_due(since: u64, bytes: u64) -> bool {
    since >= MIN_ENTRIES.max(bytes / SNAPSHOT_BYTES_PER_ENTRY)
}

impl Member {
    /// Starts a snapshot if one is due. It is written in the background.
    pub(super) async fn snapshot_if_due(&self) {
        let since = {
            let metrics = self.raft().metrics();
            let metrics = metrics.borrow();
            let next = |id: Option<crate::LogId>| id.map_or(0, |id| id.index + 1);
            next(metrics.last_applied).saturating_sub(next(metrics.snapshot))
        };
        let level = self.reached_level();
        let was_raised = level >= FLOOR && level > self.snapshots().level();

        if (was_raised || is_due(since, self.snapshots().len()))
            && let Err(error) = self.raft().trigger().snapshot().await
        {
            tracing::debug!(%error, "Raft has stopped: no snapshot is written");
        }
    }

    /// Writes a snapshot after [`Self::shutdown`], and gives up after `limit`. The log keeps all
    /// its entries, so nothing is lost if this fails or is interrupted.
    pub async fn write_last_snapshot(&self, limit: Duration) {
        let applied = self.replica().with_applied(|applied| applied.last.map(|id| id.index));
        let covered = self.snapshots().coverage().borrow().through;

        // Below the floor, this release has written nothing, and the folder stays as it was.
        if applied > covered && self.reached_level() >= FLOOR {
            let mut machine = StateMachine::new(self.snapshots().clone(), self.replica().clone());
            match tokio::time::timeout(limit, machine.build_snapshot()).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => tracing::warn!(%error, "no snapshot was written at the stop"),
                Err(_) => {
                    tracing::info!("the snapshot takes too long; the next start reads the log");
                }
            }
        }
        self.snapshots().close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_grows_with_the_state_before_it_is_written_again() {
        assert!(!is_due(1_999, 0) && is_due(2_000, 0));
        assert!(is_due(2_000, 4 << 20), "small states are written as often as empty ones");
        assert!(!is_due(100_000, 1 << 30) && is_due(262_144, 1 << 30));
    }
}
