//! Why volumes get no shadow copies.

use std::io;
use std::path::PathBuf;

use outrider_disk::DiskError;
use outrider_hypervisor::{BackendError, RetryHint};
use winapi::shared::winerror::{E_ACCESSDENIED, HRESULT};
use winapi::um::vsserror::{
    VSS_E_INSUFFICIENT_STORAGE, VSS_E_SNAPSHOT_SET_IN_PROGRESS,
    VSS_E_WRITERERROR_INCONSISTENTSNAPSHOT,
};

use crate::vss_components::SelectionError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum MachineError {
    #[error("cannot list the volumes: {0}; check them with `mountvol`")]
    List(io::Error),
    #[error("no NTFS or ReFS volume is mounted; for streams alone, set `[machine] volumes = []`")]
    NoVolumes,
    #[error("cannot back up {}, which `[machine] volumes` lists: {why}", volume.display())]
    Unsuitable { volume: PathBuf, why: &'static str },
    #[error("VSS cannot {doing}: error {code:#010X}; {}", remedy(*code))]
    Vss { doing: String, code: HRESULT },
    #[error(
        "VSS writer {name:?} has failed with error {code:#010X}; {}, or back up without writers: `[machine] vss_writers = false`",
        remedy(*code)
    )]
    Writer { name: String, code: HRESULT },
    #[error("VSS writer {name:?} cannot take part: {why}")]
    Selection { name: String, why: SelectionError },
    #[error(
        "no VSS writer answers; restart the service \"COM+ Event System\", and check `vssadmin list writers`"
    )]
    NoWriters,
    #[error("cannot open the shadow copy of volume {}: {source}; run the agent as LocalSystem", volume.display())]
    Open { volume: PathBuf, source: io::Error },
    #[error("cannot test volume {}: {why}", volume.display())]
    Qualification { volume: PathBuf, why: String },
    #[error(transparent)]
    Read(#[from] DiskError),
}

fn remedy(code: HRESULT) -> &'static str {
    match code {
        E_ACCESSDENIED => "run as LocalSystem or in an elevated prompt",
        VSS_E_INSUFFICIENT_STORAGE => "free space, or run `vssadmin resize shadowstorage`",
        VSS_E_SNAPSHOT_SET_IN_PROGRESS => "wait for the other backup of this machine",
        VSS_E_WRITERERROR_INCONSISTENTSNAPSHOT => {
            "add all volumes of its application to `[machine] volumes`"
        }
        _ => "see `vssadmin list writers` and the Application event log",
    }
}

impl BackendError for MachineError {
    /// Writers can also make a call of VSS fail, so any of these may pass without them.
    fn is_guest_failure(&self) -> bool {
        match self {
            Self::Vss { code, .. } => *code != VSS_E_SNAPSHOT_SET_IN_PROGRESS,
            Self::Writer { .. } | Self::Selection { .. } | Self::NoWriters => true,
            _ => false,
        }
    }

    fn retry(&self) -> RetryHint {
        match self {
            Self::Vss { code, .. } | Self::Writer { code, .. } => match *code {
                E_ACCESSDENIED
                | VSS_E_INSUFFICIENT_STORAGE
                | VSS_E_WRITERERROR_INCONSISTENTSNAPSHOT => RetryHint::Never,
                _ => RetryHint::Later,
            },
            _ => RetryHint::Never,
        }
    }
}
