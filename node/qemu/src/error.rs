//! Errors of QEMU, its guest agent and its processes. Their messages include the remedy.

use std::path::PathBuf;
use std::time::Duration;

use outrider_hypervisor::{BackendError, RetryHint};
use outrider_proto::ids::VmGuid;

use crate::monitor::qmp::{QmpError, Version};

/// An error of the QEMU backend.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QemuError {
    /// An error of the monitor.
    #[error(transparent)]
    Qmp(#[from] QmpError),
    /// The VM's QEMU is too old.
    #[error(
        "VM {vm:?} runs in QEMU {found}; backups need {needed} or later, whose copy-before-write gives up the backup and not the \
         guest when space runs out. Update QEMU, then restart the VM or move it to an updated host"
    )]
    TooOld {
        /// Name of the VM.
        vm: String,
        /// Version of the VM's QEMU.
        found: Version,
        /// Oldest supported version.
        needed: Version,
    },
    /// The VM has no identity that a backup could use.
    #[error("VM {vm:?} has no UUID and cannot be followed; start it with -uuid")]
    NoUuid {
        /// Name of the VM's socket.
        vm: String,
    },
    /// An operation is in progress that a checkpoint would disturb.
    #[error("VM {vm:?} cannot have a checkpoint now: {what}; the run is repeated")]
    Busy {
        /// Name of the VM.
        vm: String,
        /// The operation.
        what: String,
    },
    /// Another program uses QEMU's NBD server.
    #[error(
        "the QEMU of VM {vm:?} serves NBD for another program (a backup of another product, or a storage migration): wait until \
         that has ended, or stop it with nbd-server-stop"
    )]
    NbdServerInUse {
        /// Name of the VM.
        vm: String,
    },
    /// The guest could not be quiesced.
    #[error("the guest agent of VM {vm:?} {reason}")]
    Guest {
        /// Name of the VM.
        vm: String,
        /// What happened, and the remedy.
        reason: String,
    },
    /// The VM has no disk that can be captured.
    #[error("VM {vm:?} has no disk that can be captured: {reason}")]
    NoDisk {
        /// Name of the VM.
        vm: String,
        /// Why the first disk cannot be captured.
        reason: String,
    },
    /// The scratch folder cannot be used.
    #[error("the scratch folder {} cannot be used: {reason}; see [qemu] scratch", path.display())]
    Scratch {
        /// Path of the folder.
        path: PathBuf,
        /// The error of the operating system.
        reason: String,
    },
    /// A file of Outrider cannot be read or written.
    #[error("cannot {doing} {}: {reason}", path.display())]
    File {
        /// The failed action, as a verb.
        doing: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// The error of the operating system.
        reason: String,
    },
    /// A VM definition cannot be used.
    #[error("the VM definition {} cannot be used: {reason}", path.display())]
    Definition {
        /// Path of the file.
        path: PathBuf,
        /// The reason, for the operator.
        reason: String,
    },
    /// The VM is not replaced, because it could not be recovered after a failure.
    #[error(
        "VM {vm:?} is not replaced, since it could not be brought back if the restored one fails: {reason}. Restore under another \
         name, or remove the VM through the program that started it and restore then"
    )]
    NotReplaced {
        /// Name of the VM.
        vm: String,
        /// The reason, for the operator.
        reason: String,
    },
    /// The name is already used in the sockets folder.
    #[error(
        "{} exists: a VM of this name is defined on this host; restore under another name, or remove that file",
        path.display()
    )]
    NameTaken {
        /// Path of the file.
        path: PathBuf,
    },
    /// The VM did not start.
    #[error("VM {vm:?} did not start: {reason}. Its output is in {}", log.display())]
    NotStarted {
        /// Name of the VM.
        vm: String,
        /// The reason, for the operator.
        reason: String,
        /// Log file.
        log: PathBuf,
    },
    /// The VM started, but ended before it answered any query.
    #[error("VM {vm:?} ended right after its start: {said}. Its output is in {}", log.display())]
    ExitedEarly {
        /// Name of the VM.
        vm: String,
        /// The last line of QEMU's output.
        said: String,
        /// Log file.
        log: PathBuf,
    },
    /// The VM is defined but not running.
    #[error("VM {vm} is defined on this host and does not run; start it first")]
    NotRunning {
        /// Id of the VM.
        vm: VmGuid,
    },
    /// A disk that runs from its recovery point could not be completed.
    #[error("disk {disk} could not be copied from the recovery point: {reason}")]
    HydrationFailed {
        /// Slot of the disk.
        disk: String,
        /// The reason, for the operator.
        reason: String,
    },
    /// An operation exceeded its timeout.
    #[error("{doing} took longer than {waited:?}; check the VM on its host")]
    Timeout {
        /// The operation.
        doing: String,
        /// The timeout.
        waited: Duration,
    },
}

impl BackendError for QemuError {
    fn retry(&self) -> RetryHint {
        match self {
            Self::Busy { .. } | Self::NbdServerInUse { .. } => RetryHint::Later,
            Self::Timeout { .. } => RetryHint::Inspect,
            Self::Qmp(e) if !e.is_refusal() => RetryHint::Inspect,
            _ => RetryHint::Never,
        }
    }

    fn is_absent(&self) -> bool {
        match self {
            Self::NotRunning { .. } => true,
            Self::Qmp(e) => e.is_gone(),
            _ => false,
        }
    }

    fn is_guest_failure(&self) -> bool {
        matches!(self, Self::Guest { .. })
    }
}
