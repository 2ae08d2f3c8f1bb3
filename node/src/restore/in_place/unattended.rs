//! The writes on which no job works: the agent settles them by itself, and lists what remains.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{Hypervisor, InPlaceHost};
use outrider_proto::ids::VmGuid;

use super::commit::VmCommit;
use super::record::{Phase, RecordFile, RecordedDisk, WriteRecord};
use crate::job::{JobError, JobOutcome, record_file};
use crate::restore::{RestoreContext, blocking};
use crate::state_dir::ROLLBACKS;

/// What a rollback or a failback has left on this host.
pub(crate) struct UnfinishedWrite {
    pub(crate) vm: VmGuid,
    pub(crate) vm_name: String,
    /// Its hidden disks and its logs.
    pub(crate) files: Vec<PathBuf>,
    /// Whether the VM cannot start.
    pub(crate) blocks_start: bool,
    /// What has happened, and what to do.
    pub(crate) explanation: String,
}

/// A record that has work to do.
struct OpenRecord {
    vm: VmGuid,
    /// `None`: the hypervisor does not list the VM.
    listed_name: Option<String>,
    path: PathBuf,
    /// As it was read without its lock.
    record: WriteRecord,
}

/// Discards or completes each write on which no job works. It starts no VM: the operator may have
/// recovered it elsewhere meanwhile. Returns whether a later call has anything left to try.
pub(crate) async fn settle_all(
    hypervisor: &dyn Hypervisor,
    state_dir: &Path,
    lease: &Lease,
) -> Result<bool, JobError> {
    let Some(host) = in_place_host(hypervisor) else { return Ok(false) };
    let mut has_rest = false;

    for open in open_records(hypervisor, host, state_dir).await? {
        let OpenRecord { vm, listed_name, path, .. } = open;
        let Some(file) = RecordFile::try_lock(path).await? else {
            has_rest = true;
            continue;
        };
        let commit = VmCommit { hypervisor, host, lease, state_dir, vm, file };
        let Some(mut record) = commit.file.read().await?.filter(WriteRecord::has_files) else {
            continue;
        };

        let is_deleted = listed_name.is_none() && hypervisor.capabilities().lists_stopped_vms;
        let settled = if is_deleted && is_absent(hypervisor, vm).await {
            commit.abandon(&mut record).await
        } else {
            Box::pin(commit.settle(&mut record)).await
        };
        if let Err(error) = settled {
            tracing::warn!(%vm, %error, "cannot settle a {} yet; will retry", record.kind());
            has_rest = true;
        }
    }
    Ok(has_rest)
}

/// What writes into existing disks have on this host. The leader knows on which of them a job works.
pub(crate) async fn unfinished(
    hypervisor: &Arc<dyn Hypervisor>,
    state_dir: &Path,
) -> Result<Vec<UnfinishedWrite>, JobError> {
    let Some(host) = in_place_host(&**hypervisor) else { return Ok(Vec::new()) };
    let mut writes = Vec::new();

    for open in open_records(&**hypervisor, host, state_dir).await? {
        let OpenRecord { vm, listed_name, record, .. } = open;
        let vm_name = listed_name.unwrap_or(record.vm_name.clone());
        writes.push(blocking(move || describe(vm, vm_name, &record)).await?);
    }
    Ok(writes)
}

/// Runs a restore that replaces a VM. An unfinished write into that VM is settled first, or else ends
/// with the VM. Nothing renames its disks in between.
pub(crate) async fn during_replacement(
    context: &RestoreContext,
    old_vm: Option<VmGuid>,
    replacement: impl Future<Output = JobOutcome>,
) -> JobOutcome {
    let Some(commit) = lock_unfinished(context, old_vm).await else { return replacement.await };
    let Ok(Some(mut record)) = commit.file.read().await else { return replacement.await };

    if let Err(error) = Box::pin(commit.settle(&mut record)).await {
        tracing::warn!(%error, "cannot settle a {}; replacing its VM regardless", record.kind());
    }

    let outcome = replacement.await;
    if outcome.restored_vm.is_some() {
        let ended = async {
            if !record.phase.is_final() {
                commit.abandon(&mut record).await?;
            }
            commit.file.remove_if_settled().await
        };
        if let Err(error) = ended.await {
            tracing::warn!(%error, "cannot end the record of the replaced VM");
        }
    }
    outcome
}

/// `None` unless the VM is on this host, and has such a write.
async fn lock_unfinished(context: &RestoreContext, vm: Option<VmGuid>) -> Option<VmCommit<'_>> {
    let hypervisor = &*context.hypervisor;
    let (host, vm) = in_place_host(hypervisor).zip(vm)?;

    if !RecordFile::may_hide_disks(host, &context.state_dir, vm).await.ok()? {
        return None;
    }
    context.lease.wait_to_mutate().await.ok()?;
    VmCommit::open(hypervisor, host, context, vm).await.ok()
}

fn in_place_host(hypervisor: &dyn Hypervisor) -> Option<&dyn InPlaceHost> {
    let rollback_host = hypervisor.rollback_host().map(|host| host as &dyn InPlaceHost);
    rollback_host.or(hypervisor.standby_host().map(|host| host as &dyn InPlaceHost))
}

async fn is_absent(hypervisor: &dyn Hypervisor, vm: VmGuid) -> bool {
    hypervisor.local_vm(vm).await.is_err_and(|error| error.is_absent())
}

/// One VM whose record cannot be read does not hide those of the others.
async fn open_records(
    hypervisor: &dyn Hypervisor,
    host: &dyn InPlaceHost,
    state_dir: &Path,
) -> Result<Vec<OpenRecord>, JobError> {
    let local_records = record_file::list(state_dir.join(ROLLBACKS)).await?;
    let local_vms =
        local_records.iter().filter_map(|path| path.file_stem()?.to_str()?.parse().ok());
    let mut vms = BTreeMap::from_iter(local_vms.map(|vm: VmGuid| (vm, None)));

    let listed_vms = hypervisor.inventory().await?.vms.into_iter().filter(|vm| vm.realized);
    vms.extend(listed_vms.map(|vm| (vm.guid, Some(vm.name))));

    let mut records = Vec::new();
    for (vm, listed_name) in vms {
        let path = match RecordFile::locate(host, state_dir, vm).await {
            Err(JobError::Hypervisor(error)) if error.is_absent() => continue,
            path => path?,
        };

        match record_file::read::<WriteRecord>(path.clone()).await {
            Ok(Some(record)) if record.has_files() => {
                records.push(OpenRecord { vm, listed_name, path, record });
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%vm, %error, "cannot read the record of a rollback"),
        }
    }
    Ok(records)
}

/// Blocks.
fn describe(vm: VmGuid, vm_name: String, record: &WriteRecord) -> UnfinishedWrite {
    let image_disks = record.disks.iter().filter(|disk| !disk.is_device);
    let mut files = Vec::from_iter(image_disks.map(RecordedDisk::hidden_path));
    files.retain(|file| file.exists());
    let blocks_start = record.phase != Phase::Preparing || !files.is_empty();

    let staged_files = record.disks.iter().flat_map(|disk| disk.write.files());
    files.extend(staged_files.filter(|file| file.exists()).cloned());

    let kind = record.kind();
    let explanation = match record.phase {
        Phase::Mixed => record.mixture(&vm_name),
        Phase::Preparing => format!(
            "a {kind} of VM {vm_name:?} was interrupted before it changed the disks, and the agent \
             removes its files by itself"
        ),
        _ => format!(
            "VM {vm_name:?} cannot start until its {kind} is complete, which the agent keeps \
             trying by itself: check that the disks' volume is online and has free space, and \
             leave the files as they are"
        ),
    };
    UnfinishedWrite { vm, vm_name, files, blocks_start, explanation }
}
