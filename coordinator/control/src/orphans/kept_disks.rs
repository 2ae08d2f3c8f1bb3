//! The files of restores that have ended and have left files. Pure.

use outrider_api as api;
use outrider_proto::rpc;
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

/// Describes an abandoned folder to the operator.
pub fn orphan(host: &str, folder: rpc::RestoreFolder) -> api::Orphan {
    let discard = format!("`outrider host discard-disks {}`", folder.job_id);
    let next = if !folder.reason.is_empty() {
        format!("if you no longer need these files, delete them with {discard}")
    } else if folder.disks.is_empty() {
        format!("delete its files with {discard}")
    } else {
        format!(
            "repeat the restore with `--point {}`, which uses these disks, or delete them with \
             {discard}",
            folder.point_id
        )
    };

    let mut why = folder.reason;
    if why.is_empty() {
        why = format!("a restore has ended after {} finished disk(s)", folder.disks.len());
    }
    if !folder.failure.is_empty() {
        why = format!("{why}; {}", folder.failure);
    }

    let vm: Option<outrider_proto::ids::VmKey> = folder.vm.parse().ok();
    api::Orphan {
        host: host.to_owned(),
        vm: vm.map(|key| key.to_string()).unwrap_or_default(),
        vm_name: folder.vm_name,
        what: "kept disks".to_owned(),
        id: folder.job_id,
        name: folder.folder,
        owner: OrphanOwner::Outrider.as_str().to_owned(),
        created_unix_ms: folder.written_unix_ms,
        chain: folder.disks,
        why,
        next,
        remedies: Vec::new(),
        point_id: folder.point_id,
        size_bytes: folder.size_bytes,
    }
}
