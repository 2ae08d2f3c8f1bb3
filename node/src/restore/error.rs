//! Errors while disks are written from a recovery point.

use outrider_disk::DiskError;
use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::ManifestError;
use outrider_proto::seal::SealError;

use crate::pipeline::{PipelineError, PoolError};
use outrider_repository::{BackendError, StreamReadError};

/// Why a restore failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// Storage did not answer, or lacks a record.
    #[error(transparent)]
    Store(#[from] BackendError),
    /// A page of the tree is invalid or cannot be read.
    #[error(transparent)]
    Tree(#[from] PipelineError),
    /// A chunk cannot be decrypted, or its content does not match its id.
    #[error(transparent)]
    Seal(#[from] SealError),
    /// The manifest is invalid.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// The new disk cannot be written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// A stream cannot be read or written.
    #[error(transparent)]
    Stream(#[from] StreamReadError),
    /// A worker thread failed.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// A chunk's length does not match its place on the disk.
    #[error("chunk {id:?} has {found} bytes, its place on the disk has {expected}")]
    Length {
        /// Id of the chunk.
        id: ChunkId,
        /// Its length in bytes.
        found: usize,
        /// The expected length in bytes.
        expected: usize,
    },
    /// A disk has no layers.
    #[error("disk {slot} of this recovery point has no layers: the recovery point is damaged")]
    NoLayers {
        /// Controller and position at which the disk is attached.
        slot: String,
    },
    /// The layout of a machine does not fit its volumes.
    #[error("{0}; `outrider export --disk` writes single volumes")]
    Layout(outrider_hypervisor::layout::LayoutError),
    /// A configuration file is incomplete.
    #[error("the configuration file {name:?} of the recovery point is incomplete")]
    Configuration {
        /// Name of the file.
        name: String,
    },
}

impl RestoreError {
    /// Whether no storage node has a record that the recovery point needs.
    #[must_use]
    pub fn lacks_data(&self) -> bool {
        match self {
            Self::Store(error)
            | Self::Stream(StreamReadError::Backend(error))
            | Self::Tree(PipelineError::Store(error)) => error.is_lost(),
            _ => false,
        }
    }
}
