//! What a restore would do on this host, for `--dry-run` and the console's plan. Changes no VM.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::Hypervisor;
use outrider_hypervisor::lease::Lease;
use outrider_proto::ids::JobId;
use outrider_proto::model::required;
use outrider_proto::rpc::{RestorePreview, RestorePreviewRequest};

use super::preflight::{self, RestoreInputs};
use super::{RestoreReader, deletion, guardians, trial};
use crate::job::JobError;

/// Fills `preview` as far as the checks pass.
///
/// # Errors
/// The one that the job would end with.
pub(crate) async fn run(
    hypervisor: &Arc<dyn Hypervisor>,
    (host, scratch): (&str, &Path),
    (lease, trial_lock): (&Lease, &tokio::sync::Mutex<()>),
    reader: &RestoreReader,
    request: &RestorePreviewRequest,
    preview: &mut RestorePreview,
) -> Result<(), JobError> {
    let trial_deadline = tokio::time::Instant::now() + Duration::from_millis(request.trial_ms);
    let work = required("RestorePreviewRequest", "work", request.work.as_ref())?;
    let manifest = &preflight::manifest(hypervisor, reader, work).await?;
    let inputs = RestoreInputs { hypervisor, host, scratch, reader, manifest, work };
    let facts = hypervisor.host_facts().await?;
    preview.remarks = inputs.check_options(&facts)?;
    let mut inventory = hypervisor.inventory().await?;
    inventory.vms.retain(|vm| {
        !request.ignore_conflicts
            || vm.guid == manifest.vm.guid
            || vm.guid.to_string() == work.replace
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
    preview.remarks.extend(guardians::provide(inputs, None, &facts, replaces).await?);
    startable?;
    if request.trial_ms == 0 {
        return Ok(());
    }
    let trial = async {
        let _only_trial = trial_lock.lock().await;
        trial::validate_copy(inputs, lease, new, scratch).await
    };
    tokio::time::timeout_at(trial_deadline, trial).await.unwrap_or_else(|_| {
        let remark = "Hyper-V has not validated the VM in time; the restore does that first.";
        preview.remarks.push(remark.into());
        Ok(())
    })
}
