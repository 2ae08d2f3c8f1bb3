//! The files of an existing VM. Backends only report them; the agent decides what a restore deletes.

use std::path::{Path, PathBuf};

use outrider_proto::ids::DiskId;

use crate::VmDisk;
use crate::paths::is_same;

/// The files of a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmFiles {
    /// Its disks.
    pub disks: Vec<DiskFiles>,
    /// The files that the hypervisor deletes with the VM's definition.
    pub state: Vec<(PathBuf, StateKind)>,
}

/// The files of one disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskFiles {
    /// Slot that it is attached to.
    pub slot: String,
    /// Its id, which on QEMU follows from the slot alone.
    pub id: Option<DiskId>,
    /// Its image, device or network address.
    pub image: PathBuf,
    /// The files of checkpoints above it, which may outlive the VM.
    pub children: Vec<PathBuf>,
    /// The images below it.
    pub backing: Vec<PathBuf>,
    /// Whether it is read-only or shareable, so that VMs of other hosts may use it.
    pub shared: bool,
}

/// What a file beside the disks holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateKind {
    /// The VM's settings.
    Definition,
    /// UEFI variables or TPM state, which recovery points store under this name.
    Firmware(String),
    /// A checkpoint, or the memory of a saved VM.
    Checkpoint,
}

impl From<&VmDisk> for DiskFiles {
    fn from(disk: &VmDisk) -> Self {
        Self {
            slot: disk.slot.clone(),
            id: disk.disk_id,
            image: disk.path.clone().into(),
            ..Self::default()
        }
    }
}

/// Those of `files` that are among `used`, under any name. Blocks.
#[must_use]
pub fn files_among(files: &[PathBuf], used: &[PathBuf]) -> Vec<PathBuf> {
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let used: Vec<PathBuf> = used.iter().map(|path| real(path)).collect();
    let is_used = |file: &&PathBuf| {
        let file = real(file);
        used.iter().any(|other| is_same(other, &file))
    };
    files.iter().filter(is_used).cloned().collect()
}
