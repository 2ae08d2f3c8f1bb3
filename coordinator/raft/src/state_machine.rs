//! The state machine: the state in memory, rebuilt at a start from the last snapshot and the log
//! after it.

use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{
    AnyError, BasicNode, OptionalSend, RaftSnapshotBuilder, SnapshotMeta, StorageIOError,
    StoredMembership,
};
use outrider_process::runtime::blocking;
use outrider_state::Outcome;
use outrider_state::access::audit::AuditEntry;
use tokio::fs::File;

use crate::replica::{AppliedState, Replica};
use crate::snapshots::Snapshots;
use crate::{Entry, LogId, StorageError, Types};

/// Clones share one state.
#[derive(Clone)]
pub struct StateMachine {
    snapshots: Snapshots,
    replica: Replica,
}

impl StateMachine {
    pub(super) fn new(snapshots: Snapshots, replica: Replica) -> Self {
        Self { snapshots, replica }
    }

    pub(super) fn snapshots(&self) -> Snapshots {
        self.snapshots.clone()
    }

    /// Runs work on the snapshots on a thread where blocking is allowed.
    #[expect(clippy::result_large_err, reason = "openraft defines this error")]
    async fn blocking<T: Send + 'static, E: std::error::Error + Send + 'static>(
        &self,
        work: impl FnOnce(&Snapshots) -> Result<T, E> + Send + 'static,
    ) -> Result<T, StorageError> {
        let snapshots = self.snapshots.clone();
        let done = blocking::spawn(move || work(&snapshots)).await;
        if !matches!(done, Ok(Ok(_))) {
            self.snapshots.note_failure();
        }
        done.map_err(|e| failed(&e))?.map_err(|e| failed(&e))
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId>, StoredMembership<u64, BasicNode>), StorageError> {
        Ok(self.replica.with_applied(|applied| (applied.last, applied.membership.clone())))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Outcome>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut audit_entries = Vec::new();
        let outcomes = self.replica.update(|applied| {
            let apply = |entry| {
                let first_number = applied.state.audit.next_number();
                let outcome = applied.apply(entry);
                audit_entries.extend(applied.state.audit.since(first_number));
                outcome
            };
            entries.into_iter().map(apply).collect()
        });

        // The state keeps only the latest entries.
        for (number, entry) in audit_entries {
            let AuditEntry { at_ms, by, from, action, object, values, refused, chain, .. } = entry;
            tracing::info!(
                number, at_ms, by, from, action, object, values, refused, chain, "audit"
            );
        }
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<File>, StorageError> {
        let file = self.blocking(Snapshots::unnamed).await?;
        Ok(Box::new(File::from_std(file)))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, BasicNode>,
        snapshot: Box<File>,
    ) -> Result<(), StorageError> {
        let (meta, sent) = (meta.clone(), snapshot.into_std().await);
        // openraft passes only snapshots that are later than everything applied here.
        let applied = self.replica.with_applied(|applied| applied.last);
        let received =
            self.blocking(move |snapshots| snapshots.receive(&meta, sent, applied)).await?;
        self.replica.update(|applied| *applied = received);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError> {
        let current = self.blocking(Snapshots::current).await?;
        Ok(current.map(|(meta, file)| Snapshot { meta, snapshot: Box::new(File::from_std(file)) }))
    }
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError> {
        // Encoding a large state takes long, so it works on a clone and does not block the state or
        // this thread.
        let applied = self.replica.with_applied(AppliedState::clone);
        let snapshot_id = applied.last.map_or_else(
            || "empty".to_owned(),
            |id| format!("{}-{}-{}", id.leader_id.term, id.leader_id.node_id, id.index),
        );
        let last_membership = applied.membership.clone();
        let meta = SnapshotMeta { last_log_id: applied.last, last_membership, snapshot_id };
        let built = meta.clone();
        let file = self.blocking(move |snapshots| snapshots.write(&built, &applied)).await?;
        Ok(Snapshot { meta, snapshot: Box::new(File::from_std(file)) })
    }
}

fn failed<E: std::error::Error + 'static>(error: &E) -> StorageError {
    StorageIOError::write_snapshot(None, AnyError::new(error)).into()
}
