//! Errors of the libvirt backend. Their messages include the remedy.

use std::path::{Path, PathBuf};

use outrider_hypervisor::{BackendError, RetryHint};
use outrider_proto::ids::VmGuid;

use crate::client::{NO_DOMAIN, OPERATION_INVALID};
use crate::rpc::RpcError;

/// `VIR_ERR_OPERATION_TIMEOUT`: another job holds the domain.
const OPERATION_TIMEOUT: u32 = 68;

#[derive(Debug, thiserror::Error)]
pub(crate) enum LibvirtError {
    #[error("cannot {action} of libvirt: {cause}")]
    Host { action: &'static str, cause: RpcError },
    #[error("libvirt cannot {action} VM {vm}: {cause}")]
    Domain { action: &'static str, vm: VmGuid, cause: RpcError },
    #[error("the QEMU of VM {vm} refused {command}: {reason}")]
    Monitor { vm: VmGuid, command: &'static str, reason: String },
    #[error("VM {vm} was migrated to another host")]
    MigratedAway { vm: VmGuid },
    #[error(
        "VM {vm} is still starting or migrating after {minutes} minutes; check it with `virsh \
         domstate --reason {vm}` and in libvirt's log, and start it if it ends up off"
    )]
    StuckInTransit { vm: VmGuid, minutes: u64 },
    #[error("VM {name:?} cannot be backed up now: {reason}; the run is repeated")]
    Busy { name: String, reason: &'static str },
    #[error("the guest agent of VM {name:?} did not freeze its file systems: {reason}")]
    Freeze { name: String, reason: String },
    #[error("VM {name:?} has no disk that can be backed up: {reason}")]
    NoDisk { name: String, reason: &'static str },
    #[error(
        "VM {name:?} uses I/O threads, and QEMU before 9.0 crashes when a reader of such a disk disconnects; update QEMU, or \
         remove the I/O threads from its disks"
    )]
    IoThreads { name: String },
    #[error(
        "disk {target} of VM {name:?} can be read only while the VM runs: {reason}; start the VM"
    )]
    NeedsRunning { name: String, target: String, reason: &'static str },
    #[error("cannot {action} {}: {cause}", path.display())]
    File { action: &'static str, path: PathBuf, cause: std::io::Error },
    #[error("the domain XML is malformed: {0}")]
    Xml(#[from] roxmltree::Error),
    #[error("the XML does not describe a libvirt domain")]
    NotADomain,
    #[error(
        "the domain XML of the recovery point lacks its disk {slot}; export the point and define the VM by hand"
    )]
    DiskNotInDefinition { slot: String },
    #[error(
        "{name:?} is not a valid name for a libvirt domain; choose one without a slash with --name"
    )]
    InvalidName { name: String },
    #[error(
        "this Hyper-V VM cannot run on libvirt: {reason}; restore it on a Hyper-V host, or export its disks"
    )]
    NotConvertible { reason: &'static str },
    #[error(
        "disk {target} could not be copied from the recovery point: {reason}; check the free space of its volume and libvirt's log"
    )]
    PullFailed { target: String, reason: &'static str },
}

impl LibvirtError {
    pub(crate) fn host(action: &'static str) -> impl FnOnce(RpcError) -> Self {
        move |cause| Self::Host { action, cause }
    }

    pub(crate) fn domain(action: &'static str, vm: VmGuid) -> impl FnOnce(RpcError) -> Self {
        move |cause| Self::Domain { action, vm, cause }
    }

    pub(crate) fn file(
        action: &'static str,
        path: impl AsRef<Path>,
    ) -> impl FnOnce(std::io::Error) -> Self {
        move |cause| Self::File { action, path: path.as_ref().to_owned(), cause }
    }

    /// libvirt's error number, if libvirt refused a call.
    pub(crate) fn code(&self) -> Option<u32> {
        match self {
            Self::Host { cause, .. } | Self::Domain { cause, .. } => cause.code(),
            _ => None,
        }
    }
}

impl BackendError for LibvirtError {
    fn retry(&self) -> RetryHint {
        match self {
            Self::Host { cause, .. } | Self::Domain { cause, .. } => match cause.code() {
                None => RetryHint::Inspect,
                Some(OPERATION_TIMEOUT | OPERATION_INVALID | NO_DOMAIN) => RetryHint::Later,
                Some(_) => RetryHint::Never,
            },
            Self::Busy { .. } | Self::MigratedAway { .. } | Self::Monitor { .. } => {
                RetryHint::Later
            }
            _ => RetryHint::Never,
        }
    }

    fn is_absent(&self) -> bool {
        matches!(self, Self::MigratedAway { .. }) || self.code() == Some(NO_DOMAIN)
    }

    fn is_guest_failure(&self) -> bool {
        matches!(self, Self::Freeze { .. })
    }
}
