//! What an agent reports and asks while it runs a restore.

use std::time::Duration;

use outrider_control::instances::{Instances, present};
use outrider_control::restores::used_files::{FileChange, UsedFiles};
use outrider_control::restores::{claims_before, running_stand_in};
use outrider_control::schedule::LeaderFacts;
use outrider_control::wire;
use outrider_process::identity::PeerName;
use outrider_proto::ids::{ChunkId, JobId, VmKey, VmRole};
use outrider_proto::model::parse_optional;
use outrider_proto::rpc;
use outrider_state::jobs::takeover::TakeoverOffer;
use outrider_state::jobs::{Job, JobEnd, Restore, RestoreKind, RestorePurpose, Work};
use outrider_state::{Change, Outcome, State};
use tokio::time::Instant;
use tonic::Status;

use super::{AgentService, unexpected};

/// How long a job waits for the other hosts to say which files their VMs use.
const FILE_USERS_TIMEOUT: Duration = Duration::from_secs(20);

impl AgentService {
    pub(super) async fn record_offer(
        &self,
        peer: &PeerName,
        request: rpc::OfferRestoreRequest,
    ) -> Result<rpc::OfferRestoreReply, Status> {
        const MESSAGE: &str = "OfferRestoreRequest";
        let (job, epoch) = wire::held(MESSAGE, &request.job_id, request.lease_epoch)?;
        self.lease_holder(peer, job, epoch.0)?;

        let replaces = parse_optional(MESSAGE, "replaces", &request.replaces)?;
        let registered_guid = parse_optional(MESSAGE, "registered_vm", &request.registered_vm)?;
        let realm = self.read(|state| state.hosts.get(&peer.name).map(|host| host.realm.clone()));

        let change = if request.hand_over {
            Change::HandOverRestore { job, epoch }
        } else if let Some((realm, guid)) = realm.zip(registered_guid) {
            let vm = VmKey { realm, guid, role: VmRole::Primary };
            Change::InstantVmRegistered { job, epoch, vm }
        } else {
            let offer = TakeoverOffer { epoch, replaces, withdrawn: request.withdraw };
            Change::OfferRestore { job, offer }
        };

        match self.propose(change).await? {
            Outcome::Done => Ok(rpc::OfferRestoreReply {}),
            other => Err(unexpected(&other)),
        }
    }

    /// Adds what a job needs before it changes disk files: which of them other hosts use and, for a
    /// restore or a standby, its status and what other jobs have yet to write on its volumes.
    pub(super) async fn add_restore_facts(
        &self,
        reply: &mut rpc::AskReply,
        id: JobId,
        host: &str,
        files: &[String],
    ) {
        let Some(job) = self.read(|state| state.jobs.get(id).cloned()) else { return };
        let change = match job.work {
            Work::Restore(_) | Work::Standby(_) => FileChange::Replace,
            Work::Backup { .. } | Work::WayBack(_) if !files.is_empty() => FileChange::Merge,
            Work::Backup { .. } | Work::Cleanup { .. } | Work::WayBack(_) => return,
        };

        let deadline = Instant::now() + FILE_USERS_TIMEOUT;
        let used_files =
            self.leader.files_used_elsewhere(host, files, change, None, deadline).await;
        if change == FileChange::Merge {
            reply.restore = Some(with_only(used_files));
            return;
        }

        let live = self.leader.live();
        self.read(|state| {
            reply.space_claims = claims_before(state, &live, &job);
            reply.restore =
                state.jobs.get(id).and_then(|job| status(state, &live, job, used_files));
        });
    }
}

fn with_only(used_files: UsedFiles) -> rpc::RestoreStatus {
    rpc::RestoreStatus {
        used_files: used_files.reasons.into_iter().collect(),
        unchecked_files: used_files.unchecked,
        ..rpc::RestoreStatus::default()
    }
}

fn status(
    state: &State,
    live: &LeaderFacts,
    job: &Job,
    used_files: UsedFiles,
) -> Option<rpc::RestoreStatus> {
    let Work::Restore(restore) = &job.work else { return None };

    // After the withdrawal, the restore itself may have removed the VM. One that was gone before the
    // restore was requested is not on its way to another host.
    let has_withdrawn = restore.offer.is_some_and(|offer| offer.withdrawn);
    let may_be_moving = |key: &VmKey| {
        let gone_since_ms = state.vms.get(key).and_then(|vm| vm.gone_since_ms);
        !has_withdrawn && gone_since_ms.is_none_or(|since_ms| since_ms > job.created_ms)
    };
    let replaced_vm = state.vm_to_replace(job).filter(may_be_moving);

    let is_rival = |other: &Job| {
        let Work::Restore(rival) = &other.work else { return false };
        other.id != job.id && rival.point == restore.point && rival.kind == RestoreKind::Vm
    };
    Some(rpc::RestoreStatus {
        replaced_vm: replaced_vm.map(|vm| vm.guid.to_string()).unwrap_or_default(),
        new_owner: state.new_owner(job).cloned().unwrap_or_default(),
        must_resume: job.must_resume(),
        is_alone: !state.jobs.restores().any(is_rival),
        running_original: running_original(state, live, job, restore)
            .or_else(|| stand_in_of_original(state, job, restore))
            .unwrap_or_default(),
        has_failed: restore.undo == Some(JobEnd::Failed),
        ..with_only(used_files)
    })
}

/// The name of the VM that is copied or recovered, if it runs. It may have been started since the
/// restore was planned, or its host may have returned.
fn running_original(
    state: &State,
    live: &LeaderFacts,
    job: &Job,
    restore: &Restore,
) -> Option<String> {
    let workload = state.workload_id(&job.vm);
    let original = match restore.options.purpose.as_ref()? {
        RestorePurpose::Copy => state.current_instance(&workload),
        RestorePurpose::Recover => &job.vm,
        RestorePurpose::Replace(_) | RestorePurpose::Test => return None,
    };

    let vm = present(state, original)?;
    let is_restored_vm = restore.options.keep_guid && vm.host.as_ref() == Some(&restore.host);
    let runs = Instances::now(state, live).is_running(original);
    (runs && !is_restored_vm).then(|| vm.name.clone())
}

/// The name of a VM that runs in the place of the one that is copied or recovered.
fn stand_in_of_original(state: &State, job: &Job, restore: &Restore) -> Option<String> {
    if !matches!(restore.options.purpose, Some(RestorePurpose::Copy | RestorePurpose::Recover)) {
        return None;
    }

    let workload = state.workload_id(&job.vm);
    state.jobs.iter().filter(|other| other.id != job.id).find_map(|other| {
        let (_, vm) = running_stand_in(state, other, restore)?;
        (state.workload_id(&other.vm) == workload).then(|| vm.name.clone())
    })
}

/// The manifest that a restore reads. `None` for other jobs.
pub(super) fn restored_manifest(state: &State, job: JobId) -> Option<ChunkId> {
    match &state.jobs.get(job)?.work {
        Work::Restore(restore) => Some(restore.manifest),
        Work::Standby(job) => job.work.manifest_id.parse().ok(),
        Work::Backup { .. } | Work::Cleanup { .. } | Work::WayBack(_) => None,
    }
}
