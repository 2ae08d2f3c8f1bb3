//! The volumes of a Windows machine. Blocks.
//!
//! | file | job |
//! | --- | --- |
//! | `volume` | finds the volumes, and the disks that they cover |
//! | `vss` | makes their shadow copies |
//! | `device` | reads and queries a disk, a volume or a shadow copy |
//! | `layout` | where the volumes lie on their disks |
//! | `free_space` | what need not be read |
//! | `qualification` | tests all that on this machine |

mod device;
mod error;
mod free_space;
mod layout;
mod qualification;
mod volume;
mod vss;

use std::path::Path;
use std::sync::Arc;

use outrider_disk::{RangeSet, RawDisk};
use outrider_hypervisor::config::MachineConfig;
use outrider_hypervisor::facts::{DiskFileFormat, VmFacts};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{HypervisorError, VmDisk};
use outrider_process::doctor::{Finding, Verdict};
use outrider_proto::ids::DiskId;
use outrider_proto::rpc::Consistency;

use self::device::Device;
pub use self::device::lock_for_writing;
use self::error::MachineError;
pub use self::qualification::qualify;
use self::volume::Volume;
pub(crate) use self::volume::is_mounted;
pub(crate) use self::vss::ShadowCopySet;
use crate::frozen::{FrozenMachine, FrozenVolume, OmittedVolume, Settings};

pub(crate) fn freeze(
    settings: &Settings,
    lease: &Lease,
    quiesce: bool,
) -> Result<FrozenMachine, HypervisorError> {
    let volumes = volume::to_back_up(&settings.config)?;
    lease.may_mutate()?;
    let frozen = freeze_volumes(settings, &volumes, quiesce)?;
    Ok(FrozenMachine {
        layout: layout::save(&volumes, &frozen.volumes, &settings.scratch),
        ..frozen
    })
}

fn freeze_volumes(
    settings: &Settings,
    volumes: &[Volume],
    quiesce: bool,
) -> Result<FrozenMachine, MachineError> {
    let devices =
        volume::block_devices(volumes, &settings.config.exclude).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot list the machine's disks");
            Vec::new()
        });
    let with_writers = quiesce && settings.config.vss_writers;
    let shadow_copies = ShadowCopySet::create(volumes.to_vec(), with_writers)?;
    let opened = volumes
        .iter()
        .zip(&shadow_copies.content.devices)
        .map(|(volume, device)| open(settings, volume, device));
    Ok(FrozenMachine {
        volumes: opened.collect::<Result<_, _>>()?,
        devices,
        mounts: Vec::new(),
        layout: Ok(None),
        shadow_copies,
    })
}

fn open(settings: &Settings, volume: &Volume, device: &Path) -> Result<FrozenVolume, MachineError> {
    let name = volume.name.clone();
    let copy = Device::open(device, volume.sector_bytes);
    let copy =
        Arc::new(copy.map_err(|source| MachineError::Open { volume: name.clone(), source })?);
    let disk = Arc::new(RawDisk::from_source(name.clone(), copy.clone())?);
    let free = if volume.is_ntfs() {
        free_space::of_ntfs(&copy, disk.clone())
    } else {
        Ok(RangeSet::new())
    };
    let free = free.unwrap_or_else(|error| {
        tracing::warn!(volume = %name.display(), %error, "cannot determine the free space; reading the whole volume");
        RangeSet::new()
    });
    Ok(settings.frozen_volume(name, &volume.identity(), disk, volume.sector_bytes, free))
}

/// VSS deletes the shadow copies of a process that has released them, or has died.
pub(crate) fn snapshots(_settings: &Settings) -> Result<Vec<String>, MachineError> {
    Ok(Vec::new())
}

pub(crate) fn remove_snapshots(_settings: &Settings) -> Result<(), MachineError> {
    Ok(())
}

pub(crate) fn describe(settings: &Settings) -> Result<(Vec<VmDisk>, VmFacts), MachineError> {
    let config = &settings.config;
    let disk = |volume: Volume| VmDisk {
        disk_id: Some(DiskId(settings.disk_id(&volume.identity()))),
        size: volume.size_bytes,
        slot: volume.name.display().to_string(),
        uncapturable: None,
        path: volume.guid_path,
        format: DiskFileFormat::Device,
    };
    let consistency = Some(match config.vss_writers {
        true => (Consistency::FileSystem, "shadow copies without VSS writers"),
        false => (Consistency::FileSystem, "`[machine] vss_writers` is off"),
    });
    let chosen = volume::chosen(config)?;
    let omitted = match settings.is_shared {
        true => Vec::new(),
        false => volume::omitted(config, &chosen).map_err(MachineError::List)?,
    };
    let usable = chosen.into_iter().filter(|it| it.obstacle().is_none());
    Ok((
        usable.map(disk).chain(omitted.into_iter().map(OmittedVolume::into_disk)).collect(),
        VmFacts { consistency, has_vss_writers: config.vss_writers, ..VmFacts::default() },
    ))
}

/// Makes shadow copies without writers, and names the volumes that are in no backup.
#[must_use]
pub fn examine(config: &MachineConfig, scratch: &Path) -> Vec<Finding> {
    if config.volumes.as_ref().is_some_and(Vec::is_empty) {
        return Vec::new();
    }
    let good = |volume: &Volume| {
        let detail = "is read from a shadow copy; a trial has worked";
        Finding::new("volumes", volume.name.display().to_string(), Verdict::Good, detail)
    };
    let trial = || -> Result<Vec<Finding>, MachineError> {
        let volumes = volume::to_back_up(config)?;
        freeze_volumes(&Settings::for_trial(config.clone(), scratch), &volumes, false)?;
        let omitted =
            volume::omitted(config, &volume::chosen(config)?).map_err(MachineError::List)?;
        let omitted = omitted.into_iter().map(OmittedVolume::into_finding);
        Ok(volumes.iter().map(good).chain(omitted).collect())
    };
    trial()
        .unwrap_or_else(|it| vec![Finding::new("volumes", "all", Verdict::Stops, it.to_string())])
}
