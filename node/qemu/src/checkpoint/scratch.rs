//! Scratch files of checkpoints. They have a size limit, and no name: the agent passes the open
//! file to QEMU, so nothing can be left behind. Those of a VM with an encrypted image are encrypted.

use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::path::Path;

use outrider_process::runtime::blocking;
use rustix::fs::{Mode, OFlags};

use crate::error::QemuError;
use crate::image::scratch_key::ScratchKey;
use crate::inventory::machine::Machine;
use crate::monitor::replies::BlockNode;
use crate::names::{self, NodeRole};

/// Bytes that always stay free in the scratch folder.
const RESERVED_BYTES: u64 = 256 << 20;

/// What makes a scratch file a LUKS container.
pub(crate) struct ScratchEncryption {
    pub(crate) key: ScratchKey,
    pub(crate) header: Vec<u8>,
}

impl ScratchEncryption {
    /// `None` if the VM needs none. Takes seconds otherwise.
    pub(crate) async fn prepare(
        folder: &Path,
        machine: &Machine,
    ) -> Result<Option<Self>, QemuError> {
        if !is_encryption_needed(machine).await? {
            return Ok(None);
        }
        std::fs::create_dir_all(folder).map_err(|error| failed(folder, &error))?;

        let stem = folder.join(format!("outrider-{}-header", machine.vm));
        let create = move || {
            let key = ScratchKey::random();
            key.container_header(&stem).map(|header| Self { key, header })
        };
        let created = blocking::spawn(create).await.map_err(|error| failed(folder, &error))?;
        created.map(Some).map_err(|error| failed(folder, &error))
    }
}

/// Any image counts, because it may be below a disk as a backing file or as a container.
pub(crate) async fn is_encryption_needed(machine: &Machine) -> Result<bool, QemuError> {
    Ok(machine.nodes().await?.iter().any(|node| node.image.encrypted))
}

/// Creates a file without a name, in which `header` is followed by room for a disk.
pub(crate) fn file(folder: &Path, header: &[u8], size: u64) -> Result<OwnedFd, QemuError> {
    let create = || {
        std::fs::create_dir_all(folder)?;
        let mut file = File::from(nameless(folder)?);
        file.write_all(header)?;
        file.set_len(header.len() as u64 + size)?;
        Ok(file.into())
    };
    create().map_err(|error: std::io::Error| failed(folder, &error))
}

fn failed(folder: &Path, reason: &dyn std::fmt::Display) -> QemuError {
    QemuError::Scratch { path: folder.to_owned(), reason: reason.to_string() }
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
        let file = file(folder.path(), &[], 12345 * 512).expect("a file");
        assert_eq!(File::from(file).metadata().expect("its size").len(), 12345 * 512);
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
