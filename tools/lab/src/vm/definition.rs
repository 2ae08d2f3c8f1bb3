//! Configuration files. The lab's `.vmcx` is JSON. `.vmrs` and `.vmgs` hold arbitrary bytes that a
//! restore must return unchanged.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::LabError;
use crate::model::{Disk, FrozenDisk, Power, Vm, guid};
use crate::shape::Device;
use crate::vm::hardware::Hardware;

/// Size of the runtime state of a saved VM in bytes.
const SAVED_MEMORY: usize = (9 << 20) + 123;

/// The files of one configuration.
const EXTENSIONS: [&str; 3] = ["vmcx", "vmrs", "vmgs"];

/// The content of a definition file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Definition {
    pub(super) id: Uuid,
    pub(super) name: String,
    pub(super) generation: u8,
    pub(super) version: String,
    pub(super) checkpoint: Option<Uuid>,
    pub(super) disks: Vec<DefinedDisk>,
    #[serde(default)]
    pub(super) hardware: Hardware,
    pub(super) start_action: Option<u64>,
    /// The notes of the VM, whose words are its labels.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) vm_notes: String,
    /// GUID and name of the checkpoints that it descends from, oldest first.
    #[serde(default)]
    pub(super) ancestors: Vec<(Uuid, String)>,
    /// Its parent checkpoint.
    #[serde(default)]
    pub(super) parent: Option<Uuid>,
    /// In a checkpoint's definition: the name of the checkpoint.
    #[serde(default)]
    pub(super) own_name: Option<String>,
    /// In a checkpoint's definition: the checkpoint's notes, and whether it has a saved state.
    #[serde(default)]
    pub(super) notes: String,
    #[serde(default)]
    pub(super) saved: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct DefinedDisk {
    pub(super) id: Uuid,
    pub(super) location: u32,
    /// `None` for a disk that checkpoints cannot hold.
    pub(super) path: Option<PathBuf>,
    /// The kind of such a disk; `None` means pass-through.
    #[serde(default)]
    pub(super) device: Option<Device>,
}

/// Subfolder for the VM's own configuration.
pub(crate) const VM_FOLDER: &str = "Virtual Machines";
/// Subfolder for the configurations of its checkpoints.
pub(crate) const CHECKPOINT_FOLDER: &str = "Snapshots";

fn write_set(vm: &Vm, stem: &Path, checkpoint: Option<Uuid>) -> Result<(), LabError> {
    save(&definition_of(vm, checkpoint), stem)?;
    let what = format!("of {} at {}", vm.guid(), stem.display());
    let key = vm.hardware.security.as_ref().map(|it| format!(" with key {}", it.state_key));
    let key = key.unwrap_or_default();
    let mut runtime = format!("runtime state {what}").into_bytes();
    if vm.power == Power::Saved {
        runtime = memory(runtime);
    }
    for (extension, content) in
        [("vmrs", runtime), ("vmgs", format!("guest state {what}{key}").into_bytes())]
    {
        let path = stem.with_extension(extension);
        std::fs::write(&path, content).map_err(LabError::io("write", path))?;
    }
    Ok(())
}

/// The key of the TPM state beside this definition.
pub(crate) fn state_key(definition: &Path) -> Option<u32> {
    let guest_state = std::fs::read_to_string(definition.with_extension("vmgs")).ok()?;
    guest_state.rsplit_once(" with key ")?.1.parse().ok()
}

/// The runtime state of a saved VM, followed by its memory. Much of it is zeros, and its length is
/// not a round number.
fn memory(mut state: Vec<u8>) -> Vec<u8> {
    state.resize(SAVED_MEMORY, 0);
    for (at, byte) in state.iter_mut().enumerate().skip(SAVED_MEMORY - (1 << 20)) {
        *byte = (at / 300) as u8;
    }
    state
}

/// Writes the configuration of a checkpoint as that of a VM without checkpoints.
pub(crate) fn write_export(vm: &Vm, checkpoint: Uuid, folder: &Path) -> Result<(), LabError> {
    let stem = folder.join(VM_FOLDER).join(vm.guid());
    write_set(vm, &stem, Some(checkpoint))?;
    let of_checkpoint = definition_of(vm, Some(checkpoint));
    save(
        &Definition {
            checkpoint: None,
            own_name: None,
            parent: None,
            ancestors: Vec::new(),
            ..of_checkpoint
        },
        &stem,
    )
}

pub(super) fn definition_of(vm: &Vm, checkpoint: Option<Uuid>) -> Definition {
    let frozen = checkpoint.and_then(|id| vm.checkpoints.iter().find(|c| c.id == id));
    let virtual_disks: Vec<DefinedDisk> = match frozen {
        // Includes disks that the VM itself no longer has.
        Some(c) => {
            let disk = |f: &FrozenDisk| DefinedDisk {
                id: f.disk,
                location: f.location,
                path: Some(f.path.clone()),
                device: None,
            };
            c.disks.iter().map(disk).collect()
        }
        None => {
            let virtual_disks = vm.disks.iter().filter(|d| d.is_virtual());
            let disk = |d: &Disk| DefinedDisk {
                id: d.id,
                location: d.location,
                path: d.leaf().map(Path::to_owned),
                device: None,
            };
            virtual_disks.map(disk).collect()
        }
    };
    // A checkpoint's definition also lists the disks that it does not hold.
    let others = vm.disks.iter().filter(|d| !d.is_virtual()).map(|d| DefinedDisk {
        id: d.id,
        location: d.location,
        path: None,
        device: d.device.clone(),
    });
    let mut disks: Vec<DefinedDisk> = virtual_disks.into_iter().chain(others).collect();
    disks.sort_by_key(|d| d.location);
    let of = frozen.map_or(&vm.hardware, |c| &c.hardware);
    Definition {
        id: vm.id,
        name: vm.name.clone(),
        generation: vm.generation,
        version: vm.version.clone(),
        checkpoint,
        disks,
        start_action: Some(vm.start_action),
        vm_notes: vm.shape.notes.clone(),
        hardware: Hardware {
            saved_on: (vm.power == Power::Saved)
                .then(|| of.saved_on.clone().unwrap_or_else(|| vm.host.clone())),
            ..of.clone()
        },
        ancestors: vm
            .checkpoints
            .iter()
            .take_while(|c| Some(c.id) != checkpoint)
            .filter(|c| !c.recovery)
            .map(|c| (c.id, c.name.clone()))
            .collect(),
        own_name: frozen.map(|c| c.name.clone()),
        parent: match frozen {
            Some(c) => c.parent,
            None => vm.current,
        },
        notes: frozen.map(|c| c.notes.clone()).unwrap_or_default(),
        saved: frozen.is_some_and(|c| c.saved),
    }
}

pub(super) fn save(definition: &Definition, stem: &Path) -> Result<(), LabError> {
    let text =
        serde_json::to_vec_pretty(definition).map_err(|e| LabError::Config(e.to_string()))?;
    let folder = stem.parent().unwrap_or(stem);
    std::fs::create_dir_all(folder).map_err(LabError::io("make the folder", folder))?;
    let path = stem.with_extension("vmcx");
    std::fs::write(&path, text).map_err(LabError::io("write", path))
}

/// Writes the files of the VM's own configuration.
pub(crate) fn write_vm_files(vm: &Vm) -> Result<(), LabError> {
    write_set(vm, &vm.folder.join(VM_FOLDER).join(vm.guid()), None)
}

/// The configuration files of a VM and of its checkpoints.
pub(crate) fn files(vm: &Vm) -> Vec<PathBuf> {
    let own_stem = vm.folder.join(VM_FOLDER).join(vm.guid());
    let checkpoint_stems =
        vm.checkpoints.iter().map(|checkpoint| checkpoint_stem(vm, checkpoint.id));
    let stems = checkpoint_stems.chain([own_stem]);
    stems.flat_map(|stem| EXTENSIONS.map(|extension| stem.with_extension(extension))).collect()
}

pub(super) fn checkpoint_stem(vm: &Vm, checkpoint: Uuid) -> PathBuf {
    vm.folder.join(CHECKPOINT_FOLDER).join(guid(checkpoint))
}

/// Writes the files of a checkpoint's configuration.
pub(crate) fn write_checkpoint_files(vm: &Vm, checkpoint: Uuid) -> Result<(), LabError> {
    write_set(vm, &checkpoint_stem(vm, checkpoint), Some(checkpoint))
}

/// Removes the files of a checkpoint's configuration.
pub(crate) fn remove_checkpoint_files(vm: &Vm, checkpoint: Uuid) {
    remove_set(&checkpoint_stem(vm, checkpoint));
}

/// Removes the files of the VM's own configuration.
pub(crate) fn remove_vm_files(vm: &Vm) {
    remove_set(&vm.folder.join(VM_FOLDER).join(vm.guid()));
}

pub(super) fn remove_set(stem: &Path) {
    for extension in EXTENSIONS {
        let path = stem.with_extension(extension);
        if let Err(e) = std::fs::remove_file(&path)
            && e.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), error = %e, "a configuration file stays behind");
        }
    }
}
