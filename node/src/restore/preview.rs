//! What a restore would do on this host, for `--dry-run` and the console's plan. Changes nothing.

use std::path::Path;
use std::sync::Arc;

use outrider_hypervisor::Hypervisor;
use outrider_proto::ids::JobId;
use outrider_proto::model::required;
use outrider_proto::rpc::{RestorePreview, RestorePreviewRequest};

use super::preflight::{self, RestoreInputs};
use super::{RestoreReader, deletion, guardians};
use crate::job::JobError;

/// Fills `preview` as far as the checks pass.
///
/// # Errors
/// The one that the job would end with.
pub(crate) async fn run(
    hypervisor: &Arc<dyn Hypervisor>,
    (host, scratch): (&str, &Path),
    reader: &RestoreReader,
    request: &RestorePreviewRequest,
    preview: &mut RestorePreview,
) -> Result<(), JobError> {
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
    startable.map(drop)
}
