//! What a restore would do on this host, for `--dry-run` and the console's plan. Changes no VM.
//!
//! It reports the size of each disk, but does not check the space: the planner does that for all
//! VMs of a plan together.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::paths::is_within;
use outrider_hypervisor::{HostFacts, Hypervisor, NewVm, requirements};
use outrider_proto::ids::{JobId, VmGuid};
use outrider_proto::manifest::Manifest;
use outrider_proto::model::required;
use outrider_proto::rpc::{DiskPlace, RestorePreview, RestorePreviewRequest};
use tokio::time::Instant;

use super::guardians::{self, TpmAccess};
use super::inputs::{self, RestoreInputs};
use super::location::RestoreLocation;
use super::readings::PlanReadings;
use super::trial::{PreviewTrials, TrialOutcome};
use super::{belongings, former_paths, places};
use crate::job::JobError;
use crate::restore::finish::deletion::{self, DeletionPlan};
use crate::restore::register::renames::{self, DiskRenames};
use crate::restore::request::RestoreRequest;
use crate::restore::space::sizes::Precision;
use crate::restore::space::volumes::HostVolumes;
use crate::restore::write::kept_disks;
use crate::restore::{RestoreReader, blocking, hypervisor_of};

const TRIAL_TOO_LARGE: &str = "Hyper-V does not validate a VM with so large a saved state in a dry \
                               run; the restore does that first.";
const TRIAL_TIMED_OUT: &str = "Hyper-V has not validated the VM in time";

/// The host that answers a preview.
#[derive(Clone, Copy)]
pub(crate) struct PreviewHost<'a> {
    /// Only for the trial import, which has to see its own changes.
    pub(crate) hypervisor: &'a Arc<dyn Hypervisor>,
    pub(crate) readings: &'a PlanReadings,
    pub(crate) name: &'a str,
    pub(crate) state_dir: &'a Path,
    /// Permits a trial import.
    pub(crate) lease: &'a Lease,
    pub(crate) trials: &'a PreviewTrials,
}

/// Fills `preview` as far as the checks pass.
///
/// # Errors
/// The one that the job would end with.
pub(crate) async fn run(
    host: PreviewHost<'_>,
    reader: &RestoreReader,
    question: &RestorePreviewRequest,
    preview: &mut RestorePreview,
) -> Result<(), JobError> {
    let PreviewHost { readings, state_dir, .. } = host;
    let hypervisor = hypervisor_of(&readings.source, host.name)?;
    let trial_deadline = Instant::now() + Duration::from_millis(question.trial_ms);

    let work = required("RestorePreviewRequest", "work", question.work.as_ref())?;
    let request = &RestoreRequest::parse(work)?;
    let manifest = &inputs::manifest(hypervisor, reader, request).await?;
    let request = &request.completed_by(manifest);
    let inputs =
        RestoreInputs { hypervisor, host: host.name, state_dir, reader, manifest, request };

    preview.keeps_a_switch = manifest.machine.keeps_a_switch(&work.switches);
    if question.network_only {
        return Ok(());
    }

    preview.kept_disks = kept_disks::places(inputs, Some(readings)).await?;

    // The planner asks for the sizes alone when space is short.
    if question.sizes_only {
        let file_sizes = inputs.measure_files(Precision::Exact).await?;
        preview.disks = places::unplaced(&inputs.disk_files(), &file_sizes);

        let roots = hypervisor.storage_roots().await?;
        for disk in &mut preview.disks {
            disk.volume = former_volume(manifest, &disk.slot, &roots).unwrap_or_default();
        }
        return Ok(());
    }

    let volumes = HostVolumes::new(hypervisor.storage_roots().await?, Vec::new());
    preview.disks = places::unplaced(&inputs.disk_files(), &inputs.size_files(&volumes).await?);

    let facts = hypervisor.host_facts().await?;
    preview.remarks = inputs.check_options(&facts)?;

    // A caller who may not see a VM must not learn that it is in the way.
    let mut inventory = readings.inventory().await?;
    if question.ignore_conflicts {
        let named_vm = request.named_replacement();
        inventory.vms.retain(|vm| vm.guid == manifest.vm.guid || Some(vm.guid) == named_vm);
    }
    let failover_risk = inputs.failover_risk(&inventory, &volumes.roots);
    let target = inputs.locate(inventory, &volumes, &preview.disks, JobId::random()).await?;
    preview.folder = target.folder.display().to_string();

    let mut new = inputs.new_vm(&target, inputs.config().await?);
    new.disk_keys = inputs.disk_keys(&new.config, JobId::random()).await?;
    preview.remarks.extend(crate::restore::encryption::notes(&new.disk_keys));
    let deletions = match target.replaces {
        Some(old_vm) => {
            Some(add_replacement(inputs, &target, old_vm, &mut new, question, preview).await?)
        }
        None => {
            preview.warnings.extend(belongings::of_lost_vm(inputs));
            None
        }
    };
    let renames = renames::plan(inputs, &target, deletions).await?;
    preview.disks = with_paths(inputs, &target, &renames, volumes, preview.disks.clone()).await?;

    add_effects(inputs, &facts, &new, preview).await?;
    inputs.check_role(&new).await?;
    if let Some(old_vm) = target.replaces {
        inputs.accept(inputs.belongings(old_vm, &new).await?.risk())?;
        inputs.check_encryption_stays(old_vm, &new.disk_keys).await?;

        let targets = super::clones::merge_targets(&hypervisor.vm_files(old_vm).await?);
        let used_elsewhere = BTreeMap::from_iter(question.used_files.clone());
        inputs.accept(super::clones::risk(inputs, old_vm, &targets, &used_elsewhere).await)?;
    }
    inputs.accept(failover_risk)?;

    let has_trial = hypervisor.planned_vms().is_some_and(|vms| vms.validates_hardware(&new));
    if has_trial && question.trial_ms > 0 {
        let inputs = RestoreInputs { hypervisor: host.hypervisor, ..inputs };
        match host.trials.run(inputs, host.lease, new, trial_deadline).await? {
            TrialOutcome::Validated(changes) => preview.remarks.extend(changes),
            TrialOutcome::TooLarge => preview.remarks.push(TRIAL_TOO_LARGE.into()),
            TrialOutcome::TimedOut => preview.unchecked = TRIAL_TIMED_OUT.into(),
        }
    }
    Ok(())
}

/// The listed volume, or else the folder, in which a disk lay when it was backed up.
fn former_volume(manifest: &Manifest, slot: &str, roots: &[(PathBuf, u64)]) -> Option<String> {
    let disk = manifest.disks.iter().find(|disk| disk.slot == slot)?;
    let path = former_paths::recorded_path(manifest, disk)?;

    let root = roots.iter().map(|(root, _)| root.as_path()).find(|root| is_within(&path, root));
    Some(root.or(path.parent())?.display().to_string())
}

/// Adds what becomes of the files and the other belongings of the VM that is replaced.
async fn add_replacement(
    inputs: RestoreInputs<'_>,
    target: &RestoreLocation,
    old_vm: VmGuid,
    new: &mut NewVm,
    question: &RestorePreviewRequest,
    preview: &mut RestorePreview,
) -> Result<DeletionPlan, JobError> {
    let old_files = inputs.hypervisor.vm_files(old_vm).await?;
    let mut deletions = deletion::plan(inputs, target, old_vm, &old_files).await?;
    deletions.keep_used_files(&BTreeMap::from_iter(question.used_files.clone()));

    let belongings = inputs.belongings(old_vm, new).await?;
    let used_elsewhere = |path: &str| question.used_files.get(path);
    belongings.describe(inputs, &old_files.disks, &deletions, used_elsewhere, preview);
    new.shared_disks = Some(belongings.shared_disks);

    if let Some(recovery) = inputs.hypervisor.instant_recovery().filter(|_| new.exported) {
        preview.warnings.extend(recovery.lasting_change().map(str::to_owned));
    }

    let conversions = belongings::thinned_images(inputs, &old_files.disks, &preview.disks).await?;
    preview.effects.get_or_insert_default().conversions.extend(conversions);

    let listed_plan = deletions.clone();
    let files = blocking(move || listed_plan.list(&old_files.state)).await?;
    preview.effects.get_or_insert_default().files = files;
    Ok(deletions)
}

/// Gives each disk its volume, and the path of the file that the VM gets attached.
async fn with_paths(
    inputs: RestoreInputs<'_>,
    target: &RestoreLocation,
    renames: &DiskRenames,
    volumes: HostVolumes,
    mut disks: Vec<DiskPlace>,
) -> Result<Vec<DiskPlace>, JobError> {
    let files = inputs.disk_files();
    let named_folder = inputs.request.destination.named_folder();

    for disk in &mut disks {
        let paths = files.iter().zip(target.disk_paths(&files));
        let own_paths = paths.filter(|(file, _)| file.slot == disk.slot);
        if let Some((_, path)) = own_paths.min_by_key(|(file, _)| file.checkpoint.is_some()) {
            disk.path = renames.of_restored(&path).display().to_string();
        }
        disk.folder = named_folder.map(|folder| folder.display().to_string()).unwrap_or_default();
    }

    let located_disks = blocking(move || {
        for disk in &mut disks {
            disk.volume = volumes.name_of(Path::new(&disk.path));
        }
        disks
    });
    Ok(located_disks.await?)
}

/// Adds what the host lacks and what it converts, also if that makes the job refuse.
async fn add_effects(
    inputs: RestoreInputs<'_>,
    facts: &HostFacts,
    new: &NewVm,
    preview: &mut RestorePreview,
) -> Result<(), JobError> {
    let mut effects = inputs.hypervisor.restore_effects(new).await?;
    let of_old_vm = preview.effects.take().unwrap_or_default();
    effects.files.extend(of_old_vm.files);
    effects.conversions.extend(of_old_vm.conversions);

    let replaces_vm = new.replaces.is_some();
    let startable = inputs.check_startable(&effects.missing, replaces_vm);
    let effects = preview.effects.insert(effects);

    match guardians::provide(inputs, None, facts, replaces_vm).await? {
        TpmAccess::Locked(why) => {
            effects.missing.push(requirements::required("certificates", "of its guardian", &why));
        }
        access => preview.remarks.extend(access.note()),
    }
    startable.map(drop)
}
