//! Scratch files of checkpoints. They have a size limit, and no name: the agent passes the open
//! file to QEMU, so nothing can be left behind.

use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags};

use crate::error::QemuError;
use crate::monitor::replies::BlockNode;
use crate::names::{self, NodeRole};

/// Bytes that always stay free in the scratch folder.
const RESERVED_BYTES: u64 = 256 << 20;

/// Creates an empty file without a name, with the size of a disk.
pub(crate) fn file(folder: &Path, size: u64) -> Result<OwnedFd, QemuError> {
    let failed = |reason: &dyn std::fmt::Display| QemuError::Scratch {
        path: folder.to_owned(),
        reason: reason.to_string(),
    };
    std::fs::create_dir_all(folder).map_err(|e| failed(&e))?;
    let file = nameless(folder).map_err(|e| failed(&e))?;
    rustix::fs::ftruncate(&file, size).map_err(|e| failed(&e))?;
    Ok(file)
}

#[cfg(target_os = "linux")]
fn nameless(folder: &Path) -> std::io::Result<OwnedFd> {
    let mode = Mode::RUSR | Mode::WUSR;
    let opened = rustix::fs::open(folder, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, mode);
    match opened {
        Ok(file) => Ok(file),
        // The file system does not support this: create a file with a name and remove the name at
        // once.
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::ISDIR) => named_for_a_moment(folder),
        Err(e) => Err(e.into()),
    }
}

#[cfg(not(target_os = "linux"))]
fn nameless(folder: &Path) -> std::io::Result<OwnedFd> {
    named_for_a_moment(folder)
}

fn named_for_a_moment(folder: &Path) -> std::io::Result<OwnedFd> {
    let path = folder.join(format!("outrider-{}.scratch", uuid::Uuid::new_v4().simple()));
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC;
    let file = rustix::fs::open(&path, flags, Mode::RUSR | Mode::WUSR)?;
    std::fs::remove_file(&path)?;
    Ok(file)
}

/// Free bytes of a folder's file system.
///
/// # Errors
/// The folder does not exist.
pub fn free_bytes(folder: &Path) -> std::io::Result<u64> {
    let reported = rustix::fs::statvfs(folder)?;
    Ok(reported.f_bavail.saturating_mul(reported.f_frsize))
}

/// Bytes used by the scratch files of a QEMU, from its `query-named-block-nodes`.
pub(crate) fn used(nodes: &[BlockNode]) -> u64 {
    let ours = |name| matches!(names::parse_node(name), Some((NodeRole::Scratch, ..)));
    nodes.iter().filter(|node| ours(&node.node_name)).map(|node| node.image.actual_size).sum()
}

/// Why a checkpoint has to be abandoned, if it has.
pub fn scratch_problem(folder: &Path, used: u64, limit: u64) -> Option<String> {
    if used > limit {
        return Some(format!(
            "the guest has overwritten {} MiB since its checkpoint, more than [qemu] scratch_limit allows ({} MiB)",
            used >> 20,
            limit >> 20
        ));
    }
    let free = free_bytes(folder).ok()?;
    (free < RESERVED_BYTES).then(|| {
        format!(
            "{} has only {} MiB left; free space there or name another folder as [qemu] scratch",
            folder.display(),
            free >> 20
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scratch_files_have_no_name_and_the_size_asked_for() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = file(folder.path(), 12345 * 512).expect("a file");
        assert_eq!(std::fs::File::from(file).metadata().expect("its size").len(), 12345 * 512);
        assert_eq!(std::fs::read_dir(folder.path()).expect("readable").count(), 0);
    }

    #[test]
    fn a_checkpoint_that_grows_too_large_is_given_up_with_the_setting_named() {
        let folder = tempfile::tempdir().expect("a folder");
        assert_eq!(scratch_problem(folder.path(), 1, 1), None);
        assert!(
            scratch_problem(folder.path(), 2 << 20, 1 << 20)
                .expect("too much")
                .contains("scratch_limit")
        );
    }
}
