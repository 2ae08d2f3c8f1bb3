//! Errors of an import.

use outrider_proto::ids::{ChunkId, PointId};
use outrider_proto::manifest::ManifestError;
use outrider_proto::model::FieldError;
use outrider_proto::seal::SealError;
use outrider_proto::tree::PageError;
use outrider_proto::wire::DecodeError;
use outrider_storage_client::{BarrierError, ClientError};
use tokio::task::JoinError;
use tonic::Status;

use crate::backend::BackendError;
use crate::cluster::AccessError;
use crate::point::PointError;

/// Why a recovery point was not imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The source cannot be read.
    #[error(transparent)]
    Source(BackendError),
    /// A chunk of the source cannot be decrypted, or does not match its id.
    #[error("record {} of the copy is damaged", id.short())]
    Corrupt {
        /// Id of the chunk in the source.
        id: ChunkId,
        /// Why it is refused.
        source: SealError,
    },
    /// A page of the source is invalid.
    #[error(transparent)]
    Page(#[from] PageError),
    /// The manifest is invalid.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// The source lists the point with the manifest of another one.
    #[error("its entry in the copy names the data of point {found}")]
    OtherPoint {
        /// The point in the manifest.
        found: PointId,
    },
    /// A record cannot be sealed with the keys of the fabric.
    #[error(transparent)]
    Seal(#[from] SealError),
    /// The thread that seals a record has panicked.
    #[error(transparent)]
    Worker(#[from] JoinError),
    /// The coordinators refused, or are unreachable.
    #[error(transparent)]
    Coordinator(#[from] Status),
    /// The description of the point, or a response of the coordinators, is invalid.
    #[error(transparent)]
    Field(#[from] FieldError),
    /// A record in their response is invalid.
    #[error(transparent)]
    Record(#[from] DecodeError),
    /// The access that the coordinators granted cannot be used.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// A request to the storage nodes failed.
    #[error(transparent)]
    Storage(#[from] ClientError),
    /// The storage nodes did not make the records durable.
    #[error(transparent)]
    Barrier(#[from] BarrierError),
    /// The storage nodes cannot confirm that they have the point.
    #[error(transparent)]
    Unconfirmed(PointError),
    /// Records were lost after they had been sent.
    #[error("the storage nodes lack {missing} of its records")]
    Incomplete {
        /// Their number.
        missing: usize,
    },
    /// A listed point stays unreadable, because the source cannot replace its manifest.
    #[error(
        "it is listed as {point}, whose manifest this copy cannot replace: release and delete \
         that point, and import it again after its removal"
    )]
    ManifestLost {
        /// Its id in the fabric.
        point: PointId,
    },
    /// The coordinators did not accept the commit.
    #[error("{reason}")]
    NotCommitted {
        /// Their message.
        reason: String,
    },
}

impl ImportError {
    /// Whether the source certainly lacks a record.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        matches!(self, Self::Source(error) if error.is_lost())
    }

    /// Whether another attempt may succeed.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Storage(_)
                | Self::Barrier(_)
                | Self::Unconfirmed(_)
                | Self::Incomplete { .. }
                | Self::NotCommitted { .. }
        )
    }

    /// What the operator can do, unless the message or its error code says so.
    #[must_use]
    pub fn remedy(&self) -> Option<&'static str> {
        match self {
            Self::Corrupt { .. } | Self::Page(_) => Some(
                "Import from another copy, or repair this one with `outrider point copy --check`.",
            ),
            Self::OtherPoint { .. } => Some("Copy the point again."),
            _ if self.is_transient() => {
                Some("See `outrider status`. Repeat the command to continue.")
            }
            _ => None,
        }
    }
}
