//! Turns a recovery point into disks, and disks into a VM.
//!
//! | file | job |
//! | --- | --- |
//! | `export` | writes a point's disks into a folder, without a VM |
//! | `disk` | writes a tree of chunks to a sparse disk file and checks every chunk against its id |
//! | `old_disk` | reads what did not change from the disk that is replaced |
//! | `disks` | writes all disks of a restore, and continues inside one after a crash |
//! | `takeover` | lets another host continue if this one goes down meanwhile |
//! | `disk_files` | which disk files are written, and which are children of which (pure) |
//! | `plan` | obstacles on this host, found before anything is written (pure) |
//! | `target` | the place of a restored VM, and what is in its way |
//! | `steps` | the steps of a restore |
//! | `guardians` | sees that this host can open the VM's virtual TPM |
//! | `single_disk` | writes one disk of a point, and attaches it to a VM |
//! | `boot` | checks whether the restored VM boots |
//! | `screenshots` | keeps the screen of a test restore's VM, and gives it to the leader |
//! | `instant_recovery` | runs the VM from its recovery point while its disks are written |
//! | `test_restore` | removes the VM of a test restore |
//! | `undo` | ends a restore that was given up: its files go, and a VM that it was to replace is there again |
//! | `cleanup` | removes the files that a restore wrote, and no others |
//! | `replace` | replaces a VM so that one of the two always exists |
//! | `planned_vms` | what an interrupted definition of a VM left |
//! | `private_folder` | folders on the host for what was read from a guest |
//! | `progress_file` | the progress of a restore, for a later attempt after a crash |
//! | `host_record` | keeps a restore from starting over when its progress file is out of reach, or already removed |

mod boot;
mod cleanup;
mod disk;
mod disk_files;
mod disks;
mod error;
mod export;
mod guardians;
pub(crate) mod guest_files;
pub(crate) mod host_record;
mod instant_recovery;
mod old_disk;
mod plan;
mod planned_vms;
mod private_folder;
mod progress_file;
mod replace;
pub(crate) mod screenshots;
pub(crate) mod single_disk;
mod steps;
mod takeover;
mod target;
mod test_restore;
mod undo;

use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use error::RestoreError;
pub use export::{TreeFile, export_disk, export_disks, export_tree};
pub use outrider_hypervisor::ImageKind;
use outrider_hypervisor::{CheckpointTrees, Hypervisor, Inventory, paths};
use outrider_proto::ids::{ChunkId, VmGuid, VmKey, VmRole};
use outrider_proto::manifest::Manifest;
use outrider_proto::model::parse;
use outrider_proto::rpc;
use outrider_proto::seal::Sealer;
use outrider_repository::{ReadBackend, get_one};

use crate::job::{JobContext, JobError, JobOutcome};
use crate::pipeline::{JobCounters, PoolError, WorkerPool};

/// Folders of a restored VM.
const DISKS_FOLDER: &str = "Virtual Hard Disks";
const DEFINITION_FOLDER: &str = "Virtual Machines";
const CHECKPOINTS_FOLDER: &str = "Snapshots";

/// Reads and decrypts chunks from storage.
#[derive(Clone)]
pub struct RestoreReader {
    /// Client of the storage tier, with a ticket that permits reading data.
    pub store: Arc<dyn ReadBackend>,
    /// Decrypts records with the keys of the dedup domain.
    pub sealer: Sealer,
    /// Worker threads and the budget of bytes in flight.
    pub pool: WorkerPool,
    /// How much of the disks is to be read (`changed_bytes`) and was read (`read_bytes`).
    pub stats: Arc<JobCounters>,
}

impl RestoreReader {
    fn of(context: &JobContext, stats: &Arc<JobCounters>) -> Self {
        Self {
            store: context.store.clone(),
            sealer: context.sealer.clone(),
            pool: context.pool.clone(),
            stats: stats.clone(),
        }
    }
}

/// Reads a manifest.
///
/// # Errors
/// [`RestoreError`].
pub async fn fetch_manifest(reader: &RestoreReader, id: ChunkId) -> Result<Manifest, RestoreError> {
    let record = get_one(&*reader.store, id).await?;
    Ok(Manifest::open(&reader.sealer, &record)?)
}

pub(crate) async fn run(
    context: &JobContext,
    message: &rpc::JobLease,
    vm: VmKey,
    work: &rpc::RestoreWork,
    stats: &Arc<JobCounters>,
) -> JobOutcome {
    match work.discard {
        true => test_restore::run(context, message, vm, work, stats).await,
        false => {
            let attempt = Box::pin(restore(context, message, vm, work, stats));
            host_record::restore_once(context, work, attempt).await
        }
    }
}

/// Removes what earlier attempts of a restore wrote, which was given up.
pub(crate) async fn undo(context: &JobContext, vm: &VmKey, work: &rpc::RestoreWork) -> JobOutcome {
    host_record::undo_once(context, Box::pin(undo::run(context, vm, work))).await
}

async fn restore(
    context: &JobContext,
    message: &rpc::JobLease,
    vm: VmKey,
    work: &rpc::RestoreWork,
    stats: &Arc<JobCounters>,
) -> JobOutcome {
    let mut warnings = Vec::new();
    let reader = RestoreReader::of(context, stats);
    let result = restore_vm(context, message, &vm, work, &reader, &mut warnings).await;
    let restored = |guid| Some(VmKey { realm: vm.realm.clone(), guid, role: VmRole::Primary });
    match result {
        Ok(RestoreResult { guid, clean, summary }) => JobOutcome {
            data_safe: true,
            host_clean: clean,
            restored_vm: restored(guid),
            warnings,
            error: None,
            summary,
        },
        Err(RestoreFailure { error, made, clean }) => JobOutcome {
            // If the VM exists but could not be started, the restore has failed. If it was started
            // and does not boot, the restore is complete: its bytes are those of the point.
            data_safe: matches!(error, JobError::NotBooted(_)),
            host_clean: clean,
            restored_vm: made.and_then(restored),
            warnings,
            error: Some(error),
            ..JobOutcome::default()
        },
    }
}

/// The result of a successful restore.
struct RestoreResult {
    guid: VmGuid,
    /// Whether the restore left nothing on the host except the VM.
    clean: bool,
    summary: String,
}

/// Why a restore failed, and the VM that exists nevertheless.
struct RestoreFailure {
    error: JobError,
    made: Option<VmGuid>,
    /// Whether the restore left nothing on the host except that VM.
    clean: bool,
}

impl<E: Into<JobError>> From<E> for RestoreFailure {
    fn from(error: E) -> Self {
        Self { error: error.into(), made: None, clean: true }
    }
}

async fn restore_vm(
    context: &JobContext,
    message: &rpc::JobLease,
    vm: &VmKey,
    work: &rpc::RestoreWork,
    reader: &RestoreReader,
    warnings: &mut Vec<String>,
) -> Result<RestoreResult, RestoreFailure> {
    context.phase("reading the manifest");
    let manifest_id: ChunkId = parse("RestoreWork", "manifest_id", &work.manifest_id)?;
    let manifest = fetch_manifest(reader, manifest_id).await?;
    if manifest.point.to_string() != work.point_id {
        return Err(JobError::Unrestorable(format!(
            "manifest {} describes recovery point {}, not {}",
            manifest_id.short(),
            manifest.point,
            work.point_id
        ))
        .into());
    }
    let manifest = match work.checkpoint.as_str() {
        "" => manifest,
        wanted => manifest.at(wanted).map_err(|e| JobError::HostUnsuitable(e.to_string()))?,
    };
    context.phase("planning");
    let facts = context.hypervisor.host_facts().await?;
    warnings.extend(plan::check(&manifest, work, &facts, &context.host)?);
    boot::check_supported(context.hypervisor.as_ref(), work)?;
    instant_recovery::check_supported(context.hypervisor.as_ref(), &manifest, work)?;
    if work.with_checkpoints && !manifest.tree.checkpoints.is_empty() {
        checkpoint_trees(context.hypervisor.as_ref())?;
    }
    if let Some(why) = context.hypervisor.path_obstacle(Path::new(&work.target_folder)) {
        return Err(JobError::HostUnsuitable(why).into());
    }
    let roots = context.hypervisor.storage_roots().await?;
    if message.attempt > 1 {
        remove_planned(context, &manifest, work, &roots).await?;
    }
    let inventory = context.hypervisor.inventory().await?;
    if work.keep_guid {
        check_guid_is_free(context, &manifest, &inventory).await?;
    }
    let target = {
        let (manifest, work, job) = (manifest.clone(), work.clone(), context.lease.job());
        let roots = roots.clone();
        let choose = move || target::choose(&manifest, &work, &inventory, &roots, job);
        blocking(choose).await??
    };
    let files = target.files(&manifest, work, |disk| steps::extension(context, work, disk));
    if let Some(why) = files.iter().find_map(|file| context.hypervisor.path_obstacle(file)) {
        return Err(JobError::HostUnsuitable(why).into());
    }
    warnings.extend(context.hypervisor.folder_warning(&target.folder));
    let replaces = target.replaces.is_some();
    warnings.extend(guardians::provide(context, &manifest, work, &facts, replaces).await?);
    if work.keep_guid || target.replaces == Some(manifest.vm.guid) {
        // Existing change tracking of these disks does not record what is written now.
        context
            .coordinator
            .raise_incarnation(rpc::RaiseIncarnationRequest {
                job_id: context.lease.job().to_string(),
                lease_epoch: context.lease.epoch().0,
                vm: message.vm.clone(),
                why: format!("restore of recovery point {} for VM {}", manifest.point, vm),
            })
            .await?;
    }
    let mut restore = steps::VmRestore::new(context, reader, &manifest, target, work);
    restore.on_shared_volume = context.hypervisor.capabilities().shared_storage
        && roots.iter().any(|(root, _)| paths::is_within(&restore.target.folder, root));
    let made = restore.run().await;
    if let Err(error) = &made
        && !work.discard
    {
        restore.clean_up(error).await;
    }
    warnings.append(&mut restore.notes);
    let (clean, vm) = (restore.clean, restore.progress.made);
    let summary = std::mem::take(&mut restore.summary);
    made.map(|guid| RestoreResult { guid, clean, summary }).map_err(|error| RestoreFailure {
        error,
        made: vm,
        clean,
    })
}

fn checkpoint_trees(hypervisor: &dyn Hypervisor) -> Result<&dyn CheckpointTrees, JobError> {
    hypervisor.checkpoint_trees().ok_or_else(|| {
        JobError::HostUnsuitable(
            "this host's hypervisor cannot restore checkpoints: restore the VM without them".into(),
        )
    })
}

/// Removes the planned VM that an attempt left when its agent died. It has the name of the VM that
/// is to be restored, and would be in its way.
async fn remove_planned(
    context: &JobContext,
    manifest: &Manifest,
    work: &rpc::RestoreWork,
    roots: &[(PathBuf, u64)],
) -> Result<(), JobError> {
    let name = match work.target_name.as_str() {
        "" => manifest.vm_name.clone(),
        name => name.to_owned(),
    };
    let (work, roots, job) = (work.clone(), roots.to_vec(), context.lease.job());
    let begun = blocking(move || target::begun(&work, &name, &roots, job)).await??;
    if let Some((folder, _)) = begun {
        context.lease.wait_to_mutate().await?;
        planned_vms::remove(context, &folder).await?;
    }
    Ok(())
}

/// Refuses a GUID that a VM on another host has: the cluster and all tools would take the two for
/// one VM.
async fn check_guid_is_free(
    context: &JobContext,
    manifest: &Manifest,
    inventory: &Inventory,
) -> Result<(), JobError> {
    let guid = manifest.vm.guid;
    let here = inventory.vms.iter().any(|vm| vm.guid == guid && vm.realized);
    let Some(cluster) = context.hypervisor.cluster() else { return Ok(()) };
    match cluster.owner_of(guid).await? {
        Some(owner) if !here && !owner.eq_ignore_ascii_case(&context.host) => {
            Err(JobError::TargetTaken(format!(
                "VM {:?} ({guid}) runs on host {owner}: restore it there, or with a new GUID here",
                manifest.vm_name
            )))
        }
        _ => Ok(()),
    }
}

/// The file name, without any folder that the manifest might contain.
fn safe_name(name: &str, otherwise: &str) -> String {
    let name = name.rsplit(['/', '\\']).next().unwrap_or_default();
    if name.is_empty() || name.starts_with('.') { otherwise.to_owned() } else { name.to_owned() }
}

/// Removes a file; returns whether it no longer exists. Blocks.
fn remove_file(path: &Path) -> bool {
    match std::fs::remove_file(path) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(path = %path.display(), error = %e, "cannot remove a file of a failed restore");
            false
        }
        _ => true,
    }
}

/// Runs blocking file operations on another thread: a paused volume must not block the async
/// runtime.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, PoolError> {
    let span = tracing::Span::current();
    outrider_process::runtime::blocking::spawn(move || span.in_scope(work))
        .await
        .map_err(|_| PoolError)
}
