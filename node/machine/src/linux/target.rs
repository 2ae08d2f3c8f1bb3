//! Checks that a restore may overwrite a device without harm to anything else. Blocks.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use outrider_disk::block_file::ByteSource;
use rustix::fs::{Dev, Mode, OFlags};
use rustix::ioctl::{NoArg, Opcode, ioctl, opcode};

use super::device::Device;
use super::disks::{attribute, partition_of, sysfs};
use super::inventory::device_number;
use super::lvm::{self, LogicalVolume};

const BLKRRPART: Opcode = opcode::none(0x12, 95);

/// A thin volume's content, read past the cache; the chunk size of its pool; and how much more it
/// may take from that pool. Both numbers are bytes.
type ThinVolume = (Box<dyn ByteSource>, u64, u64);

/// Opens a block device that is not in use, and keeps it so. Returns it with its size and sector size in bytes.
///
/// # Errors
/// [`io::ErrorKind::InvalidInput`] if it is no block device, [`io::ErrorKind::ResourceBusy`] if it is in use.
pub fn lock_for_writing(path: &Path) -> io::Result<(File, u64, u32)> {
    if !path.metadata()?.file_type().is_block_device() {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    let device = path.metadata()?.rdev();
    if attribute(device, "ro").is_some_and(|flag| flag == "1") {
        return Err(io::Error::other("it is read-only; see `blockdev --getro`"));
    }
    if backs_loop_device(device) {
        return Err(io::ErrorKind::ResourceBusy.into());
    }
    if let Some(process) = writing_process(device) {
        return Err(io::Error::other(format!(
            "process {process} has it open for writing; stop that program or VM"
        )));
    }

    let all = logical_volumes_beside(device)?;
    let volume = all.iter().find(|lv| lv.is_device(device));
    if volume.is_some_and(LogicalVolume::is_thin_pool) {
        return Err(io::Error::other(
            "it is a thin pool; create a volume in it with `lvcreate --thin`, and name that",
        ));
    }
    if let Some(snapshot) = volume.and_then(|lv| lv.smaller_snapshot(&all)) {
        return Err(io::Error::other(format!(
            "its snapshot {snapshot} is too small, and could overflow; use another volume, \
             or `lvextend` or `lvremove` the snapshot"
        )));
    }

    let mut file = File::from(rustix::fs::open(
        path,
        OFlags::WRONLY | OFlags::EXCL | OFlags::CLOEXEC,
        Mode::empty(),
    )?);
    let (size, sector) = (file.seek(SeekFrom::End(0))?, rustix::fs::ioctl_blksszget(&file)?);
    Ok((file, size, sector))
}

/// For a thin volume of LVM: its content, its pool's chunk size, and the bytes that it may still take.
///
/// # Errors
/// LVM or the volume cannot be read.
pub fn thin_volume(path: &Path) -> io::Result<Option<ThinVolume>> {
    let device = path.metadata()?.rdev();
    let all = logical_volumes_beside(device)?;
    let volume = all.iter().find(|lv| lv.is_device(device));
    let Some((chunk_bytes, free_bytes)) = volume.and_then(|lv| lv.pool_space(&all)) else {
        return Ok(None);
    };

    Ok(Some((Box::new(Device::open(path)?), chunk_bytes, free_bytes)))
}

/// Makes the kernel read the partition table of an overwritten disk again, if it had partitions.
/// A write to one of the old ones would damage what was restored.
///
/// # Errors
/// The kernel refuses, for example because a partition is open.
#[expect(unsafe_code, reason = "an ioctl")]
pub fn forget_old_partitions(path: &Path) -> io::Result<()> {
    if !entries(sysfs(path.metadata()?.rdev())).any(|entry| entry.join("partition").exists()) {
        return Ok(());
    }

    let disk = File::open(path)?;
    // SAFETY: BLKRRPART takes no argument.
    Ok(unsafe { ioctl(&disk, NoArg::<BLKRRPART>::new()) }?)
}

/// All logical volumes, if the device is one. Other devices need no working LVM.
fn logical_volumes_beside(device: Dev) -> io::Result<Vec<LogicalVolume>> {
    if attribute(device, "dm/uuid").is_some_and(|id| id.starts_with("LVM-")) {
        lvm::list().map_err(io::Error::other)
    } else {
        Ok(Vec::new())
    }
}

/// A loop device takes no lock on the device that it shows.
fn backs_loop_device(device: Dev) -> bool {
    entries("/sys/block".into())
        .filter_map(|disk| std::fs::read_to_string(disk.join("loop/backing_file")).ok())
        .filter_map(|file| device_number(file.trim_end().as_ref()))
        .any(|backing| overlaps(backing, device))
}

/// QEMU and databases write to devices without the kernel's lock.
fn writing_process(device: Dev) -> Option<u32> {
    // The name comes first, because asking for a file of a hung share would hang.
    let is_writer = |link: PathBuf| {
        link.read_link().is_ok_and(|name| name.starts_with("/dev"))
            && link.symlink_metadata().is_ok_and(|link| !link.permissions().readonly())
            && device_number(&link).is_some_and(|opened| overlaps(opened, device))
    };

    entries("/proc".into()).find_map(|process| {
        let id = process.file_name()?.to_str()?.parse().ok()?;
        entries(process.join("fd")).any(is_writer).then_some(id)
    })
}

/// Whether they are the same, or a disk and one of its partitions.
fn overlaps(first: Dev, second: Dev) -> bool {
    let is_part = |part, whole| partition_of(part).is_some_and(|(disk, _)| disk == whole);
    first == second || is_part(first, second) || is_part(second, first)
}

fn entries(folder: PathBuf) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}
