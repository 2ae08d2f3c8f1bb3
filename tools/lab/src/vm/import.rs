//! Creates VMs from configuration files: import, planned VM, realization.

use super::definition::{
    CHECKPOINT_FOLDER, Definition, VM_FOLDER, checkpoint_stem, definition_of, remove_set,
    remove_vm_files, save, write_vm_files,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use uuid::Uuid;

use crate::cluster::{Cluster, now};
use crate::control::Quirk;
use crate::error::LabError;
use crate::model::{CREATED, Checkpoint, DELETED, Disk, FrozenDisk, Power, State, Vm, guid};
use crate::shape::{Device, Shape};
use crate::vm::disks;
use crate::vm::hardware::{GroupSettings, Hardware};
use crate::wmi::classes;
use crate::wmi::jobs::JobError;

/// Maximum size of a definition file in bytes.
const MAX_DEFINITION: u64 = 1 << 20;

/// Reads a definition file, and creates a planned VM on `host` from it. Blocks.
pub(crate) fn import(
    cluster: &Cluster,
    host: &str,
    file: &Path,
    snapshots: &Path,
    new_id: bool,
) -> Result<Uuid, JobError> {
    let broken = |why: String| {
        JobError::new(
            32773,
            format!("the definition file {} cannot be imported: {why}", file.display()),
        )
    };
    let length = std::fs::metadata(file).map_err(|e| broken(e.to_string()))?.len();
    if length > MAX_DEFINITION {
        return Err(broken(format!("it is {length} bytes long")));
    }
    let text = std::fs::read(file).map_err(|e| broken(e.to_string()))?;
    let definition: Definition =
        serde_json::from_slice(&text).map_err(|e| broken(e.to_string()))?;
    let state_key = super::definition::state_key(file);
    let parent = file.parent().unwrap_or(file);
    let in_subfolder = parent.file_name().is_some_and(|n| n == VM_FOLDER || n == CHECKPOINT_FOLDER);
    let folder = if in_subfolder { parent.parent().unwrap_or(parent) } else { parent };
    let disks = definition.disks.iter().map(|d| Disk {
        id: d.id,
        location: d.location,
        chain: d.path.iter().cloned().collect(),
        device: d.device.clone(),
        size: 0,
        disk_id: Uuid::nil(),
    });
    let disks: Vec<Disk> = disks.collect();
    cluster.change(|s| {
        if !new_id && s.has_quirk(Quirk::ImportNeedsNewId) {
            return Err(broken(format!("the identifier {} cannot be used", guid(definition.id))));
        }
        let own_id = definition.checkpoint.filter(|_| s.has_quirk(Quirk::CheckpointFileHasOwnId));
        let id = if new_id { s.new_guid() } else { own_id.unwrap_or(definition.id) };
        // A real host does not know the unclustered VMs of other hosts, and would import this one.
        if s.vms.get(&id).is_some_and(|vm| vm.owner.is_none() && vm.host != host) {
            return Err(broken(format!("the lab cannot hold two VMs with the GUID {}", guid(id))));
        }
        if s.vms.contains_key(&id) && !s.has_quirk(Quirk::PlannedVmMayShareId)
            || s.planned.contains_key(&id)
        {
            return Err(JobError::new(
                32775,
                format!("a virtual machine with the identifier {} exists already", guid(id)),
            ));
        }
        let mut vm = Vm::new(id, &definition.name, host, folder.to_owned());
        vm.generation = definition.generation;
        vm.start_action = definition.start_action.unwrap_or(vm.start_action);
        vm.version.clone_from(&definition.version);
        vm.shape.notes.clone_from(&definition.vm_notes);
        vm.disks = disks;
        vm.power = if definition.hardware.saved_on.is_some() { Power::Saved } else { Power::Off };
        vm.hardware = definition.hardware.clone();
        if let Some(security) = &mut vm.hardware.security {
            security.state_key = state_key.unwrap_or(security.key);
        }
        if new_id && s.has_quirk(Quirk::NewIdClearsAddresses) {
            for nic in vm.hardware.nics.iter_mut().filter(|nic| !nic.static_mac) {
                nic.mac = "0".repeat(12);
            }
        }
        vm.rights = false;
        vm.hardware.fixed_guest_state_root =
            s.has_quirk(Quirk::GuestStateRootIsFixed).then(|| folder.join("original"));
        if definition.checkpoint.is_none() || !s.has_quirk(Quirk::CheckpointFileListsNoCheckpoints)
        {
            vm.checkpoints = planned_checkpoints(&definition.ancestors, snapshots);
        }
        vm.current = definition.parent.filter(|p| vm.checkpoints.iter().any(|c| c.id == *p));
        if new_id {
            // For a copy, the checkpoints get new GUIDs too.
            rename_checkpoints(s, &mut vm);
        }
        let target = classes::planned_system(&vm, host);
        s.planned.insert(id, vm);
        s.notify(Some(host), CREATED, target, None);
        Ok(id)
    })
}

impl Vm {
    /// A VM that is off and has no disks.
    pub(crate) fn new(id: Uuid, name: &str, host: &str, folder: PathBuf) -> Self {
        Self {
            id,
            name: name.to_owned(),
            generation: 2,
            version: "10.0".into(),
            host: host.to_owned(),
            owner: None,
            before: Default::default(),
            power: Power::Off,
            busy: None,
            migration: None,
            disks: Vec::new(),
            checkpoints: Vec::new(),
            last_applied: None,
            generation_changes: 0,
            current: None,
            reference_points: Vec::new(),
            merges: Vec::new(),
            merges_paused: false,
            folder,
            created: now(),
            vss: true,
            shape: Shape::default(),
            steady: None,
            io: Arc::default(),
            hardware: Hardware::default(),
            rights: true,
            // It starts if it was running.
            start_action: 3,
            group: GroupSettings::default(),
            cluster_failures: 0,
        }
    }
}

/// Assigns new GUIDs to the checkpoints of a planned VM.
fn rename_checkpoints(s: &mut State, vm: &mut Vm) {
    let new: Vec<(Uuid, Uuid)> = vm.checkpoints.iter().map(|c| (c.id, s.new_guid())).collect();
    let renamed = |id: Uuid| new.iter().find(|(old, _)| *old == id).map_or(id, |(_, new)| *new);
    for checkpoint in &mut vm.checkpoints {
        checkpoint.id = renamed(checkpoint.id);
        checkpoint.parent = checkpoint.parent.map(renamed);
    }
    vm.current = vm.current.map(renamed);
}

/// Checkpoints of a planned VM. Those without a definition in the folder are marked as missing.
fn planned_checkpoints(ancestors: &[(Uuid, String)], folder: &Path) -> Vec<Checkpoint> {
    let checkpoint = |(id, name): &(Uuid, String)| {
        let read = || read_checkpoint(*id, folder);
        (!folder.as_os_str().is_empty()).then(read).flatten().unwrap_or_else(|| Checkpoint {
            id: *id,
            name: name.clone(),
            recovery: false,
            consistency: 0,
            created: now(),
            disks: Vec::new(),
            parent: None,
            notes: String::new(),
            saved: false,
            hardware: Hardware::default(),
            file_id: *id,
            missing: true,
        })
    };
    ancestors.iter().map(checkpoint).collect()
}

/// Reads a checkpoint's definition file.
fn read_checkpoint(id: Uuid, folder: &Path) -> Option<Checkpoint> {
    let file = folder.join(guid(id)).with_extension("vmcx");
    if std::fs::metadata(&file).ok()?.len() > MAX_DEFINITION {
        return None;
    }
    let definition: Definition = serde_json::from_slice(&std::fs::read(file).ok()?).ok()?;
    let name = definition.own_name?;
    let disks = definition.disks.into_iter();
    let disks = disks.filter_map(|d| {
        let (disk, location) = (d.id, d.location);
        Some(FrozenDisk { disk, location, path: d.path?, chain: Vec::new(), mark: None })
    });
    Some(Checkpoint {
        id,
        name,
        recovery: false,
        consistency: 0,
        created: now(),
        disks: disks.collect(),
        parent: definition.parent,
        notes: definition.notes,
        saved: definition.saved,
        hardware: definition.hardware,
        file_id: id,
        missing: false,
    })
}

/// Reads the definitions of a planned VM's missing checkpoints from a folder.
pub(crate) fn import_checkpoints(
    cluster: &Cluster,
    id: Uuid,
    folder: &Path,
) -> Result<Vec<String>, JobError> {
    cluster.change(|s| {
        let planned =
            s.planned.get_mut(&id).ok_or_else(|| JobError::new(32773, "no such planned VM"))?;
        let mut made = Vec::new();
        for checkpoint in planned.checkpoints.iter_mut().filter(|c| c.missing) {
            if let Some(found) = read_checkpoint(checkpoint.file_id, folder) {
                made.push(classes::checkpoint_path(checkpoint.id));
                *checkpoint = Checkpoint { id: checkpoint.id, parent: checkpoint.parent, ..found };
            }
        }
        Ok(made)
    })
}

impl State {
    /// The VM with this file in one of its disk chains, if any.
    fn file_in_use(&self, path: &Path) -> Option<&Vm> {
        self.vms.values().find(|vm| vm.disks.iter().any(|d| d.chain.iter().any(|p| p == path)))
    }
}

/// The problems that prevent a planned VM from being realized, one message per device. If there are
/// none, returns the disks' properties.
pub(crate) fn validate(
    cluster: &Cluster,
    id: Uuid,
) -> Result<(Vec<Disk>, Vec<Checkpoint>), JobError> {
    let planned = cluster.read(|s| {
        let vm = s.planned.get(&id)?;
        let host = s.hosts.get(&vm.host)?;
        let mut problems = vm.device_problems(host);
        if s.vms.contains_key(&id) {
            problems.push((
                classes::checkpoint_path(id),
                "A virtual machine with the same identifier exists.".into(),
            ));
        }
        if !host.resources.versions.contains(&vm.version) {
            let text =
                format!("Configuration version '{}' is not supported on this host.", vm.version);
            problems.push((classes::checkpoint_path(vm.id), text));
        }
        for disk in vm.disks.iter().filter(|d| !d.is_virtual()) {
            let missing = match &disk.device {
                Some(
                    Device::Shared(file) | Device::VhdSet(file) | Device::PersistentMemory(file),
                ) => {
                    (!file.exists()).then(|| format!("disk {}: it cannot be found", file.display()))
                }
                Some(Device::FibreChannel | Device::Empty) => None,
                Some(Device::OfHost(_)) | None => {
                    Some("the physical disk cannot be found on this host".to_owned())
                }
            };
            problems.extend(missing.map(|text| (classes::disk_path(id, disk), text)));
        }
        Some((vm.disks.clone(), vm.checkpoints.clone(), problems))
    });
    let (mut planned, mut checkpoints, mut problems) =
        planned.ok_or_else(|| JobError::new(32773, "no such planned VM"))?;
    for disk in planned.iter_mut().filter(|d| d.is_virtual()) {
        let Some(path) = disk.leaf().map(Path::to_owned) else { continue };
        if let Some(other) = cluster.read(|s| s.file_in_use(&path).map(|vm| vm.name.clone())) {
            let text = format!("disk {}: in use by the virtual machine {other:?}", path.display());
            problems.push((classes::disk_path(id, disk), text));
            continue;
        }
        match disks::info(&path) {
            Ok(info) => {
                disk.size = info.size;
                disk.disk_id = info.disk_id;
            }
            Err(e) => problems
                .push((classes::disk_path(id, disk), format!("disk {}: {e}", path.display()))),
        }
        match outrider_disk::DiskChain::open(&path) {
            Ok(chain) => {
                disk.chain = chain.files();
                disk.chain.reverse();
            }
            Err(e) => tracing::debug!(error = %e, "reported above"),
        }
    }
    for checkpoint in &mut checkpoints {
        for disk in &mut checkpoint.disks {
            match outrider_disk::DiskChain::open(&disk.path) {
                Ok(chain) => disk.chain = chain.files().into_iter().rev().collect(),
                Err(e) => {
                    let text = format!("checkpoint {:?}: {e}", checkpoint.name);
                    problems.push((classes::checkpoint_path(checkpoint.id), text));
                }
            }
        }
    }
    if problems.is_empty() {
        return Ok((planned, checkpoints));
    }
    // The description has no details. The job's errors list the problems.
    Err(JobError {
        details: problems,
        ..JobError::new(32773, "The operation failed with error code '32773'.")
    })
}

/// Renames the files of imported checkpoints to their GUIDs, and writes their definitions with the
/// current paths.
fn keep_checkpoint_files(vm: &mut Vm) -> Result<(), LabError> {
    for at in 0..vm.checkpoints.len() {
        let (id, old) = (vm.checkpoints[at].id, vm.checkpoints[at].file_id);
        vm.checkpoints[at].file_id = id;
        let (from, to) = (checkpoint_stem(vm, old), checkpoint_stem(vm, id));
        for extension in ["vmrs", "vmgs"] {
            let (from, to) = (from.with_extension(extension), to.with_extension(extension));
            if from != to && from.exists() {
                std::fs::rename(&from, &to).map_err(LabError::io("rename", from))?;
            }
        }
        save(&definition_of(vm, Some(id)), &to)?;
        if from != to {
            remove_set(&from);
        }
    }
    Ok(())
}

/// Converts a planned VM into a real one. Blocks.
pub(crate) fn realize(cluster: &Cluster, id: Uuid) -> Result<(), JobError> {
    let (disks, checkpoints) = validate(cluster, id)?;
    cluster.change(|s| {
        let mut vm =
            s.planned.remove(&id).ok_or_else(|| JobError::new(32773, "no such planned VM"))?;
        s.notify(Some(&vm.host), DELETED, classes::planned_system(&vm, &vm.host), None);
        vm.hardware.fixed_guest_state_root = None;
        vm.disks = disks;
        vm.checkpoints = checkpoints;
        keep_checkpoint_files(&mut vm)?;
        // Hyper-V writes the definition to the configured folder. It removes the imported one only
        // if that is in the same folder.
        write_vm_files(&vm)?;
        // A role that was left finds its VM again, but only on its own host, and names the old folder.
        if s.roles_without_vm.get(&id).is_some_and(|role| role.host == vm.host)
            && let Some(role) = s.roles_without_vm.remove(&id)
        {
            vm.owner = role.owner;
            vm.group = GroupSettings { stale_folder: Some(role.folder), ..role.group };
        }
        let (host, target) = (vm.host.clone(), classes::computer_system(&vm));
        s.vms.insert(id, vm);
        s.notify(Some(&host), CREATED, target, None);
        Ok(())
    })
}

/// Removes a planned VM, or a real one that is off. Its disk files stay. Blocks.
pub(crate) fn destroy(cluster: &Cluster, id: Uuid) -> Result<(), LabError> {
    cluster.change(|s| {
        if let Some(vm) = s.planned.remove(&id) {
            s.notify(Some(&vm.host), DELETED, classes::planned_system(&vm, &vm.host), None);
            return Ok(());
        }
        unregister(s, id).map(drop)
    })
}

/// Like [`destroy`], as `DestroySystem` does it: the definitions of the VM's checkpoints go, too. Blocks.
pub(crate) fn destroy_with_checkpoints(cluster: &Cluster, id: Uuid) -> Result<(), LabError> {
    let (stems, chains) = cluster.read(|s| {
        let Some(vm) = s.vms.get(&id).filter(|_| !s.planned.contains_key(&id)) else {
            return (Vec::new(), Vec::new());
        };
        let stems = vm.checkpoints.iter().map(|checkpoint| checkpoint_stem(vm, checkpoint.id));
        let merges = s.has_quirk(Quirk::RemovalMergesCheckpoints);
        let chains = vm.disks.iter().filter(|_| merges).map(|disk| disk.chain.clone());
        (stems.collect(), chains.collect())
    });

    for chain in chains {
        for pair in chain.windows(2).rev() {
            let [parent, child] = pair else { continue };
            if child.extension().is_some_and(|extension| extension == "avhdx") {
                outrider_disk::merge::merge_child_into_parent(child, parent)?;
                std::fs::remove_file(child).map_err(LabError::io("remove", child))?;
            }
        }
    }

    destroy(cluster, id)?;
    for stem in stems {
        remove_set(&stem);
    }
    Ok(())
}

/// Removes a VM that is off, and leaves its role in the cluster. Blocks.
pub(crate) fn lose(cluster: &Cluster, id: Uuid) -> Result<(), LabError> {
    cluster.change(|s| {
        let vm = unregister(s, id)?;
        if vm.owner.is_some() {
            s.roles_without_vm.insert(id, vm);
            s.announce_group(id, None);
        }
        Ok(())
    })
}

fn unregister(s: &mut State, id: Uuid) -> Result<Vm, LabError> {
    let vm = s.vm(id)?;
    if vm.power.holds_disks() {
        return Err(LabError::refused(&vm.name, 32775, "the VM is running"));
    }

    let vm = s.vms.remove(&id).ok_or_else(|| LabError::unknown("VM", id))?;
    if let Some(steady) = &vm.steady {
        steady.stop.cancel();
    }
    remove_vm_files(&vm);
    s.notify(Some(&vm.host), DELETED, classes::computer_system(&vm), None);
    Ok(vm)
}
