//! Errors of the lab itself, and refused control commands.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use outrider_disk::DiskError;

/// An error of the lab.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// The address is in use or does not belong to this machine.
    #[error("the lab cannot listen on {addr}: {source}; choose another address or port 0")]
    Listen {
        /// The requested address.
        addr: SocketAddr,
        /// The error of the system.
        source: io::Error,
    },
    /// The configuration is invalid.
    #[error("the lab's configuration is wrong: {0}")]
    Config(String),
    /// An operation on a file or folder failed.
    #[error("cannot {what} {}: {source}", path.display())]
    Io {
        /// The operation.
        what: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// An operation on a virtual disk failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The named object does not exist.
    #[error("the lab has no {kind} {name:?}")]
    Unknown {
        /// Kind of object.
        kind: &'static str,
        /// Its name.
        name: String,
    },
    /// The cluster refuses, with the code that a WMI caller would get.
    #[error("{object} refused: {reason} ({code})")]
    Refused {
        /// The VM, host or other object.
        object: String,
        /// The reason.
        reason: String,
        /// Return code.
        code: u32,
    },
    /// A condition was not met before the deadline.
    #[error("waited {waited_ms} ms in vain for {what}; now: {now}")]
    Deadline {
        /// Condition.
        what: String,
        /// Waiting time in milliseconds.
        waited_ms: u64,
        /// The current state instead.
        now: String,
    },
    /// The lab is stopping.
    #[error("the lab is shutting down")]
    Ending,
}

impl LabError {
    pub(crate) fn io(
        what: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { what, path, source }
    }

    pub(crate) fn unknown(kind: &'static str, name: impl std::fmt::Display) -> Self {
        Self::Unknown { kind, name: name.to_string() }
    }

    pub(crate) fn refused(
        object: impl std::fmt::Display,
        code: u32,
        reason: impl Into<String>,
    ) -> Self {
        Self::Refused { object: object.to_string(), reason: reason.into(), code }
    }
}
