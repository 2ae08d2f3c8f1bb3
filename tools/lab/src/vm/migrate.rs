//! Migrations inside the cluster. Agents see the changes of owner and host in either order.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_disk::DiskChain;
use outrider_disk::merge::set_parent;
use uuid::Uuid;

use crate::cluster::Cluster;
use crate::config::CheckpointOnMigration;
use crate::control::MigrationKind;
use crate::control::Quirk;
use crate::error::LabError;
use crate::host;
use crate::model::{Busy, CREATED, DELETED, Migration, Power, State};
use crate::vm::{checkpoint, definition, merge, rct};
use crate::wmi::classes;

/// The cluster's error code for a group with a locked resource.
const LOCKED: u32 = 5960;

/// Moves a VM to another host, and returns when the migration has ended.
pub(crate) async fn migrate(
    cluster: &Arc<Cluster>,
    vm: Uuid,
    target: &str,
    kind: MigrationKind,
) -> Result<(), LabError> {
    let source = cluster.change(|s| begin(s, vm, target))?;
    let moved = go(cluster, vm, &source, target, kind).await;
    cluster.change(|s| {
        // If the source host crashed during the migration, that has already ended it.
        if let Ok(found) = s.vm_mut(vm) {
            found.migration = None;
            s.announce_vm(vm);
            s.announce_group(vm, None);
        }
    });
    moved
}

fn begin(s: &mut State, id: Uuid, target: &str) -> Result<String, LabError> {
    let host = s.hosts.get(target).ok_or_else(|| LabError::unknown("host", target))?;
    if !host.up || host.paused {
        return Err(LabError::refused(target, 5957, "the host is down or paused"));
    }
    let vm = s.vm(id)?;
    if vm.host == target {
        return Err(LabError::refused(&vm.name, 5023, format!("the VM is on {target} already")));
    }
    if vm.migration.is_some() {
        return Err(LabError::refused(&vm.name, 5908, "the group is moving already"));
    }
    if let Some((_, why)) = s.obstacle(vm) {
        return Err(LabError::refused(&vm.name, LOCKED, why));
    }
    if s.checkpoint_on_migration == CheckpointOnMigration::Blocks
        && vm.recovery_checkpoint().is_some()
    {
        return Err(LabError::refused(&vm.name, LOCKED, "the VM is being backed up"));
    }
    let source = vm.host.clone();
    s.vm_mut(id)?.migration = Some(Migration { target: target.to_owned(), planned: false });
    s.announce_group(id, None);
    Ok(source)
}

async fn go(
    cluster: &Arc<Cluster>,
    id: Uuid,
    source: &str,
    target: &str,
    kind: MigrationKind,
) -> Result<(), LabError> {
    let step = cluster.config.delays.migration_ms;
    cluster.pause(step).await;
    cluster.change(|s| {
        still_moving(s, id, target)?;
        let vm = s.vm_mut(id)?;
        vm.migration = Some(Migration { target: target.to_owned(), planned: true });
        let planned = classes::planned_system(vm, target);
        s.announce_vm(id);
        s.notify(Some(target), CREATED, planned, None);
        Ok::<_, LabError>(())
    })?;
    let was = cluster.read(|s| s.vm(id).map(|vm| vm.power))?;
    if kind == MigrationKind::Quick && was.holds_disks() {
        let inner = cluster.clone();
        cluster.blocking(move || host::power(&inner, id, Power::Saved)).await??;
    }
    cluster.pause(step).await;
    let io = cluster.read(|s| s.vm(id).map(|vm| vm.io.clone()))?;
    cluster.blocking(move || io.lock().coarsen(rct::AFTER_MOVE)).await?;

    let owner_first = cluster.change(|s| s.rng.below(2) == 0);
    if owner_first {
        cluster.change(|s| hand_over_group(s, id, target))?;
        cluster.pause(step).await;
    }
    let lost = cluster.change(|s| hand_over_vm(s, id, source, target))?;
    if kind == MigrationKind::Quick && was.holds_disks() {
        let inner = cluster.clone();
        cluster.blocking(move || host::power(&inner, id, was)).await??;
    }
    if !owner_first {
        cluster.pause(step).await;
        cluster.change(|s| hand_over_group(s, id, target))?;
    }
    if let Some(merge) = lost {
        merge::start(cluster, id, merge);
        let inner = cluster.clone();
        cluster.blocking(move || checkpoint::forget_marks(&inner, id)).await??;
    }
    Ok(())
}

/// Fails if a crash of the source or of the target has ended the migration.
fn still_moving(s: &State, id: Uuid, target: &str) -> Result<(), LabError> {
    let vm = s.vm(id)?;
    if vm.migration.is_none() {
        return Err(LabError::refused(&vm.name, 5908, "the migration ended when the source died"));
    }
    if s.hosts.get(target).is_none_or(|h| !h.up) {
        return Err(LabError::refused(&vm.name, 5908, "the migration ended when the target died"));
    }
    Ok(())
}

fn hand_over_group(s: &mut State, id: Uuid, target: &str) -> Result<(), LabError> {
    still_moving(s, id, target)?;
    let before = s.vm_mut(id)?.owner.replace(target.to_owned());
    s.vm_mut(id)?.before.owner.clone_from(&before);
    match before {
        Some(before) => s.announce_group(id, Some(&before)),
        // A VM that is not clustered has no group.
        None => s.vm_mut(id)?.owner = None,
    }
    Ok(())
}

/// Realizes the VM on the target host. Returns the merge of a checkpoint that was lost in the
/// migration.
fn hand_over_vm(
    s: &mut State,
    id: Uuid,
    source: &str,
    target: &str,
) -> Result<Option<u64>, LabError> {
    still_moving(s, id, target)?;
    let loses = s.checkpoint_on_migration == CheckpointOnMigration::Lost;
    let merge = s.next();
    let vm = s.vm_mut(id)?;
    let gone = classes::computer_system(vm);
    let planned = classes::planned_system(vm, target);
    vm.host = target.to_owned();
    vm.before.host = Some(source.to_owned());
    let lost = match vm.recovery_checkpoint().map(|c| c.id) {
        Some(checkpoint) if loses => Some(checkpoint::take_out(vm, checkpoint, None, merge)?),
        _ => None,
    };
    let realized = classes::computer_system(vm);
    s.notify(Some(target), DELETED, planned, None);
    s.notify(Some(target), CREATED, realized, None);
    s.notify(Some(source), DELETED, gone, None);
    Ok(lost)
}

/// Moves a VM's files to another CSV. Blocks.
pub(crate) fn storage(cluster: &Cluster, id: Uuid, csv: &str) -> Result<(), LabError> {
    let folder = cluster.read(|s| {
        let volume =
            s.csvs.iter().find(|c| c.name == csv).ok_or_else(|| LabError::unknown("CSV", csv))?;
        Ok::<_, LabError>(volume.path.join(s.vm(id)?.folder.file_name().unwrap_or_default()))
    })?;
    storage_to(cluster, id, &folder)
}

/// Moves a VM's files into a folder, with those of its checkpoints. Agents that have the old files
/// open can go on reading them. Blocks.
pub(crate) fn storage_to(cluster: &Cluster, id: Uuid, folder: &Path) -> Result<(), LabError> {
    let io = cluster.change(|s| {
        let vm = s.vm(id)?;
        if let Some((code, why)) = s.obstacle(vm) {
            return Err(LabError::refused(&vm.name, code, why));
        }
        if folder == vm.folder {
            return Err(LabError::refused(&vm.name, 32775, "the VM is there already"));
        }
        let vm = s.vm_mut(id)?;
        vm.busy = Some(Busy::MovingStorage);
        let io = vm.io.clone();
        s.announce_vm(id);
        Ok(io)
    })?;
    let mut io = io.lock();
    let moved = move_disks(cluster, &mut io, id, folder);
    cluster.change_vm(id, |vm| vm.busy = None)?;
    moved
}

fn move_disks(
    cluster: &Cluster,
    io: &mut crate::vm::disks::VmIo,
    id: Uuid,
    folder: &Path,
) -> Result<(), LabError> {
    std::fs::create_dir_all(folder).map_err(LabError::io("make the folder", folder))?;
    let (mut disks, mut checkpoints, runs) = cluster.read(|s| {
        let vm = s.vm(id)?;
        Ok::<_, LabError>((vm.disks.clone(), vm.checkpoints.clone(), vm.power.holds_disks()))
    })?;
    io.close_all()?;

    let mut copies = BTreeMap::new();
    for disk in &mut disks {
        copy_chain(&mut disk.chain, folder, &mut copies)?;
    }
    for frozen in checkpoints.iter_mut().flat_map(|checkpoint| &mut checkpoint.disks) {
        copy_chain(&mut frozen.chain, folder, &mut copies)?;
        frozen.path = copies.get(&frozen.path).unwrap_or(&frozen.path).clone();
    }

    if !cluster.read(|s| s.has_quirk(Quirk::IdsSurviveStorageMove)) {
        io.forget_all();
    }
    if runs {
        io.open_all(&disks)?;
    }
    cluster.change(|s| {
        let vm = s.vm_mut(id)?;
        definition::remove_vm_files(vm);
        for checkpoint in &vm.checkpoints {
            definition::remove_checkpoint_files(vm, checkpoint.id);
        }

        vm.disks = disks;
        vm.checkpoints = checkpoints;
        vm.folder = folder.to_owned();

        definition::write_vm_files(vm)?;
        for checkpoint in &vm.checkpoints {
            definition::write_checkpoint_files(vm, checkpoint.id)?;
        }
        s.announce_vm(id);
        Ok::<_, LabError>(())
    })?;

    for path in copies.keys() {
        std::fs::remove_file(path).map_err(LabError::io("remove", path))?;
    }
    Ok(())
}

/// Copies those files of a chain that `copies` lacks, and makes the chain name the copies.
fn copy_chain(
    chain: &mut [PathBuf],
    folder: &Path,
    copies: &mut BTreeMap<PathBuf, PathBuf>,
) -> Result<(), LabError> {
    let mut parent: Option<PathBuf> = None;
    for file in chain {
        let copy = folder.join(file.file_name().unwrap_or_default());
        if *file != copy && copies.insert(file.clone(), copy.clone()).is_none() {
            DiskChain::open(&*file)?;
            std::fs::copy(&*file, &copy).map_err(LabError::io("copy the disk", &*file))?;
            if let Some(parent) = &parent {
                set_parent(&copy, parent)?;
            }
        }
        file.clone_from(&copy);
        parent = Some(copy);
    }
    Ok(())
}
