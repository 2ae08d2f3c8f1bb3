//! The journal of a job. It records which leaf pages of which checkpoint are finished, so that a
//! later attempt on the same checkpoint reads only the missing ones.
//!
//! Entries are records of kind journal, named `(job, sequence)` in the storage nodes' journal space and fenced by the lease
//! epoch. Clear bytes: version u16 (1), zero u16, sequence u32, job 16, checkpoint 16, lease epoch u64 (48 bytes). The sealed
//! body is a version (16 bits) and a [`JournalEntry`] in postcard encoding.

use postcard::{DeserializerError, SerializerError};
use serde::{Deserialize, Serialize};

use crate::ids::{CheckpointId, ChunkId, DiskId, JobId, LeaseEpoch, PointId};
use crate::model::OmittedDisk;
use crate::record::{Kind, Record};
use crate::seal::{SealError, Sealer};
use crate::wire::{DecodeError, Put, Reader};

/// Version of the sealed body when no ranges of the disks are excluded.
pub const JOURNAL_VERSION: u16 = 1;
/// Version of a [`JournalStart`] that is followed by [`JournalStart::excluded`].
const VERSION_WITH_EXCLUDED: u16 = 2;
/// Version of a [`JournalEntry::Layers`].
const VERSION_OF_LAYERS: u16 = 3;
/// Version of a [`JournalEntry::Histories`].
const VERSION_OF_HISTORIES: u16 = 4;

/// One entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JournalEntry {
    /// The first entry: what to read, and against which base. Valid for this checkpoint only.
    Start(JournalStart),
    /// Leaf pages that were stored, as (disk index, leaf index, page id).
    Leaves(Vec<(u32, u64, ChunkId)>),
    /// The point is about to be committed with this manifest. A later attempt can then bind the
    /// point without reading the checkpoint.
    Committing {
        /// Id of the manifest.
        manifest: ChunkId,
    },
    /// The checkpoint is about to be converted; these reference points existed before. A reference
    /// point that appears afterwards without being recorded as Outrider's has an unknown origin: it
    /// may be removed, but is never bound.
    Converting {
        /// The hypervisor's ids of the reference points.
        reference_points: Vec<String>,
        /// The reference point that was bound; empty: none. It is removed once the new one is
        /// bound.
        bound: String,
    },
    /// Layers of user checkpoints that are about to be read. In the journal, their leaves use the
    /// disk indexes that follow those of the start entry and of earlier `Layers` entries.
    Layers(Vec<JournalLayer>),
    /// The history of each disk of the start entry, as JSON. If the checkpoint is lost, a later
    /// attempt uses it to check that change tracking has continued.
    Histories(Vec<String>),
}

/// A layer of a user checkpoint: a disk as the checkpoint froze it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalLayer {
    /// The user checkpoint.
    pub checkpoint: CheckpointId,
    /// The disk's VirtualDiskId.
    pub disk_id: DiskId,
    /// Controller and position at which the disk is attached.
    pub slot: String,
    /// Size, bytes.
    pub size: u64,
    /// The files of the frozen chain, leaf first. Journalled leaves are reused only while these are
    /// unchanged.
    pub files: Vec<FileStamp>,
}

/// Shows whether a file of a frozen chain has been written to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileStamp {
    /// File name without folders.
    pub name: String,
    /// DataWriteGuid; nil if the file does not have one.
    pub written: uuid::Uuid,
    /// Sequence number of the active header, which grows whenever any part of the file is written;
    /// 0: unknown.
    pub sequence: u64,
}

impl FileStamp {
    /// Whether the file holds enough information to detect writes.
    #[must_use]
    pub fn is_conclusive(&self) -> bool {
        !self.written.is_nil() && self.sequence != 0
    }
}

/// Content of the first entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalStart {
    /// The checkpoint. The journal is void for any other checkpoint.
    pub checkpoint: CheckpointId,
    /// Chunk size of the trees.
    pub chunk_size: u32,
    /// When the checkpoint was made, milliseconds since the Unix epoch.
    pub taken_unix_ms: u64,
    /// Consistency that the checkpoint reached.
    pub consistency: String,
    /// Kind of the backup.
    pub kind: i32,
    /// Why the backup was made in this way, as text for operators.
    pub reasons: Vec<String>,
    /// Parent whose unchanged pages are reused: (point, manifest).
    pub parent: Option<(PointId, ChunkId)>,
    /// The disks with their change lists, computed once per checkpoint.
    pub disks: Vec<JournalDisk>,
    /// Ranges that the policy excludes from each disk, as (offset, length); they read as zeros.
    /// Empty if no disk has any (version 1), otherwise one list per disk.
    #[serde(skip)]
    pub excluded: Vec<Vec<(u64, u64)>>,
    /// Disks of the VM that the checkpoint lacks. They follow `excluded`. Absent in journals of
    /// 0.1.0.
    #[serde(skip)]
    pub omitted: Vec<OmittedDisk>,
}

/// A disk of the job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalDisk {
    /// The disk's VirtualDiskId.
    pub disk_id: DiskId,
    /// Size, bytes.
    pub size: u64,
    /// Ranges to read, as (offset, length).
    pub to_read: Vec<(u64, u64)>,
    /// Whether `to_read` is relative to the parent (false: everything else is zeros).
    pub incremental: bool,
}

/// The clear bytes of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalClear {
    /// Position in the journal.
    pub sequence: u32,
    /// Id of the job.
    pub job: JobId,
    /// Id of the checkpoint.
    pub checkpoint: CheckpointId,
    /// Lease epoch under which the entry was written.
    pub lease_epoch: LeaseEpoch,
}

/// Bytes that are not a journal entry of this job.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JournalError {
    /// Malformed clear bytes.
    #[error("journal entry has malformed clear bytes")]
    Clear(#[source] DecodeError),
    /// The sealed record cannot be opened.
    #[error("journal entry cannot be opened")]
    Seal(#[source] SealError),
    /// Malformed body.
    #[error("journal entry has a malformed body: {0}")]
    Body(String),
}

impl JournalClear {
    /// Encodes the clear bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(48);
        out.put_u16(1);
        out.put_u16(0);
        out.put_u32(self.sequence);
        out.extend_from_slice(&self.job.to_bytes());
        out.extend_from_slice(&self.checkpoint.to_bytes());
        out.put_u64(self.lease_epoch.0);
        out
    }

    /// Decodes the clear bytes.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(clear: &[u8]) -> Result<Self, DecodeError> {
        let mut r = Reader::new("journal entry", clear);
        let version = r.u16()?;
        if version != 1 {
            return Err(DecodeError::Value {
                what: "journal version",
                found: version.to_string(),
                expected: "1",
            });
        }
        r.u16()?;
        let sequence = r.u32()?;
        let entry = Self {
            sequence,
            job: JobId::from_bytes(r.array()?),
            checkpoint: CheckpointId::from_bytes(r.array()?),
            lease_epoch: LeaseEpoch(r.u64()?),
        };
        r.finish()?;
        Ok(entry)
    }
}

impl JournalEntry {
    /// Seals an entry.
    ///
    /// # Errors
    /// [`JournalError`].
    pub fn seal(&self, sealer: &Sealer, clear: &JournalClear) -> Result<Record, JournalError> {
        let clear = clear.encode();
        let failed = |e: SerializerError<_, _>| JournalError::Body(e.to_string());
        let extended = match self {
            Self::Start(s) if !s.excluded.is_empty() || !s.omitted.is_empty() => Some(s),
            _ => None,
        };
        let mut body = Vec::new();
        body.put_u16(match (self, extended) {
            (Self::Layers(_), _) => VERSION_OF_LAYERS,
            (Self::Histories(_), _) => VERSION_OF_HISTORIES,
            (_, Some(_)) => VERSION_WITH_EXCLUDED,
            (_, None) => JOURNAL_VERSION,
        });
        postcard::to_extend(self, &mut body).map_err(failed)?;
        if let Some(start) = extended {
            let nothing = vec![Vec::new(); start.disks.len()];
            let excluded = if start.excluded.is_empty() { &nothing } else { &start.excluded };
            postcard::to_extend(excluded, &mut body).map_err(failed)?;
            if !start.omitted.is_empty() {
                postcard::to_extend(&start.omitted, &mut body).map_err(failed)?;
            }
        }
        let id = sealer.id_of(Kind::Journal, &clear, &body);
        sealer.seal(Kind::Journal, id, &clear, &body).map_err(JournalError::Seal)
    }

    /// Opens an entry.
    ///
    /// # Errors
    /// [`JournalError`].
    pub fn open(sealer: &Sealer, record: &Record) -> Result<(JournalClear, Self), JournalError> {
        let clear = JournalClear::decode(record.clear()).map_err(JournalError::Clear)?;
        let plain = sealer.open(record).map_err(JournalError::Seal)?;
        let mut r = Reader::new("journal body", &plain);
        let version = r.u16().map_err(|e| JournalError::Body(e.to_string()))?;
        if !(JOURNAL_VERSION..=VERSION_OF_HISTORIES).contains(&version) {
            return Err(JournalError::Body(format!("version {version}")));
        }
        let failed = |e: DeserializerError<_, _>| JournalError::Body(e.to_string());
        let (mut entry, rest): (Self, &[u8]) =
            postcard::take_from_bytes(r.rest()).map_err(failed)?;
        match &mut entry {
            Self::Start(start) if version == VERSION_WITH_EXCLUDED => {
                let omitted;
                (start.excluded, omitted) = postcard::take_from_bytes(rest).map_err(failed)?;
                if start.excluded.len() != start.disks.len() {
                    return Err(JournalError::Body("excluded ranges of other disks".into()));
                }
                if !omitted.is_empty() {
                    start.omitted = postcard::from_bytes(omitted).map_err(failed)?;
                    if start.excluded.iter().all(Vec::is_empty) {
                        start.excluded.clear();
                    }
                }
            }
            Self::Layers(_) if version == VERSION_OF_LAYERS && rest.is_empty() => {}
            Self::Histories(_) if version == VERSION_OF_HISTORIES && rest.is_empty() => {}
            _ if !rest.is_empty() || version != JOURNAL_VERSION => {
                return Err(JournalError::Body("trailing bytes".into()));
            }
            _ => {}
        }
        Ok((clear, entry))
    }
}
