//! Reads the errors that a mounted file system has recorded. Blocks.
//!
//! Such a volume is still backed up, because its disk may be about to fail. But its copy has the same
//! damage, so it must not count as protection, or let the last sound recovery point expire.

use std::io;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::disks::sysfs;
use super::inventory::read_if_present;
use super::volume::Volume;

const EXT_ERRORS: &str = "its file system has recorded errors; see `dmesg`, unmount it, run \
    `e2fsck -f` on it, and restore lost files from an earlier point";
const BTRFS_ERRORS: &str = "its file system has recorded errors; run `btrfs scrub start -B` on \
    it, restore the files that `dmesg` names from an earlier point, and run \
    `btrfs device stats --reset`";
const XFS_ERRORS: &str = "the kernel has found errors in its file system; see `dmesg`, unmount it, \
    run `xfs_repair` on it, and restore lost files from an earlier point";
const UNKNOWN: &str = "the error counters of its file system cannot be read; see the agent's log";
const MAX_LOG_BYTES: usize = 64 << 20;

/// Why files on the volume may be damaged, with the remedy. FAT keeps no record.
pub(super) fn describe(volume: &Volume) -> Option<&'static str> {
    let mount = volume.mount.as_ref()?;
    let (has_errors, reason) = match mount.fstype.as_str() {
        "ext2" | "ext3" | "ext4" => (ext_has_errors(volume), EXT_ERRORS),
        "btrfs" => (btrfs_has_errors(volume), BTRFS_ERRORS),
        "xfs" => (xfs_has_errors(volume), XFS_ERRORS),
        _ => return None,
    };

    match has_errors {
        Ok(has_errors) => has_errors.then_some(reason),
        Err(error) => {
            tracing::warn!(volume = %volume.name.display(), %error, "cannot read error counters");
            Some(UNKNOWN)
        }
    }
}

/// Such as `sda1` or `dm-0`.
fn kernel_name(volume: &Volume) -> io::Result<String> {
    let device = sysfs(volume.number).read_link()?;
    Ok(device.file_name().unwrap_or_default().to_string_lossy().into_owned())
}

fn ext_has_errors(volume: &Volume) -> io::Result<bool> {
    counts_errors(&Path::new("/sys/fs/ext4").join(kernel_name(volume)?).join("errors_count"))
}

/// XFS has no counter, and reports damage only in the kernel's log.
fn xfs_has_errors(volume: &Volume) -> io::Result<bool> {
    Ok(asks_for_xfs_repair(&kernel_log()?, &kernel_name(volume)?))
}

/// Only messages since the last mount count, because a repair comes before one.
fn asks_for_xfs_repair(log: &str, device: &str) -> bool {
    let prefix = format!("XFS ({device}): ");
    log.lines()
        .rev()
        .filter_map(|record| record.split_once(';')?.1.strip_prefix(&prefix))
        .take_while(|message| !message.starts_with("Mounting "))
        .any(|message| message.contains("xfs_repair"))
}

/// What the kernel's ring buffer still has. It is empty in a container without access to that.
fn kernel_log() -> io::Result<String> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut log = String::new();
    let file = match rustix::fs::open("/dev/kmsg", flags, Mode::empty()) {
        Err(Errno::NOENT | Errno::PERM | Errno::ACCESS) => return Ok(log),
        opened => opened?,
    };

    let mut record = [0_u8; 8192];
    while log.len() < MAX_LOG_BYTES {
        match rustix::io::read(&file, &mut record[..]) {
            Ok(0) | Err(Errno::AGAIN) => break,
            // Records were overwritten, and the next read has the oldest one that is left.
            Err(Errno::PIPE) => {}
            len => log.push_str(&String::from_utf8_lossy(&record[..len?])),
        }
    }
    Ok(log)
}

/// Only kernels from 5.14 on tell. The ioctl for older ones would wait for a hung disk.
fn btrfs_has_errors(volume: &Volume) -> io::Result<bool> {
    let devices = Path::new("/sys/fs/btrfs").join(volume.file_system_id()).join("devinfo");
    if !devices.try_exists()? {
        return Ok(false);
    }

    for device in devices.read_dir()? {
        if counts_errors(&device?.path().join("error_stats"))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether any number in the file is above zero. A kernel without that counter lacks the file.
fn counts_errors(file: &Path) -> io::Result<bool> {
    let content = read_if_present(file)?.unwrap_or_default();
    let is_positive = |word: &str| word.parse::<u64>().is_ok_and(|count| count > 0);
    Ok(String::from_utf8_lossy(&content).split_whitespace().any(is_positive))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_of_xfs_counts_for_its_own_device_until_the_next_mount() {
        let mount = "5,410,9100000,-;XFS (dm-1): Mounting V5 Filesystem\n";
        let damage = "1,512,676010404,-;XFS (dm-1): Unmount and run xfs_repair\n";

        assert!(asks_for_xfs_repair(&[mount, damage].concat(), "dm-1"));
        assert!(!asks_for_xfs_repair(&[mount, damage].concat(), "dm-10"));
        assert!(!asks_for_xfs_repair(&[damage, mount].concat(), "dm-1"));
    }
}
