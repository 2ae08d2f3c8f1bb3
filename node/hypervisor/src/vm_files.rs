//! The files of an existing VM. Backends only report them; the agent decides what a restore deletes.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};

use outrider_proto::ids::{DiskId, VmGuid};
use outrider_proto::windows_names::WindowsPath;

use crate::VmDisk;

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

/// The VMs that use each file, under any name.
#[derive(Debug, Default)]
pub struct FileUsers(HashMap<WindowsPath, BTreeSet<VmGuid>>);

impl FileUsers {
    /// Blocks.
    pub fn new(uses: impl IntoIterator<Item = (VmGuid, PathBuf)>) -> Self {
        let mut users = Self::default();
        for (vm, file) in uses {
            users.0.entry(real_path(&file)).or_default().insert(vm);
        }
        users
    }

    /// Whether a VM other than `except` uses the file. Blocks.
    #[must_use]
    pub fn is_used(&self, file: &Path, except: Option<VmGuid>) -> bool {
        self.0.get(&real_path(file)).into_iter().flatten().any(|vm| Some(*vm) != except)
    }
}

/// Those of `files` that are among `used`, under any name. Blocks.
#[must_use]
pub fn files_among(files: &[PathBuf], used: &[PathBuf]) -> Vec<PathBuf> {
    let used: HashSet<WindowsPath> = used.iter().map(|path| real_path(path)).collect();

    files.iter().filter(|file| used.contains(&real_path(file))).cloned().collect()
}

/// Blocks.
fn real_path(path: &Path) -> WindowsPath {
    WindowsPath::new(path.canonicalize().as_deref().unwrap_or(path))
}
