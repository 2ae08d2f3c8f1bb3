//! Why a coordinator stops.

use std::path::{Path, PathBuf};

use outrider_process::config::ByteSize;
use outrider_process::identity::IdentityError;
use outrider_process::identity::enrolment::EnrolmentError;
use outrider_process::io::fs::{self, FsError};
use outrider_process::net::ports::BindError;
use outrider_process::secret::kek::KekError;
use outrider_raft::space::{DiskReserve, SpaceError};
use outrider_raft::{RaftStoreError, StartError};
use outrider_storage_client::TransportError;

use crate::config::ConfigConflict;
use crate::frontend::FrontendError;
use crate::identity::keys::KeysError;
use crate::process::data_folder::FolderError;

/// When a write fails with less free space than this, the error blames a full file system.
const MIN_FREE_SPACE: ByteSize = ByteSize::mib(4);

/// Why a coordinator could not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum CoordinatorError {
    /// The settings contradict each other.
    #[error("the configuration contradicts itself")]
    Config(#[from] ConfigConflict),
    /// The certificate or the keys cannot be used.
    #[error("this coordinator has no usable identity")]
    Identity(#[from] IdentityError),
    /// The certificate was issued for another member.
    #[error(
        "the certificate in {dir} is for {found}, the configuration for {expected}; issue one for this coordinator, or correct `name` and `fabric`"
    )]
    OtherIdentity {
        /// Identity directory.
        dir: PathBuf,
        /// Fabric, role and name in the certificate.
        found: String,
        /// Fabric, role and name in the configuration.
        expected: String,
    },
    /// The key-encryption key cannot be loaded.
    #[error("the key-encryption key cannot be loaded")]
    Kek(#[from] KekError),
    /// The key-encryption key does not open the fabric's keys.
    #[error("this coordinator must not serve")]
    Keys(#[from] KeysError),
    /// The enrolment CA cannot be used.
    #[error("the enrolment CA beside this coordinator's certificate cannot be used")]
    Enrolment(#[from] EnrolmentError),
    /// The data directory cannot be used.
    #[error("the data directory cannot be used")]
    Fs(#[from] FsError),
    /// The data directory has too little free space.
    #[error("there is too little space in the data directory")]
    Space(#[from] SpaceError),
    /// The data directory belongs to another member.
    #[error("this coordinator must not use its data directory")]
    Folder(#[from] FolderError),
    /// The database cannot be opened or written.
    #[error("the database cannot be used")]
    Store(#[from] RaftStoreError),
    /// Raft could not be started.
    #[error("Raft did not start")]
    Raft(#[from] StartError),
    /// Raft stopped while it ran: a write failed, or it panicked.
    #[error(
        "this coordinator stops because it cannot go on writing to {dir}, where {free} are free: {}, and start it again",
        remedy(*.free)
    )]
    CannotWrite {
        /// Data directory.
        dir: PathBuf,
        /// Free space on its file system.
        free: ByteSize,
        /// The error that Raft reported.
        source: Box<openraft::error::Fatal<u64>>,
    },
    /// The sockets for connections to storage nodes cannot be opened.
    #[error("this coordinator cannot open connections to storage nodes")]
    Transport(#[from] TransportError),
    /// The console's port or certificate cannot be used.
    #[error("the console cannot be served")]
    Console(#[from] FrontendError),
    /// A port cannot be used.
    #[error("a port cannot be used")]
    Bind(#[from] BindError),
    /// TLS or the gRPC server failed.
    #[error("the gRPC server failed")]
    Server(#[source] tonic::transport::Error),
    /// A task panicked.
    #[error("a part of this coordinator stopped by itself; see the log above and report it")]
    Stopped,
}

/// Releases the disk reserve, so that the last writes find space.
pub(super) fn cannot_write(
    space: &DiskReserve,
    dir: &Path,
    fatal: openraft::error::Fatal<u64>,
) -> CoordinatorError {
    let free = ByteSize(fs::free_space(dir).unwrap_or_default());
    space.give_up();
    CoordinatorError::CannotWrite { dir: dir.to_owned(), free, source: Box::new(fatal) }
}

fn remedy(free: ByteSize) -> &'static str {
    if free < MIN_FREE_SPACE {
        "its file system is full; free some space"
    } else {
        "see the cause below, check the disk and limits of file sizes"
    }
}
