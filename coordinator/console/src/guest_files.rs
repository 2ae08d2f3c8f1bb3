//! Access to the files of guests in recovery points, for the console. The program provides it,
//! because this crate does not read disks.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use outrider_api::{FileResults, FileVersion};
use outrider_coordinator::frontend::{ComparedFiles, RelayReads};
use outrider_process::identity::Identity;
use outrider_proto::rpc;

/// Reads the files of guests from storage.
pub trait GuestFiles: Send + Sync + 'static {
    /// Lists volumes or a directory, or searches.
    fn select(
        &self,
        access: PointAccess,
        place: GuestPlace,
        selection: FileSelection,
    ) -> BoxFuture<'static, Result<FileResults, GuestFilesError>>;

    /// The version of the file at a place; `None` if the point has no such file.
    fn identify(
        &self,
        access: PointAccess,
        place: GuestPlace,
    ) -> BoxFuture<'static, Result<Option<FileVersion>, GuestFilesError>>;

    /// What has become of the first point's files in the second.
    fn compare(&self, points: [PointAccess; 2]) -> BoxFuture<'static, ComparedFiles>;

    /// Answers a guest's reads of the disks, until they end or pause.
    fn relay(&self, access: PointAccess, reads: RelayReads) -> BoxFuture<'static, ()>;

    /// Writes a file, a folder as a zip archive, or without a path a stream. If this fails after
    /// [`Download::begin`], what was written is incomplete.
    fn send(
        &self,
        access: PointAccess,
        place: GuestPlace,
        out: Box<dyn Download>,
    ) -> BoxFuture<'static, Result<(), GuestFilesError>>;
}

/// Permission to read one recovery point.
#[derive(Clone)]
pub struct PointAccess {
    /// The point with its keys, ticket and layout.
    pub reply: Arc<rpc::ReadAccessReply>,
    /// The identity for which the ticket was issued.
    pub identity: Arc<Identity>,
}

/// A place in the guest. Omitted fields leave open which disk or volume is meant.
#[derive(Debug, Clone, Default)]
pub struct GuestPlace {
    /// Number of the disk, starting at 1.
    pub disk: Option<usize>,
    /// Name of the volume.
    pub volume: Option<String>,
    /// Names the volume instead of `disk` and `volume`, and the same one in each point.
    pub volume_key: Option<String>,
    /// Path of a file or directory. `None`: the volumes.
    pub path: Option<String>,
}

/// What to list.
#[derive(Debug, Clone)]
pub enum FileSelection {
    /// The volumes, or the entries of a directory.
    List {
        /// Maximum number of entries.
        limit: usize,
        /// Where the previous answer has ended. Empty: at the beginning.
        after: String,
    },
    /// Files and directories by name, below the place.
    Search {
        /// Part of the name, or the whole name with `*` and `?`.
        name: String,
        /// Maximum number of results.
        limit: usize,
        /// The search ends after this time with what it has found.
        timeout: Duration,
        /// Where the previous answer has ended. Empty: at the beginning.
        after: String,
    },
}

/// Receives a download.
pub trait Download: Write + Send {
    /// Announces the name of the file, and its length if it is known. Called once, before the first
    /// byte.
    ///
    /// # Errors
    /// The receiver is gone.
    fn begin(&mut self, name: &str, size: Option<u64>) -> io::Result<()>;
}

/// Why files cannot be read, as a sentence for the user.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct GuestFilesError(pub String);
