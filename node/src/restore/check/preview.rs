//! What a restore would do on this host, for `--dry-run` and the console's plan. Changes no VM.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{Hypervisor, TrialDepth, requirements};
use outrider_proto::ids::JobId;
use outrider_proto::model::required;
use outrider_proto::rpc::{RestorePreview, RestorePreviewRequest};
use tokio::time::timeout_at;

use crate::job::JobError;
use crate::restore::RestoreReader;
use crate::restore::check::inputs::{self, RestoreInputs};
use crate::restore::check::{guardians, trial};
use crate::restore::finish::deletion;
use crate::restore::request::RestoreRequest;
use crate::restore::write::kept_disks;

/// A saved state is as large as the memory of its VM.
const MAX_TRIAL_BYTES: u64 = 1 << 30;

/// Fills `preview` as far as the checks pass.
///
/// # Errors
/// The one that the job would end with.
pub(crate) async fn run(
    hypervisor: &Arc<dyn Hypervisor>,
    (host, scratch, state_dir): (&str, &Path, &Path),
    (lease, trial_lock): (&Lease, &tokio::sync::Mutex<()>),
    reader: &RestoreReader,
    question: &RestorePreviewRequest,
    preview: &mut RestorePreview,
) -> Result<(), JobError> {
    let trial_deadline = tokio::time::Instant::now() + Duration::from_millis(question.trial_ms);
    let work = required("RestorePreviewRequest", "work", question.work.as_ref())?;
    let request = &RestoreRequest::parse(work)?;
    let manifest = &inputs::manifest(hypervisor, reader, request).await?;
    let inputs = RestoreInputs { hypervisor, host, state_dir, reader, manifest, request };
    preview.kept_disks = kept_disks::places(inputs).await?;
    let facts = hypervisor.host_facts().await?;
    preview.remarks = inputs.check_options(&facts)?;
    let mut inventory = hypervisor.inventory().await?;
    inventory.vms.retain(|vm| {
        !question.ignore_conflicts
            || vm.guid == manifest.vm.guid
            || Some(vm.guid) == request.named_replacement()
    });
    let target =
        inputs.locate(inventory, &hypervisor.storage_roots().await?, JobId::random()).await?;
    let new = inputs.new_vm(&target, inputs.config().await?);
    let mut effects = hypervisor.restore_effects(&new).await?;
    if let Some(old) = target.replaces {
        effects.files.extend(deletion::plan(inputs, old).await?.1);
    }
    let replaces = target.replaces.is_some();
    let startable = inputs.check_startable(&effects.missing, replaces);
    preview.effects = Some(effects);
    match guardians::provide(inputs, None, &facts, replaces).await? {
        guardians::TpmAccess::Locked(why) => {
            let lack = requirements::required("certificates", "of its guardian", &why);
            preview.effects.get_or_insert_default().missing.push(lack);
        }
        access => preview.remarks.extend(access.note()),
    }
    startable?;
    if question.trial_ms == 0
        || !hypervisor.planned_vms().is_some_and(|it| it.validates_hardware(&new))
    {
        return Ok(());
    }
    let changes = async {
        if manifest.config.iter().map(|file| file.size).sum::<u64>() > MAX_TRIAL_BYTES {
            return Ok(None);
        }
        let Ok(_only_trial) = timeout_at(trial_deadline, trial_lock.lock()).await else {
            return Ok(None);
        };
        let trial = trial::validate_copy(inputs, lease, new, scratch, TrialDepth::Validate);
        match timeout_at(trial_deadline, Box::pin(trial)).await {
            Ok(changes) => changes.map(Some),
            Err(_) => trial::clean_up(hypervisor.as_ref(), lease, scratch).await.map(|()| None),
        }
    };
    let skipped = "Hyper-V has not validated the VM in time; the restore does that first.";
    preview.remarks.extend(changes.await?.unwrap_or_else(|| vec![skipped.into()]));
    Ok(())
}
