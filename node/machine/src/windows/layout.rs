//! Finds where the volumes lie on their disks, and saves that with the boot and recovery partitions.

use std::io;
use std::path::Path;

use outrider_disk::RangeSet;
use outrider_hypervisor::layout::{DiskLayout, Extent, MachineLayout};
use windows::Win32::System::SystemInformation::{
    FIRMWARE_TYPE, FirmwareTypeUefi, GetFirmwareType, GlobalMemoryStatusEx, MEMORYSTATUSEX,
};

use super::device::{Device, disk_geometry, disk_name, extents_of};
use super::volume::{Volume, fixed_volumes, mount_points};
use crate::frozen::FrozenVolume;
use crate::layout::{LiveDisk, SavedLayout};
use crate::windows_coverage::MAX_HIDDEN_BYTES;

/// `None` unless the system drive is among the volumes, and in one piece.
pub(super) fn save(
    volumes: &[Volume],
    frozen: &[FrozenVolume],
    scratch: &Path,
) -> io::Result<Option<SavedLayout>> {
    let system = std::env::var_os("SystemDrive").unwrap_or_default();
    let mut placed = Vec::new();
    for (volume, frozen) in volumes.iter().zip(frozen) {
        // A shadow copy may be a little shorter than its partition.
        if let [(disk, range)] = extents_of(&volume.guid_path)?[..]
            && range.len >= frozen.info.size
        {
            let extent = Extent {
                volume: Some(volume.name.display().to_string()),
                source_offset: 0,
                disk_offset: range.start,
                len: frozen.info.size,
            };
            placed.push((volume, disk, extent));
        }
    }
    let Some(&(_, boot_disk, _)) =
        placed.iter().find(|(it, ..)| it.name.as_os_str().eq_ignore_ascii_case(&system))
    else {
        return Ok(None);
    };
    let mut numbers: Vec<u32> = placed.iter().map(|(_, disk, _)| *disk).collect();
    numbers.sort_by_key(|number| (*number != boot_disk, *number));
    numbers.dedup();

    let (mut machine, mut disks) = (hardware()?, Vec::new());
    for number in numbers {
        let (name, mut assigned, mut metadata) =
            (disk_name(number), RangeSet::new(), RangeSet::new());
        for guid_path in fixed_volumes()? {
            let mount = mount_points(&guid_path)?.into_iter().next();
            for (_, range) in
                extents_of(&guid_path)?.into_iter().filter(|(disk, _)| *disk == number)
            {
                assigned.insert(range.start, range.len);
                match placed.iter().any(|(it, ..)| it.guid_path == guid_path)
                    || mount.is_none() && range.len <= MAX_HIDDEN_BYTES
                {
                    true => metadata.insert(range.start, range.len),
                    false => machine.empty.push(mount.clone().unwrap_or(guid_path.clone())),
                }
            }
        }
        let (size_bytes, sector_bytes) = disk_geometry(&name)?;
        let extents = placed
            .iter()
            .filter(|(_, disk, _)| *disk == number)
            .map(|(.., it)| it.clone())
            .collect();
        let device = Box::new(Device::open(name.as_ref(), sector_bytes)?);
        disks.push(LiveDisk {
            layout: DiskLayout { name, size_bytes, sector_bytes, extents },
            raid: None,
            device,
            assigned,
            metadata,
        });
    }
    SavedLayout::save(machine, disks, scratch).map(Some)
}

#[expect(unsafe_code, reason = "calls of the Windows API")]
fn hardware() -> io::Result<MachineLayout> {
    let mut firmware = FIRMWARE_TYPE::default();
    let mut memory = MEMORYSTATUSEX {
        dwLength: size_of::<MEMORYSTATUSEX>() as u32,
        ..MEMORYSTATUSEX::default()
    };
    // SAFETY: both pointers are to locals.
    unsafe {
        GetFirmwareType(&raw mut firmware).and_then(|()| GlobalMemoryStatusEx(&raw mut memory))
    }?;
    Ok(MachineLayout {
        is_uefi: firmware == FirmwareTypeUefi,
        memory_bytes: memory.ullTotalPhys,
        ..MachineLayout::default()
    })
}
