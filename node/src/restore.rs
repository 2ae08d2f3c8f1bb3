//! The restore of a VM, divided into phases.
//!
//! ```text
//! request -> check: host, location, space -> write: definition, trial import, disks
//!     -> register: a new VM, or in the place of an old one -> start -> finish: remove what was replaced
//! ```
//! An instant recovery exports the disks instead of writing them, and hydrates them after the start.
//! A test restore removes its VM at the end. A later attempt (with a new lease, after a crash or on
//! another host) finds the job's progress file in the VM's folder, and continues from there:
//!
//! | state found | action |
//! | --- | --- |
//! | no progress file | starts at the beginning, unless the host's record says that the VM exists |
//! | some disks are written | writes the others, and continues inside a partly written one |
//! | the old VM is stopped or removed | goes on replacing it, whatever the host lacks |
//! | the restored VM exists | completes its registration, and starts it |
//! | the host's record has an outcome | reports that outcome again |
//!
//! | module | job |
//! | --- | --- |
//! | `request` | the wire format's flags, parsed into what they mean (pure) |
//! | `check` | refuses what cannot succeed, and chooses the location; a dry run ends here |
//! | `write` | the configuration files and the disks |
//! | `register` | has the hypervisor make the VM, and replaces an existing one |
//! | `start` | the start, the boot check, and the hydration of an instant recovery |
//! | `finish` | deletes replaced files, removes a test VM, and cleans up after a failure |
//! | `halt` | halts a guest that is overwritten, and resumes it after an outage |
//! | `way_back` | has the state of a VM stored before it is overwritten |
//! | `space` | keeps every kind of restore from filling a volume |
//! | `attempt` | the state that the phases share |
//! | `progress` | what an attempt records for the next one |
//! | `reader` | reads manifests and chunks from storage |
//! | `files` | the layout of a VM's folder, and file operations that all phases use |
//! | `context`, `error` | the host's hypervisor, and the errors of writing a disk |
//! | `without_vm` | the other kinds: guest files, a single disk, exports, read tests |
//! | `rollback` | puts the disks of an existing VM back to a recovery point |
//! | `in_place` | writes only what differs into an existing disk, and does so atomically |
//! | [`standby`] | keeps standby VMs, and starts them |

mod attempt;
mod check;
mod context;
mod encryption;
mod error;
mod files;
mod finish;
pub(crate) mod halt;
pub(crate) mod in_place;
mod progress;
mod reader;
mod register;
pub(crate) mod request;
pub(crate) mod rollback;
pub(crate) mod space;
pub mod standby;
mod start;
mod way_back;
mod without_vm;
mod write;

use std::sync::Arc;

pub use outrider_hypervisor::ImageKind;
pub use outrider_hypervisor::layout::LAYOUT_FILE;
use outrider_proto::ids::{VmGuid, VmKey};
use outrider_proto::rpc;

use self::attempt::VmRestore;
use self::check::inputs::{self, RestoreInputs};
use self::check::location;
pub(crate) use self::check::preview;
pub(crate) use self::check::readings::PlanReadings;
pub(crate) use self::check::trial::PreviewTrials;
pub(crate) use self::context::{RestoreContext, hypervisor_of};
pub use self::encryption::decryption_risk;
pub use self::error::RestoreError;
use self::files::{
    CHECKPOINTS_FOLDER, DEFINITION_FOLDER, DISKS_FOLDER, blocking, disks_in, is_gone, remove_file,
    remove_if_empty, safe_name,
};
pub(crate) use self::finish::{kept_folders, left_files};
use self::finish::{test_vm, undo};
pub(crate) use self::progress::file::PROGRESS_FILE;
pub(crate) use self::progress::host_record;
pub use self::reader::{RestoreReader, fetch_manifest};
use self::request::{RestoreJob, RestoreMode, RestoreRequest, VmAction};
pub(crate) use self::start::screenshots;
pub use self::without_vm::device::{DeviceRefusal, TargetDevice};
pub use self::without_vm::export::{TreeFile, export_disk, export_disks, export_tree};
use self::without_vm::read_test;
pub use self::without_vm::read_test::restore_into;
pub(crate) use self::without_vm::{guest_files, single_disk};
use self::write::disk_files::DiskNames;
pub use self::write::machine::MachinePoint;
use self::write::{takeover, zero_lost};
use crate::job::{JobContext, JobError, JobOutcome};
use crate::pipeline::JobCounters;
use crate::postgres::test_restore as database_test;

/// Runs one attempt of a job.
pub(crate) async fn run(
    context: &JobContext,
    message: &rpc::JobLease,
    vm: &VmKey,
    job: &RestoreJob,
    stats: &Arc<JobCounters>,
) -> JobOutcome {
    let reader = RestoreReader::of(context, stats);

    match job {
        RestoreJob::Vm(action, request) => match RestoreContext::new(context) {
            Ok(context) => {
                Box::pin(run_for_vm(&context, message, vm, *action, request, reader)).await
            }
            // An earlier attempt may have run with another configuration, and left files.
            Err(no_hypervisor) => JobOutcome::failed(no_hypervisor, message.attempt <= 1),
        },
        RestoreJob::ReadTest(manifest) => read_test::run(context, &reader, *manifest).await,
        RestoreJob::EndReadTest => JobOutcome::succeeded(String::new()),
        RestoreJob::DatabaseTest(test) => database_test::run(context, &reader, test).await,
        RestoreJob::RemoveDatabaseTest(parent_folder) => {
            database_test::remove(context, parent_folder.as_deref()).await
        }
    }
}

async fn run_for_vm(
    context: &RestoreContext,
    message: &rpc::JobLease,
    vm: &VmKey,
    action: VmAction,
    request: &RestoreRequest,
    reader: RestoreReader,
) -> JobOutcome {
    match action {
        VmAction::Restore if request.is_test() => {
            if let Err(error) = test_vm::check_folders(context, request).await {
                // An earlier attempt may have made the VM while its folder was still there.
                return JobOutcome::failed(error, message.attempt <= 1);
            }

            let outcome = Box::pin(restore_point(context, message, vm, request, reader)).await;
            test_vm::remove_after(context, request, outcome).await
        }
        VmAction::Restore => {
            let attempt = Box::pin(async {
                let restoring = Box::pin(restore_point(context, message, vm, request, reader));
                let restoring = Box::pin(takeover::follow_vm(context, request, restoring));

                let old_vm = request.replacement.map(|old| old.named_vm.unwrap_or(vm.guid));
                let outcome = in_place::during_replacement(context, old_vm, restoring).await;
                kept_folders::report(context, outcome).await
            });
            host_record::restore_once(context, request, attempt).await
        }
        VmAction::RemoveTestVm => {
            test_vm::remove_after(context, request, JobOutcome::succeeded(String::new())).await
        }
        VmAction::Undo => {
            host_record::undo_once(context, Box::pin(undo::run(context, vm, request))).await
        }
    }
}

/// Restores the recovery point as it is, or on request with zeros in the place of its lost data.
async fn restore_point(
    context: &RestoreContext,
    message: &rpc::JobLease,
    vm: &VmKey,
    request: &RestoreRequest,
    mut reader: RestoreReader,
) -> JobOutcome {
    let mut request = request.clone();
    if message.attempt > 1 {
        // The VM of an instant recovery may be running from files with numbered names.
        match location::begun_by(context, &request).await {
            Ok(Some((_, progress))) if !progress.keeps_disk_names => {
                request.disk_names = DiskNames::Numbered;
            }
            Ok(_) => {}
            Err(error) => return JobOutcome::failed(error, false),
        }
    }

    let mut lost_ranges = None;
    if request.source.zeroes_lost_data {
        context.phase("searching for lost data");
        match Box::pin(zero_lost::prepare(&mut reader, &mut request.source)).await {
            Ok(ranges) => lost_ranges = Some(ranges),
            Err(error) => return JobOutcome::failed(error, message.attempt <= 1),
        }
    }

    let mut outcome = Box::pin(restore_vm(context, message, vm, &request, &reader)).await;

    if let Some(lost_ranges) = lost_ranges.filter(|_| outcome.restored_vm.is_some()) {
        zero_lost::report(&mut outcome, &lost_ranges, message.attempt > 1);
    }
    outcome
}

/// Checks the restore, runs its phases, and cleans up if one of them fails.
async fn restore_vm(
    context: &RestoreContext,
    message: &rpc::JobLease,
    vm: &VmKey,
    request: &RestoreRequest,
    reader: &RestoreReader,
) -> JobOutcome {
    context.phase("reading the manifest");
    let manifest = match inputs::manifest(&context.hypervisor, reader, request).await {
        Ok(manifest) => manifest,
        Err(error) => return JobOutcome::failed(error, true),
    };

    context.phase("planning");
    let request = &request.completed_by(&manifest);
    let inputs = RestoreInputs::of(context, reader, &manifest, request);
    let mut warnings = Vec::new();
    let checked = match Box::pin(check::run(context, message, inputs, &mut warnings)).await {
        Ok(checked) => checked,
        Err(error) => return JobOutcome { warnings, ..JobOutcome::failed(error, true) },
    };

    let mut restore = VmRestore::new(context, inputs, checked, warnings);
    let result = Box::pin(phases(&mut restore, vm)).await;

    // The caller removes everything of a test restore, whatever its result.
    if let Err(error) = &result
        && !request.is_test()
    {
        restore.clean_up(error).await;
    }
    restore.into_outcome(vm, result)
}

/// The phases that change the host. Each records its progress, and can be repeated after a crash.
async fn phases(restore: &mut VmRestore<'_>, original: &VmKey) -> Result<VmGuid, JobError> {
    let mode = restore.request.mode;
    restore.follow_original(original);

    let vm = if let Some(vm) = restore.progress.made {
        restore.resume_registered(vm).await?;
        vm
    } else {
        restore.revert_renames().await?;
        let kept_disks = restore.find_kept_disks().await?;

        // The disks may take hours, so the hypervisor gets to refuse the definition before them.
        restore.write_definition().await?;
        restore.try_definition().await?;
        restore.use_kept_disks(kept_disks).await?;

        restore.begin_way_back().await?;
        match mode {
            RestoreMode::Full | RestoreMode::Test => restore.write_disks_on_offer().await?,
            RestoreMode::Instant => restore.export().await?,
        }

        restore.register(original).await?
    };

    // From here on the VM may run, so no later attempt may start over and replace it.
    if mode != RestoreMode::Test {
        host_record::vm_defined(restore.context, &restore.target.folder).await;
    }
    register::completion::take_over_disks(
        restore.context,
        &restore.progress,
        vm,
        &mut restore.warnings,
    )
    .await?;
    restore.check_for_twin(vm).await?;

    match mode {
        RestoreMode::Full | RestoreMode::Test => restore.start(vm).await?,
        RestoreMode::Instant => restore.run_exported(vm).await?,
    }

    // The old files go last: if the restored VM does not boot, they are the way back.
    restore.remove_replaced().await?;

    // The removal of a test VM still needs the progress file.
    if mode != RestoreMode::Test {
        finish::remove_unused_folders(&restore.target.folder, &restore.progress).await;
        host_record::end(restore.context, &restore.target.folder).await;
    }
    Ok(vm)
}
