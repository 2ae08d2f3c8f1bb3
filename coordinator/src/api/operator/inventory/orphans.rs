//! Lists what backups and failed restores have left on hosts, and discards the latter.

use std::time::Duration;

use futures::future::join_all;
use outrider_api as api;
use outrider_control::orphans::controller::parse_survey;
use outrider_control::orphans::unfinished_writes::UnfinishedWrite;
use outrider_control::orphans::{
    Orphan, OrphanOwner, RecordedArtifacts, VmSurvey, kept_disks, orphans,
};
use outrider_control::remedies::settle_deleted;
use outrider_control::restores::used_files::{FileChange, UsedFiles};
use outrider_proto::ids::JobId;
use outrider_proto::rpc;
use outrider_state::State;
use outrider_state::inventory::absence::OrphanedCheckpoint;
use outrider_state::jobs::Work;
use tonic::Status;

use crate::api::operator::OperatorService;
use crate::api::operator::names;
use crate::api::operator::refusals::named;
use crate::leader::Leader;

/// How long the other hosts have to say which files their VMs use.
const FILE_USERS_TIMEOUT: Duration = Duration::from_secs(10);

impl OperatorService {
    pub async fn list_orphans(&self, query: api::OrphanQuery) -> Result<api::OrphanList, Status> {
        let hosts = self.read(|state| match query.host.as_str() {
            "" => Ok(state.hosts.keys().cloned().collect()),
            host => names::host(state, host).map(|host| vec![host]),
        });

        Ok(list(&self.leader, hosts.map_err(named)?).await)
    }

    /// Deletes the files that a failed restore has kept, on every host that has some.
    pub async fn discard_kept_disks(&self, job: &str) -> Result<api::DiscardedDisks, Status> {
        // The disks may outlive their job in the state.
        let job: JobId = job.parse().or_else(|_| self.job_id(job))?;
        let mut discarded =
            api::DiscardedDisks { job_id: job.to_string(), ..api::DiscardedDisks::default() };

        let hosts = self.read(|state| state.hosts.keys().cloned().collect::<Vec<_>>());
        let surveys = hosts.iter().map(|host| self.leader.request_survey(host, None));
        let mut holders = Vec::new();
        let mut silent_hosts = Vec::new();
        for (host, survey) in hosts.iter().zip(join_all(surveys).await) {
            match survey {
                Ok(survey) => {
                    holders.extend(
                        folder_of(job, [survey.restore_folders, survey.left_files].concat())
                            .zip(Some(host)),
                    );
                }
                Err(_) => silent_hosts.push(host.as_str()),
            }
        }
        if holders.is_empty() {
            return Err(no_kept_disks(job, &silent_hosts));
        }

        for (folder, host) in &holders {
            let deadline = tokio::time::Instant::now() + FILE_USERS_TIMEOUT;
            let question = self.leader.files_used_elsewhere(
                host,
                &folder.disks,
                FileChange::Replace,
                None,
                deadline,
            );
            let used_files = question.await;
            self.read(|state| check_other_hosts(state, host, folder, &used_files, &silent_hosts))?;
        }

        for (folder, host) in holders {
            self.read(|state| check_unused(state, job, &folder))?;
            self.note("discard kept disks", &format!("{} on {host}", folder.folder)).await?;

            let failed = |why: String| {
                Status::failed_precondition(format!(
                    "the files in {} on host {host} were not deleted: {why}",
                    folder.folder
                ))
            };
            let remaining = self.leader.discard_restore_files(host, job).await;
            let remaining = remaining.map_err(|error| failed(error.to_string()))?;
            if let Some(remaining) = folder_of(job, remaining) {
                return Err(failed(remaining.failure));
            }

            // Each host of a cluster that has worked on the restore lists the same files.
            if !folder.disks.iter().any(|disk| discarded.files.contains(disk)) {
                discarded.size_bytes += folder.size_bytes;
                discarded.files.extend(folder.disks);
            }
        }
        Ok(discarded)
    }
}

fn folder_of(job: JobId, folders: Vec<rpc::RestoreFolder>) -> Option<rpc::RestoreFolder> {
    folders.into_iter().find(|folder| folder.job_id == job.to_string())
}

fn no_kept_disks(job: JobId, silent_hosts: &[&str]) -> Status {
    if silent_hosts.is_empty() {
        return Status::not_found(format!(
            "no host keeps disks of job {job}; `outrider host orphans` lists the kept disks"
        ));
    }
    Status::failed_precondition(format!(
        "no host that answers keeps disks of job {job}; repeat this when the agents on {} run",
        silent_hosts.join(", ")
    ))
}

/// Refuses if a VM on another host of the cluster uses the disks, or if that is unknown.
fn check_other_hosts(
    state: &State,
    host: &str,
    folder: &rpc::RestoreFolder,
    used_files: &UsedFiles,
    silent_hosts: &[&str],
) -> Result<(), Status> {
    let realm_of = |host: &str| state.hosts.get(host).map(|host| &host.realm);
    let silent_host = silent_hosts.iter().find(|other| realm_of(other) == realm_of(host));

    let used_file =
        used_files.reasons.iter().find(|(file, _)| !used_files.unchecked.contains(file));

    let why = if let Some((file, reason)) = used_file {
        format!("{file} must stay, because {reason}; move the storage of that VM first")
    } else if let Some(other) = silent_host.filter(|_| !folder.disks.is_empty()) {
        format!("a VM on host {other} may use them; repeat this when its agent answers")
    } else if let Some((file, reason)) = used_files.reasons.first_key_value() {
        format!("{file} must stay, because {reason}; repeat this when that host answers")
    } else {
        return Ok(());
    };
    Err(Status::failed_precondition(format!(
        "the files in {} were not deleted: {why}",
        folder.folder
    )))
}

/// Refuses while the restore itself, or a retry of it, may use the disks.
fn check_unused(state: &State, job: JobId, folder: &rpc::RestoreFolder) -> Result<(), Status> {
    for other in state.jobs.restores() {
        let Work::Restore(restore) = &other.work else { continue };
        let is_retry = restore.leaves_vm() && restore.point.to_string() == folder.point_id;
        if other.id == job || is_retry {
            return Err(Status::failed_precondition(format!(
                "the restore of VM {:?} may use these disks: wait until it has ended, or cancel \
                 it with `outrider job cancel {}`",
                restore.name, other.id
            )));
        }
    }
    Ok(())
}

/// Surveys the hosts, all at once.
async fn list(leader: &Leader, hosts: Vec<String>) -> api::OrphanList {
    let mut reply = api::OrphanList {
        orphans: leader.member().replica().read(|state| {
            let left = state.left_by_deleted().into_iter();
            left.filter(|left| left.host.is_none_or(|host| hosts.iter().any(|h| h == host)))
                .map(|left| deleted(state, &left))
                .collect()
        }),
        hosts: Vec::new(),
    };
    let looks = hosts
        .into_iter()
        .map(|host| async move { (leader.request_survey(&host, None).await, host) });
    for (found, host) in join_all(looks).await {
        let mut looked = api::OrphanScan { host: host.clone(), ..api::OrphanScan::default() };
        match found {
            Err(error) => looked.failure = error.to_string(),
            Ok(mut survey) => {
                let mut folders = std::mem::take(&mut survey.restore_folders);
                folders.append(&mut survey.left_files);
                for folder in folders {
                    let replica = leader.member().replica();
                    let is_listed = |orphan: &api::Orphan| {
                        orphan.id == folder.job_id
                            && orphan.name == folder.folder
                            && orphan.created_unix_ms == folder.written_unix_ms
                    };
                    if !reply.orphans.iter().any(is_listed)
                        && replica.read(|state| kept_disks::is_abandoned(state, &folder))
                    {
                        reply.orphans.push(kept_disks::orphan(&host, folder));
                    }
                }

                let writes = UnfinishedWrite::of_survey(&survey);
                let mut vms = parse_survey(survey);
                for write in writes {
                    // A hidden disk looks like a broken chain, for which the advice would be wrong.
                    for vm in vms.iter_mut().filter(|vm| write.blocks_start && vm.vm == write.vm) {
                        vm.chains.clear();
                        vm.unknown = None;
                    }
                    if !leader.member().replica().read(|state| write.has_running_job(state)) {
                        add_once(&mut reply.orphans, write.orphan(&host));
                    }
                }

                looked.failure = Vec::from_iter(vms.iter().filter_map(VmSurvey::gap)).join("; ");
                for vm in vms {
                    let known = leader
                        .member()
                        .replica()
                        .read(|state| RecordedArtifacts::of(state, &vm.vm));
                    let (found, explained) = orphans(&vm, &known);
                    looked.explained += explained;
                    reply.orphans.extend(found.into_iter().map(|o| message(&host, &vm, o)));
                }
            }
        }
        reply.hosts.push(looked);
    }
    reply
}

/// Each host of a cluster lists the files on the shared volumes.
fn add_once(orphans: &mut Vec<api::Orphan>, orphan: api::Orphan) {
    let is_same = |other: &api::Orphan| {
        other.vm == orphan.vm && other.what == orphan.what && other.chain == orphan.chain
    };
    if !orphans.iter().any(is_same) {
        orphans.push(orphan);
    }
}

fn message(host: &str, vm: &VmSurvey, orphan: Orphan) -> api::Orphan {
    api::Orphan {
        host: host.to_owned(),
        vm: vm.vm.to_string(),
        vm_name: vm.name.clone(),
        what: orphan.what.as_str().to_owned(),
        id: orphan.id,
        name: orphan.name,
        owner: orphan.owner.as_str().to_owned(),
        created_unix_ms: orphan.created_ms,
        chain: orphan.chain,
        why: orphan.why,
        next: orphan.next,
        ..api::Orphan::default()
    }
}

/// What a VM that no longer exists may have left on its volume. No host can be asked about it.
fn deleted(state: &State, left: &OrphanedCheckpoint<'_>) -> api::Orphan {
    let api::Advice { text: next, remedies } = settle_deleted(state, left.vm);

    api::Orphan {
        host: left.host.unwrap_or_default().to_owned(),
        vm: left.vm.to_string(),
        vm_name: left.name.to_owned(),
        what: "deleted VM".to_owned(),
        id: left.task.checkpoint.clone(),
        name: left.task.checkpoint_name.clone(),
        owner: OrphanOwner::Outrider.as_str().to_owned(),
        created_unix_ms: 0,
        chain: Vec::new(),
        why: left.why(),
        next,
        remedies,
        ..api::Orphan::default()
    }
}
