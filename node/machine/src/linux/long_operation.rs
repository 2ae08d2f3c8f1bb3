//! Finds operations of a file system that a freeze would have to wait for. Blocks.
//!
//! A scrub or a balance of Btrfs holds write access until it ends. A freeze first blocks all other
//! writers, then waits for that access, and cannot be cancelled meanwhile.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::io::Errno;
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

use super::volume::Volume;

/// The argument of each of these calls: a structure of 1,024 bytes (`linux/btrfs.h`).
type BtrfsArguments = [u64; 128];

const BTRFS_IOC_SCRUB_PROGRESS: Opcode = opcode::read_write::<BtrfsArguments>(0x94, 29);
const BTRFS_IOC_FS_INFO: Opcode = opcode::read::<BtrfsArguments>(0x94, 31);
const BTRFS_IOC_BALANCE_PROGRESS: Opcode = opcode::read::<BtrfsArguments>(0x94, 34);
const BTRFS_BALANCE_STATE_RUNNING: u64 = 1;

/// Whether a scrub, a balance or a change of the devices runs on the volume.
pub(super) fn is_running(volume: &Volume) -> io::Result<bool> {
    let Some(mount) = volume.mount.as_ref().filter(|mount| mount.fstype == "btrfs") else {
        return Ok(false);
    };
    let folder = File::open(&mount.target)?;

    Ok(is_scrubbing(&folder)? || is_balancing(&folder)? || changes_devices(volume))
}

fn is_scrubbing(folder: &File) -> io::Result<bool> {
    // A volume has one device, which therefore has the highest id.
    let [device_id, ..] = call::<BTRFS_IOC_FS_INFO>(folder, 0)?;

    match call::<BTRFS_IOC_SCRUB_PROGRESS>(folder, device_id) {
        Ok(_) => Ok(true),
        Err(Errno::NOTCONN) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

fn is_balancing(folder: &File) -> io::Result<bool> {
    match call::<BTRFS_IOC_BALANCE_PROGRESS>(folder, 0) {
        Ok([_flags, state, ..]) => Ok(state & BTRFS_BALANCE_STATE_RUNNING != 0),
        Err(Errno::NOTCONN) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Only kernels from 5.10 on tell.
fn changes_devices(volume: &Volume) -> bool {
    let path = Path::new("/sys/fs/btrfs").join(volume.file_system_id()).join("exclusive_operation");
    std::fs::read_to_string(path)
        .is_ok_and(|operation| operation.starts_with("device") || operation.starts_with("resize"))
}

#[expect(unsafe_code, reason = "an ioctl")]
fn call<const REQUEST: Opcode>(folder: &File, first_field: u64) -> Result<BtrfsArguments, Errno> {
    let mut arguments: BtrfsArguments = [0; 128];
    arguments[0] = first_field;

    // SAFETY: each of the requests above takes a structure of this size, without pointers.
    unsafe { ioctl(folder, Updater::<REQUEST, _>::new(&mut arguments)) }?;
    Ok(arguments)
}
