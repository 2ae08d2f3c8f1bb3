//! Exports the definition of a VM for a backup, and pauses and resumes its merges.

use std::sync::Arc;

use outrider_wmi::lab::wire::Refusal;

use super::{Call, DONE, INVALID, Outcome};
use crate::cluster::Cluster;
use crate::control::Quirk;
use crate::host_path::host_path;
use crate::vm::definition;

/// CopySnapshotConfiguration: one checkpoint, under the VM's GUID.
const FOR_BACKUP: u64 = 3;

/// The caller copies the disks itself, so their merges pause.
pub(super) fn export(cluster: &Arc<Cluster>, call: &Call) -> Result<Outcome, Refusal> {
    let settings = call.args.embedded("ExportSettingData")?.unwrap_or_default();
    if settings.u64("CopySnapshotConfiguration") != Some(FOR_BACKUP)
        || settings.bool("CopyVmStorage") != Some(false)
    {
        return Ok(Outcome::code(INVALID));
    }
    let reference = settings.str("SnapshotVirtualSystem").unwrap_or_default();
    let (vm, checkpoint) = cluster
        .read(|s| s.checkpoint_by_ref(&call.host, reference).map(|(vm, c)| (vm.id, c.id)))?;
    let folder = host_path(call.args.str("ExportDirectory"));
    let job = cluster.change(|s| s.begin_job(&call.host, Some(vm), &call.method, 62, None));
    Ok(Outcome::job(cluster.run_job(job, move |cluster| {
        cluster.change_vm(vm, |vm| {
            vm.merges_paused = true;
            definition::write_export(vm, checkpoint, &folder)
        })??;
        Ok(Vec::new())
    })))
}

pub(super) fn modify_merge_settings(cluster: &Cluster, call: &Call) -> Result<Outcome, Refusal> {
    let settings = call.args.embedded("SettingData")?.unwrap_or_default();
    let vm = super::args::settings_id(&settings);
    Ok(Outcome::code(cluster.change(|s| {
        let stays_paused = s.has_quirk(Quirk::MergesStayPaused);
        let Some(vm) = vm.and_then(|id| s.vms.get_mut(&id)).filter(|vm| vm.host == call.host)
        else {
            return INVALID;
        };
        vm.merges_paused =
            settings.u64("EnabledState") == Some(0) || vm.merges_paused && stays_paused;
        DONE
    })))
}
