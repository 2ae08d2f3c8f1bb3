//! Turns a recovery point into disks, and disks into a VM.
//!
//! | module | job |
//! | --- | --- |
//! | `check` | the checks before anything is changed |
//! | `write` | writes the disks |
//! | `register` | has the hypervisor make the VM, or replace one |
//! | `start` | starts the VM |
//! | `finish` | removes what a restore leaves behind |
//! | `progress` | what an attempt records for the next one |
//! | `without_vm` | restores that make no VM |
//! | [`standby`] | keeps standby VMs, and starts them |

mod check;
mod context;
mod error;
mod finish;
mod progress;
mod register;
pub mod standby;
mod start;
mod steps;
mod without_vm;
mod write;

use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) use context::{RestoreContext, hypervisor_of};
pub use error::RestoreError;
pub use outrider_hypervisor::ImageKind;
pub use outrider_hypervisor::layout::LAYOUT_FILE;
use outrider_hypervisor::paths;
use outrider_proto::ids::{ChunkId, VmGuid, VmKey, VmRole};
use outrider_proto::manifest::Manifest;
use outrider_proto::rpc;
use outrider_proto::seal::Sealer;
use outrider_repository::{ReadBackend, get_one};
pub use without_vm::device::{DeviceRefusal, TargetDevice};
pub use without_vm::export::{TreeFile, export_disk, export_disks, export_tree};
pub use write::machine::MachinePoint;

use self::check::inputs::{self, RestoreInputs};
pub(crate) use self::check::preview;
use self::check::{guardians, location};
use self::finish::{test_vm, undo};
pub(crate) use self::progress::host_record;
use self::register::planned_vms;
pub(crate) use self::start::screenshots;
use self::steps::VmRestore;
pub(crate) use self::without_vm::{guest_files, read_test, single_disk};
use self::write::zero_lost;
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
    context: &RestoreContext,
    message: &rpc::JobLease,
    vm: VmKey,
    work: &rpc::RestoreWork,
    stats: &Arc<JobCounters>,
) -> JobOutcome {
    match work.discard {
        true => test_vm::run(context, message, vm, work, stats).await,
        false => {
            let attempt = Box::pin(restore(context, message, vm, work, stats));
            host_record::restore_once(context, work, attempt).await
        }
    }
}

/// Removes what earlier attempts of a restore wrote, which was given up.
pub(crate) async fn undo(
    context: &RestoreContext,
    vm: &VmKey,
    work: &rpc::RestoreWork,
) -> JobOutcome {
    host_record::undo_once(context, Box::pin(undo::run(context, vm, work))).await
}

async fn restore(
    context: &RestoreContext,
    message: &rpc::JobLease,
    vm: VmKey,
    work: &rpc::RestoreWork,
    stats: &Arc<JobCounters>,
) -> JobOutcome {
    let mut warnings = Vec::new();
    let (mut reader, mut work, mut lost) = (RestoreReader::of(context, stats), work.clone(), None);
    if work.zero_lost {
        context.phase("searching for lost data");
        match Box::pin(zero_lost::prepare(&mut reader, &mut work)).await {
            Ok(ranges) => lost = Some(ranges),
            Err(error) => return JobOutcome::failed(error, message.attempt <= 1),
        }
    }
    let result = restore_vm(context, message, &vm, &work, &reader, &mut warnings).await;
    let restored = |guid| Some(VmKey { realm: vm.realm.clone(), guid, role: VmRole::Primary });
    let mut outcome = match result {
        Ok(RestoreResult { guid, clean, summary }) => JobOutcome {
            data_safe: true,
            host_clean: clean,
            restored_vm: restored(guid),
            warnings,
            error: None,
            summary,
            sender: crate::job::DeferredAnswer::default(),
            standby: None,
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
    };
    if let Some(lost) = lost.filter(|_| outcome.restored_vm.is_some()) {
        zero_lost::report(&mut outcome, &lost, message.attempt > 1);
    }
    outcome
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
    context: &RestoreContext,
    message: &rpc::JobLease,
    vm: &VmKey,
    work: &rpc::RestoreWork,
    reader: &RestoreReader,
    warnings: &mut Vec<String>,
) -> Result<RestoreResult, RestoreFailure> {
    context.phase("reading the manifest");
    let manifest = inputs::manifest(&context.hypervisor, reader, work).await?;
    let inputs = RestoreInputs::of(context, reader, &manifest, work);
    context.phase("planning");
    let facts = context.hypervisor.host_facts().await?;
    warnings.extend(inputs.check_options(&facts)?);
    let roots = context.hypervisor.storage_roots().await?;
    if message.attempt > 1 {
        remove_planned(context, &manifest, work, &roots).await?;
    }
    let inventory = context.hypervisor.inventory().await?;
    let target = inputs.locate(inventory, &roots, context.lease.job()).await?;
    warnings.extend(context.hypervisor.folder_warning(&target.folder));
    // An attempt that finds the old VM stopped has to go on, whatever the host lacks.
    let has_begun = target
        .progress
        .as_ref()
        .is_some_and(|progress| progress.stopped.is_some() || progress.replaced.is_some());
    let replaces = target.replaces.is_some() && !has_begun;
    let new = inputs.new_vm(&target, inputs.config().await?);
    if replaces {
        inputs.check_startable(&context.hypervisor.restore_effects(&new).await?.missing, true)?;
    }
    warnings
        .extend(guardians::provide(inputs, Some(&context.lease), &facts, replaces).await?.note());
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
    let mut restore = VmRestore::new(context, inputs, target, new);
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

/// Removes the planned VM that an attempt left when its agent died. It has the name of the VM that
/// is to be restored, and would be in its way.
async fn remove_planned(
    context: &RestoreContext,
    manifest: &Manifest,
    work: &rpc::RestoreWork,
    roots: &[(PathBuf, u64)],
) -> Result<(), JobError> {
    let name = match work.target_name.as_str() {
        "" => manifest.vm_name.clone(),
        name => name.to_owned(),
    };
    let (work, roots, job) = (work.clone(), roots.to_vec(), context.lease.job());
    let begun = blocking(move || location::begun(&work, &name, &roots, job)).await??;
    if let Some((folder, _)) = begun {
        context.lease.wait_to_mutate().await?;
        planned_vms::remove(&context.hypervisor, &context.lease, &folder).await?;
    }
    Ok(())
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
