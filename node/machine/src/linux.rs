//! The volumes of a Linux machine. Blocks.
//!
//! | file | job |
//! | --- | --- |
//! | `inventory` | the devices, what is built on them, and where they are mounted |
//! | `disks`, `content` | the tree of devices, and what each holds |
//! | `volume` | finds each configured volume, and chooses how it is frozen |
//! | `coverage` | which data is in no backup; pure |
//! | `snapshot` | freezes all volumes at one instant |
//! | `live` | reads volumes without snapshots while they are in use |
//! | `trace`, `free_space` | what is written to them meanwhile, and what need not be read |
//! | `settle`, `long_operation` | whether a freeze would be short |
//! | `freeze` | blocks writes for a limited time, also if the agent dies |
//! | `layout`, `span`, `raid` | where the volumes lie on their disks |
//! | `ciphertext` | reads an encrypted volume as its disks hold it |
//! | `lvm` | LVM's snapshots |
//! | `device` | reads a frozen volume, and notices when it is no longer frozen |
//! | `doctor` | tries all that on this machine |

mod ciphertext;
mod command;
mod content;
mod coverage;
mod device;
mod disks;
mod doctor;
mod error;
mod free_space;
mod freeze;
mod inventory;
mod layout;
mod live;
mod long_operation;
mod lvm;
mod raid;
mod settle;
mod snapshot;
mod span;
mod trace;
mod volume;

use outrider_hypervisor::facts::{DiskFileFormat, VmFacts};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{HypervisorError, VmDisk};
use outrider_proto::ids::DiskId;
use outrider_proto::rpc::Consistency;

pub use self::device::lock_for_writing;
pub use self::disks::describe_device;
pub use self::doctor::examine;
use self::error::MachineError;
use self::freeze::FreezeStack;
use self::inventory::DeviceInventory;
pub(crate) use self::inventory::is_mounted;
pub(crate) use self::live::LiveCapture;
use self::volume::{Method, Volume};
use crate::frozen::{FrozenMachine, OmittedVolume, Settings};
use crate::layout::SavedLayout;

const SEPARATE_INSTANTS: &str = "the snapshots of the machine's thin, mirrored, cached or system \
    volumes show different instants: set `[machine] snapshot_percent = 0`, or keep the data of \
    each application on one of them";

/// For a machine that needs no [`LiveCapture`].
pub(crate) fn freeze(
    settings: &Settings,
    lease: &Lease,
    _quiesce: bool,
) -> Result<FrozenMachine, HypervisorError> {
    let inventory = DeviceInventory::scan()?;
    let volumes = inventory.select(settings).into_volumes()?;
    if let Some(volume) = volumes.iter().find(|it| it.is_live()) {
        return Err(MachineError::Changed { volume: volume.name.clone() }.into());
    }
    let machine = without_volumes(settings, &inventory, &volumes);
    settle::settle(&Vec::from_iter(&volumes), settings.config.freeze_timeout)?;
    lease.may_mutate()?;
    Ok(FrozenMachine { volumes: settings.snapshot(&volumes, FreezeStack::default())?, ..machine })
}

/// Comes before the snapshots, which must not be in LVM's saved metadata.
fn without_volumes(
    settings: &Settings,
    inventory: &DeviceInventory,
    volumes: &[Volume],
) -> FrozenMachine {
    let save = |(machine, disks)| SavedLayout::save(machine, disks, &settings.scratch);
    FrozenMachine {
        volumes: Vec::new(),
        devices: inventory.coverage(&inventory.scope(settings, volumes)).disks,
        layout: layout::survey(inventory, volumes).and_then(|found| found.map(save).transpose()),
    }
}

pub(crate) fn snapshots(settings: &Settings) -> Result<Vec<String>, MachineError> {
    lvm::snapshots(&settings.tag())
}

pub(crate) fn remove_snapshots(settings: &Settings) -> Result<(), MachineError> {
    lvm::remove_snapshots(&settings.tag())
}

pub(crate) fn describe(settings: &Settings) -> Result<(Vec<VmDisk>, VmFacts), MachineError> {
    let selection = DeviceInventory::scan()?.select(settings);
    let volumes = selection.volumes;
    let disk = |volume: &Volume| VmDisk {
        disk_id: Some(DiskId(settings.disk_id(&volume.identity))),
        size: volume.size,
        slot: volume.name.display().to_string(),
        path: volume.device.display().to_string(),
        format: DiskFileFormat::Device,
        uncapturable: None,
    };
    let is_unflushed =
        |it: &Volume| it.mount.is_none() && matches!(it.method, Method::Snapshot { .. });
    let instants = volumes.iter().filter(|it| it.is_never_blocked()).count()
        + usize::from(volumes.iter().any(Volume::blocks_lvm));
    let facts = VmFacts {
        consistency: Some(match volumes.iter().any(is_unflushed) {
            true => (
                Consistency::Crash,
                "a logical volume is not mounted, so whatever uses it was not flushed",
            ),
            false => (Consistency::FileSystem, "each volume was frozen or not in use"),
        }),
        caveat: (instants > 1).then_some(SEPARATE_INSTANTS),
        ..VmFacts::default()
    };
    let omitted = selection.omitted.into_iter().map(OmittedVolume::into_disk);
    Ok((volumes.iter().map(disk).chain(omitted).collect(), facts))
}
