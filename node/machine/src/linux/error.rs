//! Why volumes cannot be frozen or released.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_disk::DiskError;
use outrider_hypervisor::lease::LeaseLost;
use outrider_hypervisor::{BackendError, HypervisorError, RetryHint};

use super::settle::BusyReason;
use crate::frozen::is_device_error;

#[derive(Debug, thiserror::Error)]
pub(crate) enum MachineError {
    #[error("cannot open volume {}: {source}; attach it, or correct `[machine] volumes` in the agent's configuration", volume.display())]
    Open { volume: PathBuf, source: io::Error },
    /// `why` ends with the remedy.
    #[error("cannot back up volume {}: {why}", volume.display())]
    Unsuitable { volume: PathBuf, why: &'static str },
    #[error(
        "cannot flush, freeze or read volume {}: {source}; if `dmesg` shows that it has failed, \
         repair it",
        volume.display()
    )]
    Freeze { volume: PathBuf, source: io::Error },
    #[error("cannot back up volume {} now: {}", volume.display(), reason.text())]
    Busy { volume: PathBuf, reason: BusyReason },
    #[error("`{command}` failed: {output}; `outrider node doctor` checks the machine")]
    Command { command: String, output: String },
    #[error(
        "volume {} was thawed before its snapshot was complete; check why its disk or LVM took \
         longer than {timeout:.0?}, raise `[machine] freeze_timeout`, or do without snapshots \
         (`[machine] snapshot_percent = 0`)",
        volume.display()
    )]
    Thawed { volume: PathBuf, timeout: Duration },
    #[error(
        "volume {} was mounted anew, moved, resized or given a new LUKS key during the backup, or \
         has lost the space for its snapshot; back up again",
        volume.display()
    )]
    Changed { volume: PathBuf },
    #[error("the kernel's block trace may have missed a write: {0}; back up again")]
    Trace(io::Error),
    #[error(
        "volume {} has no snapshots, and its writes cannot be traced ({why}): the {mib} MiB to \
         read do not fit into a short freeze; put it on LVM with free extents (on LUKS, also set \
         `[machine] ciphertext = []`), or back up its files as a stream",
        volume.display()
    )]
    Untraced { volume: PathBuf, why: String, mib: u64 },
    #[error("no volume that can be backed up is mounted; list the devices in `[machine] volumes`")]
    NoVolumes,
    #[error(transparent)]
    Read(#[from] DiskError),
    #[error(transparent)]
    Lease(#[from] LeaseLost),
}

impl MachineError {
    /// The volume without which the backup can go on, if the error concerns only that one.
    pub(super) fn culprit(&self) -> Option<(&Path, BusyReason)> {
        match self {
            Self::Busy { volume, reason } => Some((volume, *reason)),
            Self::Untraced { volume, .. } => Some((volume, BusyReason::Untraced)),
            Self::Freeze { volume, .. } => Some((volume, BusyReason::Failed)),
            Self::Read(error @ DiskError::Io { path, .. }) if is_device_error(error) => {
                Some((path, BusyReason::Failed))
            }
            _ => None,
        }
    }

    /// Unlike `into`, lets the job recognize the loss of its lease.
    pub(crate) fn for_job(self) -> HypervisorError {
        match self {
            Self::Lease(lost) => lost.into(),
            other => other.into(),
        }
    }
}

impl BackendError for MachineError {
    fn retry(&self) -> RetryHint {
        match self {
            // Another attempt would read the whole volume again, under the same load.
            Self::Busy {
                reason:
                    BusyReason::FastChange
                    | BusyReason::Overflow
                    | BusyReason::WrittenWhileLocked
                    | BusyReason::WrittenWhileFrozen,
                ..
            } => RetryHint::Never,
            Self::Busy { .. }
            | Self::Command { .. }
            | Self::Freeze { .. }
            | Self::Changed { .. }
            | Self::Trace(_) => RetryHint::Later,
            _ => RetryHint::Never,
        }
    }
}
