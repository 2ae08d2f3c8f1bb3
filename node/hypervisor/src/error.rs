//! Errors of a hypervisor, and whether a retry makes sense.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use outrider_proto::ids::VmGuid;

use crate::lease::LeaseLost;

/// Whether the same request may succeed later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryHint {
    /// Busy: wait and retry.
    Later,
    /// The outcome is unknown: inspect the current state first.
    Inspect,
    /// A retry does not help: the operator has to act, or the job has to try another way.
    Never,
}

/// The error type of one backend. Its message includes the remedy.
pub trait BackendError: std::error::Error + Send + Sync + 'static {
    /// Whether and how to retry.
    fn retry(&self) -> RetryHint;

    /// Whether the VM is not on this host, or its process ended during the call.
    fn is_absent(&self) -> bool {
        false
    }

    /// Whether the guest (not the host) failed to quiesce.
    fn is_guest_failure(&self) -> bool {
        false
    }
}

impl<E: BackendError> From<E> for HypervisorError {
    fn from(error: E) -> Self {
        Self::Backend(Arc::new(error))
    }
}

/// A refusal or failure of the hypervisor.
#[derive(Debug, Clone, thiserror::Error)]
pub enum HypervisorError {
    /// A method refused, or its job failed.
    #[error("the hypervisor refused to {doing}: {reason} (code {code}); {remedy}")]
    Refused {
        /// The requested action.
        doing: String,
        /// Return value or error code.
        code: u32,
        /// The hypervisor's own message, or the meaning of the code.
        reason: String,
        /// What the operator can do.
        remedy: &'static str,
        /// Whether and how to retry.
        retry: RetryHint,
        /// Whether the guest (not the host) failed to quiesce.
        guest_failure: bool,
    },
    /// The hypervisor lacks a feature.
    #[error("this host's hypervisor cannot {doing}; {remedy}")]
    Unsupported {
        /// The requested action.
        doing: String,
        /// What the operator can do.
        remedy: &'static str,
    },
    /// A job disappeared before its end was seen.
    #[error("the hypervisor lost track of its own job to {doing}; its outcome is unknown")]
    OutcomeUnknown {
        /// The requested action.
        doing: String,
    },
    /// A job exceeded its timeout.
    #[error(
        "timed out after {waited:?} waiting for the hypervisor to {doing}; check the VM on its host"
    )]
    Timeout {
        /// The requested action.
        doing: String,
        /// The timeout.
        waited: Duration,
    },
    /// The VM is not on this host.
    #[error("VM {vm} is not on this host (any more)")]
    NoSuchVm {
        /// Id of the VM.
        vm: VmGuid,
    },
    /// A file cannot be copied into a guest.
    #[error("cannot copy the file into VM {vm}: {why}")]
    GuestCopy {
        /// Id of the VM.
        vm: VmGuid,
        /// The reason, and what to do.
        why: &'static str,
    },
    /// The path of one file cannot be passed to the hypervisor; other files may succeed.
    #[error(
        "the hypervisor would expand a part of its path as an environment variable; restore it to your own machine"
    )]
    GuestPath,
    /// Another recovery checkpoint was made first; a VM can have only one at a time.
    #[error("VM {vm} got another recovery checkpoint, {name:?}, before Outrider's could be made")]
    ForeignCheckpoint {
        /// Id of the VM.
        vm: VmGuid,
        /// Name of the other checkpoint.
        name: String,
    },
    /// The checkpoint was made but could not be named.
    #[error("checkpoint {checkpoint} was made and could not be named: {source}")]
    RenameFailed {
        /// Its handle.
        checkpoint: String,
        /// The underlying error.
        source: Box<HypervisorError>,
    },
    /// The checkpoint does not exist.
    #[error("the checkpoint {checkpoint} is gone")]
    CheckpointGone {
        /// Its name or handle.
        checkpoint: String,
    },
    /// Change tracking of a disk cannot be used.
    #[error("change tracking of {} cannot be used: {reason}", disk.display())]
    TrackingLost {
        /// Path of the disk.
        disk: PathBuf,
        /// The reason, for the operator.
        reason: String,
    },
    /// A dirty bitmap that is no longer needed cannot be removed. It does no harm to later backups.
    #[error("the unused dirty bitmap {bitmap} stays in {}: {reason}; each backup of the VM tries to remove it", image.display())]
    BitmapKept {
        /// Its name.
        bitmap: String,
        /// The image that has it.
        image: PathBuf,
        /// The reason, for the operator.
        reason: String,
        /// Whether the image must not be written to, so that there is nothing to repair.
        is_protected: bool,
    },
    /// The provider's answer lacks required data.
    #[error("could not {doing}: unexpected response from the hypervisor: {detail}")]
    UnexpectedResponse {
        /// The requested action.
        doing: String,
        /// What is missing.
        detail: String,
    },
    /// It is unknown whether a file of a VM exists.
    #[error("cannot determine whether {} exists: {reason}; check that its volume is online", path.display())]
    FileInaccessible {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        reason: String,
    },
    /// The disks of a VM that runs from its recovery point cannot be served, copied or attached.
    #[error("cannot export the disks of the recovery point: {reason}")]
    Export {
        /// The reason, and what to do.
        reason: String,
    },
    /// A VM was removed while its disks were exported. They are complete, with its writes.
    #[error("VM {vm} was removed while it ran from its recovery point")]
    RemovedWhileExported {
        /// Id of the VM.
        vm: VmGuid,
    },
    /// A VM runs on an image that was detached from its recovery point before it had all data.
    #[error("{} was detached from the recovery point before it was complete, and the VM has run on it since", image.display())]
    IncompleteDisk {
        /// Path of the image.
        image: PathBuf,
    },
    /// An error that is specific to one hypervisor.
    #[error(transparent)]
    Backend(Arc<dyn BackendError>),
    /// The call was not made, because the lease does not allow it.
    #[error(transparent)]
    Lease(#[from] LeaseLost),
}

impl HypervisorError {
    /// The backend's own error, if this is one of type `E`.
    #[must_use]
    pub fn backend<E: BackendError>(&self) -> Option<&E> {
        let Self::Backend(error) = self else { return None };
        (&**error as &dyn std::error::Error).downcast_ref()
    }

    /// Whether and how to retry.
    #[must_use]
    pub fn retry(&self) -> RetryHint {
        match self {
            Self::OutcomeUnknown { .. } => RetryHint::Inspect,
            Self::Backend(e) => e.retry(),
            Self::ForeignCheckpoint { .. }
            | Self::FileInaccessible { .. }
            | Self::Export { .. } => RetryHint::Later,
            Self::RenameFailed { source, .. } => source.retry(),
            Self::Refused { retry, .. } => *retry,
            _ => RetryHint::Never,
        }
    }

    /// Whether a requested checkpoint was certainly not made: the request was refused, or another
    /// checkpoint came first. False when the outcome is unknown, and when the call failed after the
    /// checkpoint existed.
    #[must_use]
    pub fn created_nothing(&self) -> bool {
        match self {
            Self::ForeignCheckpoint { .. } => true,
            Self::Refused { .. } => self.retry() != RetryHint::Inspect,
            _ => false,
        }
    }

    /// Whether the VM is not on this host, or its process ended during the call.
    #[must_use]
    pub fn is_absent(&self) -> bool {
        match self {
            Self::NoSuchVm { .. } => true,
            Self::Backend(e) => e.is_absent(),
            _ => false,
        }
    }

    /// Whether the guest (not the host) failed to quiesce: another way of taking the checkpoint may
    /// work.
    #[must_use]
    pub fn is_guest_failure(&self) -> bool {
        match self {
            Self::Refused { guest_failure, .. } => *guest_failure,
            Self::Backend(e) => e.is_guest_failure(),
            _ => false,
        }
    }
}
