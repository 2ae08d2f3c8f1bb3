//! The files of restores that have ended without a VM. Pure.

use outrider_proto::rpc;
use outrider_proto::windows_names::WindowsPath;
use outrider_state::State;
use outrider_state::jobs::{Job, JobEnd, JobStage};

use super::OrphanOwner;

/// Whether nobody wants what a restore has left: it has completed on another host, or was cancelled.
/// A job that the state does not know proves nothing.
pub(super) fn is_obsolete(job: &Job) -> bool {
    matches!(job.stage, JobStage::Ended { end: JobEnd::Completed | JobEnd::Cancelled, .. })
}

/// Whether the restore that wrote the folder will not use it again.
pub fn is_abandoned(state: &State, folder: &rpc::RestoreFolder) -> bool {
    let job = folder.job_id.parse().ok().and_then(|id| state.jobs.get(id));
    job.is_none_or(Job::has_ended)
}

/// The name of a VM on another host of the cluster that has a disk beside those that `host` keeps.
/// The inventory has only folders, which also covers a checkpoint on top of a kept disk.
pub fn user_on_other_host<'s>(
    state: &'s State,
    host: &str,
    kept_disks: &[String],
) -> Option<&'s str> {
    let is_in = |disk: &str, folder: &str| {
        let parent = disk.rsplit_once(['/', '\\']).map_or("", |(parent, _)| parent);
        WindowsPath::new(parent) == WindowsPath::new(folder)
    };

    let mut folders = folders_of_other_hosts(state, host);
    let used = folders.find(|(_, folder)| kept_disks.iter().any(|disk| is_in(disk, folder)));
    used.map(|(name, _)| name)
}

/// The folders of disks, each with the name of its VM. A host sees only its own VMs.
fn folders_of_other_hosts<'s>(
    state: &'s State,
    host: &str,
) -> impl Iterator<Item = (&'s str, &'s str)> {
    let realm = state.hosts.get(host).map(|host| &host.realm);
    let vms = state.vms.iter().filter(move |(key, vm)| {
        let exists = vm.gone_since_ms.is_none() || state.is_off(vm);
        Some(&key.realm) == realm && vm.host.as_deref() != Some(host) && exists
    });

    vms.flat_map(|(_, vm)| {
        vm.traits.folders.iter().map(|folder| (vm.name.as_str(), folder.as_str()))
    })
}

/// Describes an abandoned folder to the operator.
pub fn orphan(host: &str, folder: rpc::RestoreFolder) -> rpc::Orphan {
    let discard = format!("`outrider host discard-disks {}`", folder.job_id);
    let next = if folder.disks.is_empty() {
        format!("delete its files with {discard}")
    } else {
        format!(
            "repeat the restore with `--point {}`, which uses these disks, or delete them with \
             {discard}",
            folder.point_id
        )
    };

    let mut why = format!("a restore has ended after {} finished disk(s)", folder.disks.len());
    if !folder.failure.is_empty() {
        why = format!("{why}; {}", folder.failure);
    }

    let vm: Option<outrider_proto::ids::VmKey> = folder.vm.parse().ok();
    rpc::Orphan {
        host: host.to_owned(),
        vm: vm.as_ref().map(Into::into),
        vm_name: folder.vm_name,
        what: "kept disks".to_owned(),
        id: folder.job_id,
        name: folder.folder,
        owner: OrphanOwner::Outrider.as_str().to_owned(),
        created_unix_ms: folder.written_unix_ms,
        chain: folder.disks,
        why,
        next,
        point_id: folder.point_id,
        size_bytes: folder.size_bytes,
    }
}
