//! The journal of a job, kept in storage. The job writes it as leaves are finished, and a later
//! attempt reads it.
//!
//! Entries are named `(job, sequence)` and fenced by the lease epoch. They are optimistic: a later
//! attempt queries storage for every id before it relies on it. Entries before the last
//! [`JournalStart`] of a checkpoint are void.

use std::collections::HashMap;
use std::sync::Arc;

use outrider_proto::frame::Space;
use outrider_proto::ids::{CheckpointId, ChunkId, JobId, LeaseEpoch};
use outrider_proto::journal::{JournalClear, JournalEntry, JournalLayer, JournalStart};
use outrider_proto::seal::Sealer;

use crate::store::ChunkStore;
use outrider_repository::BackendError;

/// Maximum number of leaves in one entry, which keeps records small.
const LEAVES_PER_ENTRY: usize = 4096;

/// Why the journal cannot be read or written.
#[derive(Debug, Clone, thiserror::Error)]
pub enum JournalError {
    /// Storage did not answer, or lacks a record.
    #[error("the job's journal cannot be used: {0}")]
    Store(#[from] BackendError),
    /// An entry cannot be encrypted.
    #[error("an entry of the job's journal cannot be sealed: {0}")]
    Seal(#[from] outrider_proto::journal::JournalError),
}

/// The journal's data about one checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalledCheckpoint {
    /// The ranges to read, and the base.
    pub start: JournalStart,
    /// Layers of user checkpoints that were begun. Their leaves are numbered after the disks of
    /// `start`.
    pub layers: Vec<JournalLayer>,
    /// The history of each disk of `start`, as JSON; empty if none was journalled.
    pub histories: Vec<String>,
    /// Leaf pages by (disk, leaf).
    pub leaves: HashMap<(usize, u64), ChunkId>,
    /// Manifest of a commit that was about to be made.
    pub manifest: Option<ChunkId>,
    /// Reference points that existed before the checkpoint was converted.
    pub before_conversion: Option<BeforeConversion>,
}

impl JournalledCheckpoint {
    /// Whether nothing of it may be used: see [`JournalWriter::discard`].
    #[must_use]
    pub fn is_discarded(&self) -> bool {
        self.start.disks.is_empty()
    }
}

/// The reference points of the VM before its checkpoint was converted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BeforeConversion {
    /// All of them, by the hypervisor's ids.
    pub all: Vec<String>,
    /// The one that was bound.
    pub bound: Option<String>,
}

/// A job's journal as read from storage.
#[derive(Debug, Clone, Default)]
pub struct Journal {
    entries: Vec<(JournalClear, JournalEntry)>,
    is_partial: bool,
}

impl Journal {
    /// Reads the journal of a job. Entries that cannot be decrypted are skipped and logged; their
    /// data is read from the source again.
    ///
    /// # Errors
    /// [`JournalError::Store`].
    pub async fn read(
        store: &dyn ChunkStore,
        sealer: &Sealer,
        job: JobId,
    ) -> Result<Self, JournalError> {
        let named = store.list_named(Space::Journal, &job.to_bytes()).await?;
        let mut entries = Vec::with_capacity(named.records.len());
        for record in named.records {
            match JournalEntry::open(sealer, &record.record) {
                Ok((clear, entry)) if clear.job == job => entries.push((clear, entry)),
                Ok(_) => tracing::warn!(%job, "a journal entry of another job was ignored"),
                Err(e) => tracing::warn!(%job, error = %e, "a journal entry was ignored"),
            }
        }
        // An attempt that saw only a part of the journal reuses sequence numbers.
        entries.sort_by_key(|(clear, _)| (clear.lease_epoch, clear.sequence));
        Ok(Self { entries, is_partial: !named.is_complete })
    }

    /// Whether entries may be on storage nodes that did not answer. One of them may have made
    /// leaves void, so the source has to be read again.
    #[must_use]
    pub fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// The sequence number of the next entry.
    #[must_use]
    pub fn next_sequence(&self) -> u32 {
        self.entries.iter().map(|(clear, _)| clear.sequence.saturating_add(1)).max().unwrap_or(0)
    }

    /// The data about a checkpoint; `None` when nothing was journalled for it.
    #[must_use]
    pub fn of(&self, checkpoint: CheckpointId) -> Option<JournalledCheckpoint> {
        let mut found: Option<JournalledCheckpoint> = None;
        for (_, entry) in self.entries.iter().filter(|(clear, _)| clear.checkpoint == checkpoint) {
            match (entry, found.as_mut()) {
                (JournalEntry::Start(start), _) if start.checkpoint == checkpoint => {
                    found = Some(JournalledCheckpoint {
                        start: start.clone(),
                        layers: Vec::new(),
                        histories: Vec::new(),
                        leaves: HashMap::new(),
                        manifest: None,
                        before_conversion: None,
                    });
                }
                (JournalEntry::Leaves(leaves), Some(adopted)) => {
                    for (disk, leaf, page) in leaves {
                        adopted.leaves.insert((*disk as usize, *leaf), *page);
                    }
                }
                (JournalEntry::Layers(layers), Some(adopted)) => {
                    adopted.layers.extend(layers.iter().cloned());
                }
                (JournalEntry::Histories(histories), Some(adopted)) => {
                    adopted.histories.clone_from(histories);
                }
                (JournalEntry::Committing { manifest }, Some(adopted)) => {
                    adopted.manifest = Some(*manifest);
                }
                (JournalEntry::Converting { reference_points, bound }, Some(adopted)) => {
                    adopted.before_conversion = Some(BeforeConversion {
                        all: reference_points.clone(),
                        bound: (!bound.is_empty()).then(|| bound.clone()),
                    });
                }
                _ => {}
            }
        }
        found
    }

    /// The data about the checkpoint that was begun last.
    #[must_use]
    pub fn latest(&self) -> Option<JournalledCheckpoint> {
        let starts = self.entries.iter().rev();
        let last = starts.filter_map(|(_, e)| match e {
            JournalEntry::Start(start) => Some(start.checkpoint),
            _ => None,
        });
        last.take(1).find_map(|checkpoint| self.of(checkpoint))
    }
}

/// Appends to a journal under one lease, for one checkpoint.
pub struct JournalWriter {
    store: Arc<dyn ChunkStore>,
    sealer: Sealer,
    job: JobId,
    checkpoint: CheckpointId,
    lease_epoch: LeaseEpoch,
    next: u32,
}

impl JournalWriter {
    /// Continues after the last entry of `journal`.
    #[must_use]
    pub fn after(
        journal: &Journal,
        store: Arc<dyn ChunkStore>,
        sealer: Sealer,
        job: JobId,
        checkpoint: CheckpointId,
        lease_epoch: LeaseEpoch,
    ) -> Self {
        Self { store, sealer, job, checkpoint, lease_epoch, next: journal.next_sequence() }
    }

    /// Appends an entry. It is durable when this returns.
    ///
    /// # Errors
    /// [`JournalError`]; [`BackendError::Fenced`] in it means that a newer lease has written.
    pub async fn append(&mut self, entry: &JournalEntry) -> Result<(), JournalError> {
        let clear = JournalClear {
            sequence: self.next,
            job: self.job,
            checkpoint: self.checkpoint,
            lease_epoch: self.lease_epoch,
        };
        let record = entry.seal(&self.sealer, &clear)?;
        let mut key = self.job.to_bytes().to_vec();
        key.extend_from_slice(&self.next.to_be_bytes());
        self.store.put_named(Space::Journal, key, self.lease_epoch.0, record).await?;
        self.next += 1;
        Ok(())
    }

    /// Makes all entries of the checkpoint void, by a start without disks.
    ///
    /// # Errors
    /// As [`JournalWriter::append`].
    pub async fn discard(&mut self, chunk_size: u32) -> Result<(), JournalError> {
        let start = JournalStart {
            checkpoint: self.checkpoint,
            chunk_size,
            taken_unix_ms: 0,
            consistency: String::new(),
            kind: 0,
            reasons: Vec::new(),
            parent: None,
            disks: Vec::new(),
            excluded: Vec::new(),
            omitted: Vec::new(),
        };
        self.append(&JournalEntry::Start(start)).await
    }

    /// Appends finished leaves.
    ///
    /// # Errors
    /// As [`JournalWriter::append`].
    pub async fn leaves(&mut self, leaves: &[(u32, u64, ChunkId)]) -> Result<(), JournalError> {
        for part in leaves.chunks(LEAVES_PER_ENTRY) {
            self.append(&JournalEntry::Leaves(part.to_vec())).await?;
        }
        Ok(())
    }
}
