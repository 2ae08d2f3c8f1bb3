//! The volumes of a Linux machine. Blocks.
//!
//! | file | job |
//! | --- | --- |
//! | `volume` | finds each configured volume, and chooses how it is frozen |
//! | `snapshot` | freezes all volumes at one instant |
//! | `freeze` | blocks writes for a limited time, also if the agent dies |
//! | `disks` | which whole disks the volumes cover |
//! | `layout` | where they lie on these disks |
//! | `lvm` | LVM's snapshots |
//! | `device` | reads a frozen volume, and notices when it is no longer frozen |

mod command;
mod device;
mod disks;
mod error;
mod freeze;
mod layout;
mod lvm;
mod snapshot;
mod volume;

use std::path::PathBuf;

use outrider_disk::block_file::ByteSource;
use outrider_hypervisor::facts::{DiskFileFormat, VmFacts};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{HypervisorError, VmDisk};
use outrider_proto::ids::DiskId;
use outrider_proto::rpc::Consistency;

use self::device::Device;
pub use self::device::lock_for_writing;
use self::error::MachineError;
pub use self::volume::examine;
pub(crate) use self::volume::is_mounted;
use self::volume::{Method, Storage, Volume, is_omitted};
use crate::frozen::{FrozenMachine, Settings};
use crate::layout::SavedLayout;

const SEPARATE_INSTANTS: &str = "the machine has several thin or system volumes, whose snapshots are taken one after the other: \
    keep the data of each application on one of them, or stop the application with a pre-backup hook";

pub(crate) fn freeze(
    settings: &Settings,
    lease: &Lease,
    _quiesce: bool,
) -> Result<FrozenMachine, HypervisorError> {
    let storage = Storage::scan()?;
    let (_, mut volumes) = storage.volumes(&settings.config, &settings.scratch);
    if volumes.iter().any(Result::is_ok) {
        volumes.retain(|volume| !is_omitted(&settings.config, volume));
    }
    let volumes = volumes.into_iter().collect::<Result<Vec<_>, _>>()?;
    if volumes.is_empty() {
        return Err(MachineError::NoVolumes.into());
    }
    let devices = storage.block_devices(&volumes);
    // Before the snapshots, which must not be in LVM's saved metadata.
    let layout = layout::survey(&volumes).and_then(|found| {
        found
            .map(|(machine, disks)| SavedLayout::save(machine, disks, &settings.scratch))
            .transpose()
    });
    lease.may_mutate()?;
    Ok(FrozenMachine { volumes: settings.freeze(&volumes)?, devices, layout })
}

pub(crate) fn snapshots(settings: &Settings) -> Result<Vec<String>, MachineError> {
    lvm::snapshots(&settings.tag())
}

pub(crate) fn remove_snapshots(settings: &Settings) -> Result<(), MachineError> {
    lvm::remove_snapshots(&settings.tag())
}

/// A volume that cannot be backed up is listed, too. It is omitted, or makes the checkpoint fail.
pub(crate) fn describe(settings: &Settings) -> Result<(Vec<VmDisk>, VmFacts), MachineError> {
    let (names, volumes) = Storage::scan()?.volumes(&settings.config, &settings.scratch);
    let disk = |(name, volume): (&PathBuf, &Result<Volume, MachineError>)| {
        let device = volume.as_ref().map_or(name, |volume| &volume.device);
        VmDisk {
            disk_id: Some(DiskId(settings.disk_id(name))),
            size: volume
                .as_ref()
                .ok()
                .and_then(|_| Device::open(device).ok()?.size().ok())
                .unwrap_or(0),
            slot: name.display().to_string(),
            path: device.display().to_string(),
            format: DiskFileFormat::Device,
            uncapturable: is_omitted(&settings.config, volume)
                .then_some("it cannot be frozen; `outrider node doctor` on the machine shows why"),
        }
    };
    let is_unflushed =
        |it: &Volume| it.mount.is_none() && matches!(it.method, Method::Snapshot { .. });
    let facts = VmFacts {
        consistency: Some(match volumes.iter().flatten().any(is_unflushed) {
            true => (
                Consistency::Crash,
                "a logical volume is not mounted, so whatever uses it was not flushed",
            ),
            false => (Consistency::FileSystem, "each volume was frozen or not in use"),
        }),
        caveat: volumes
            .iter()
            .flatten()
            .filter(|it| it.is_never_blocked())
            .nth(1)
            .map(|_| SEPARATE_INSTANTS),
        ..VmFacts::default()
    };
    Ok((names.iter().zip(&volumes).map(disk).collect(), facts))
}
