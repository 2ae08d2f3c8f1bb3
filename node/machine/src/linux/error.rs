//! Why volumes cannot be frozen or released.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use outrider_disk::DiskError;
use outrider_hypervisor::{BackendError, RetryHint};

#[derive(Debug, thiserror::Error)]
pub(crate) enum MachineError {
    #[error("cannot open volume {}: {source}; attach it, or correct `[machine] volumes` in the agent's configuration", volume.display())]
    Open { volume: PathBuf, source: io::Error },
    /// `why` ends with the remedy.
    #[error("cannot back up volume {}: {why}", volume.display())]
    Unsuitable { volume: PathBuf, why: String },
    /// Like [`Self::Unsuitable`], but no lasting property of the volume.
    #[error("cannot back up volume {} now: {why}", volume.display())]
    Unready { volume: PathBuf, why: String },
    #[error("`{command}` failed: {output}; `outrider node doctor` checks the machine")]
    Command { command: String, output: String },
    #[error(
        "volume {} was thawed before its snapshot was complete; raise `[machine] freeze_timeout`, which is {timeout:?}, or move it to LVM",
        volume.display()
    )]
    Thawed { volume: PathBuf, timeout: Duration },
    #[error("volume {} cannot be frozen, and changed while it was copied; back up when nothing writes to it", volume.display())]
    Changed { volume: PathBuf },
    #[error("cannot copy volume {} to {}: {source}; free space there, or change `scratch_dir`", volume.display(), folder.display())]
    Copy { volume: PathBuf, folder: PathBuf, source: io::Error },
    #[error("no block device is mounted; list the devices in `[machine] volumes`")]
    NoVolumes,
    #[error(transparent)]
    Read(#[from] DiskError),
}

impl BackendError for MachineError {
    fn retry(&self) -> RetryHint {
        match self {
            Self::Command { .. } | Self::Changed { .. } => RetryHint::Later,
            _ => RetryHint::Never,
        }
    }
}
