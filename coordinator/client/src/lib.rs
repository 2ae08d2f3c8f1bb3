//! Calls to the leading coordinator. The CLI, the demo and scripts use only these.

mod http;
mod people;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use outrider_process::identity::renewal::renew;
use outrider_process::identity::{Identity, unix_now};
use outrider_process::net::leader::LeaderClient;
use outrider_process::runtime::backoff::Backoff;
use outrider_proto::rpc::groups_client::GroupsClient;
use outrider_proto::rpc::imports_client::ImportsClient;
use outrider_proto::rpc::operator_client::OperatorClient;
use outrider_proto::rpc::plans_client::PlansClient;
use outrider_proto::rpc::restores_client::RestoresClient;
use outrider_proto::rpc::retention_client::RetentionClient;
use outrider_proto::rpc::revocations_client::RevocationsClient;
use outrider_proto::rpc::storage_layout_client::StorageLayoutClient;
use outrider_proto::rpc::verifications_client::VerificationsClient;
use outrider_proto::{rpc, status};
use tonic::transport::Channel;
use tonic::{Response, Status};

pub use http::ApiError;
pub use people::new_password;

/// Makes one call to a service, by default that of [`OperatorClient`]. Each attempt gets a copy of
/// the request.
macro_rules! ask {
    ($operator:ident, $method:ident, $request:expr) => {
        ask!($operator, OperatorClient, $method, $request)
    };
    ($operator:ident, $client:ident, $method:ident, $request:expr) => {{
        let request = $request;
        $operator
            .call(|channel| {
                let mut client = $client::new(channel).max_decoding_message_size(MAX_ANSWER);
                let request = request.clone();
                async move { client.$method(request).await }
            })
            .await
    }};
}

/// Maximum size of a reply. A list of thousands of VMs exceeds gRPC's default of 4 MiB.
const MAX_ANSWER: usize = 64 << 20;

/// Longest wait for a leader before `status` shows another member's view. Within a few seconds a
/// member knows whether there is a quorum.
const ELECTION: Duration = Duration::from_secs(8);
/// Polling interval during that wait.
const STEP: Duration = Duration::from_millis(50);
/// Longest time that renewing the certificate may add to a command.
const RENEWAL: Duration = Duration::from_secs(5);
/// Code of the alarm that a coordinator without a quorum raises.
pub const NO_MAJORITY: &str = "no-majority";

/// A connection to the fabric as an operator.
#[derive(Debug)]
pub struct Operator {
    leader: LeaderClient,
    members: Vec<String>,
    identity: Arc<Identity>,
    /// How long a call searches for a leader before it fails.
    timeout: Duration,
    /// Whether a renewal of the certificate was already attempted.
    renewed: AtomicBool,
}

impl Operator {
    /// Connects lazily: nothing is sent before the first call.
    pub fn new(members: Vec<String>, identity: Arc<Identity>, timeout: Duration) -> Self {
        let leader = LeaderClient::new(members.clone(), Arc::clone(&identity));
        Self { leader, members, identity, timeout, renewed: AtomicBool::new(false) }
    }

    /// The operator's identity.
    pub fn identity(&self) -> &Arc<Identity> {
        &self.identity
    }

    /// Addresses of the coordinators, as the caller passed them.
    pub fn members(&self) -> &[String] {
        &self.members
    }

    async fn call<R, F, Fut>(&self, f: F) -> Result<R, Status>
    where
        F: Fn(Channel) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let answer = self.leader.call(self.timeout, f).await.map_err(|failure| {
            // Only failures of the connection have a source. They do not name the address.
            let Some(cause) = std::error::Error::source(&failure) else { return failure };
            let message = format!("{} (tried {})", failure.message(), self.members.join(", "));
            let mut named = Status::new(failure.code(), message);
            let cause = outrider_process::causes::with_causes(cause);
            named.set_source(Arc::new(std::io::Error::other(cause)));
            named
        })?;
        self.renew_if_due().await;
        Ok(answer.into_inner())
    }

    /// Renews the operator's own certificate during the last third of its lifetime.
    async fn renew_if_due(&self) {
        let due = self.identity.validity().due() <= unix_now();
        if !due || self.renewed.swap(true, Ordering::Relaxed) {
            return;
        }
        // Best effort: `outrider status` warns before the certificate expires.
        let _ = tokio::time::timeout(RENEWAL, renew(&self.identity, &self.leader)).await;
    }

    /// The state of the fabric as the leader sees it. During an election this waits for a new
    /// leader. It returns another member's view (`stale`) only when that member reports that there
    /// is no quorum, or when the wait times out.
    pub async fn status(&self) -> Result<rpc::StatusReply, Status> {
        let until = tokio::time::Instant::now() + self.timeout.min(ELECTION);
        loop {
            let answer = ask!(self, status, rpc::StatusRequest {})?;
            let hopeless = answer.alarm_list.iter().any(|alarm| alarm.code == NO_MAJORITY);
            if !answer.stale || hopeless || tokio::time::Instant::now() >= until {
                return Ok(answer);
            }
            // Any member answers this call, but only the leader knows which agents are connected.
            let leader = answer.members.iter().find(|m| m.id == answer.leader_id);
            self.leader.learn(&status::not_leader(leader.map_or("", |l| &l.address)));
            tokio::time::sleep(STEP).await;
        }
    }

    /// All hosts.
    pub async fn hosts(&self) -> Result<Vec<rpc::Host>, Status> {
        Ok(ask!(self, list_hosts, rpc::ListHostsRequest {})?.hosts)
    }

    /// Orphans of backups on a host (empty: on all hosts) that no recorded cleanup task accounts
    /// for.
    pub async fn orphans(&self, host: &str) -> Result<rpc::ListOrphansReply, Status> {
        ask!(self, list_orphans, rpc::ListOrphansRequest { host: host.to_owned() })
    }

    /// Sets the bandwidth limits of a host.
    pub async fn limit_host(&self, request: rpc::LimitHostRequest) -> Result<rpc::Host, Status> {
        ask!(self, limit_host, request)
    }

    /// Starts or cancels the retirement of a host.
    pub async fn retire_host(
        &self,
        host: &str,
        cancel: bool,
    ) -> Result<rpc::RetireHostReply, Status> {
        ask!(self, retire_host, rpc::RetireHostRequest { host: host.to_owned(), cancel })
    }

    /// Removes a host from the fabric.
    pub async fn forget_host(
        &self,
        host: &str,
        force: bool,
    ) -> Result<rpc::ForgetHostReply, Status> {
        ask!(self, forget_host, rpc::ForgetHostRequest { host: host.to_owned(), force })
    }

    /// All members of the Raft group.
    pub async fn coordinators(&self) -> Result<Vec<rpc::Coordinator>, Status> {
        Ok(ask!(self, list_coordinators, rpc::ListCoordinatorsRequest {})?.coordinators)
    }

    /// Returns what the new coordinator still has to wait for. An empty list means that it votes.
    pub async fn add_coordinator(&self, id: u64, address: &str) -> Result<Vec<String>, Status> {
        let request = rpc::AddCoordinatorRequest { id, address: address.to_owned() };
        Ok(ask!(self, add_coordinator, request)?.waits)
    }

    /// Removes a member from the Raft group.
    pub async fn remove_coordinator(&self, id: u64) -> Result<(), Status> {
        ask!(self, remove_coordinator, rpc::RemoveCoordinatorRequest { id }).map(drop)
    }

    /// `to`: id of the new leader, or 0 for any other coordinator. Returns the id of the new
    /// leader.
    pub async fn transfer_leader(&self, to: u64) -> Result<u64, Status> {
        Ok(ask!(self, transfer_leader, rpc::TransferLeaderRequest { id: to })?.leader)
    }

    /// All VMs, or those with this name. An empty name selects all.
    pub async fn vms(&self, name: &str) -> Result<Vec<rpc::Vm>, Status> {
        let request = rpc::ListVmsRequest { name: name.to_owned() };
        Ok(ask!(self, list_vms, request)?.vms)
    }

    /// Marks the orphans of a deleted VM as settled by the operator.
    pub async fn settle_vm(&self, vm: &str) -> Result<rpc::Vm, Status> {
        let request = rpc::SettleVmRequest { vm: vm.to_owned() };
        ask!(self, settle_vm, request)
    }

    /// Starts a VM that is off.
    pub async fn start_vm(&self, vm: &str) -> Result<rpc::StartVmReply, Status> {
        ask!(self, start_vm, rpc::StartVmRequest { vm: vm.to_owned() })
    }

    /// Gives up a VM's change tracking until its next backup. The host removes it soon.
    pub async fn release_vm(&self, vm: &str) -> Result<rpc::Vm, Status> {
        let request = rpc::ReleaseVmRequest { vm: vm.to_owned() };
        ask!(self, release_vm, request)
    }

    /// Leaves a disk out of a VM's backups, or takes it in again.
    pub async fn exclude_disk(&self, request: rpc::ExcludeDiskRequest) -> Result<rpc::Vm, Status> {
        ask!(self, exclude_disk, request)
    }

    /// Records whether the guardian certificates of a VM are stored elsewhere.
    pub async fn confirm_guardians(
        &self,
        request: rpc::ConfirmGuardiansRequest,
    ) -> Result<rpc::Vm, Status> {
        ask!(self, confirm_guardians, request)
    }

    /// Pauses or resumes the scheduled backups of one VM.
    pub async fn pause_vm(&self, vm: &str, paused: bool) -> Result<rpc::Vm, Status> {
        ask!(self, pause_vm, rpc::PauseVmRequest { vm: vm.to_owned(), paused })
    }

    /// Removes a deleted VM from the list.
    pub async fn forget_vm(&self, vm: &str) -> Result<rpc::ForgetVmReply, Status> {
        let request = rpc::ForgetVmRequest { vm: vm.to_owned() };
        ask!(self, GroupsClient, forget_vm, request)
    }

    /// Lets a VM continue the history of one that is gone.
    pub async fn inherit_vm(&self, vm: &str, from: &str) -> Result<rpc::InheritVmReply, Status> {
        let request = rpc::InheritVmRequest { vm: vm.to_owned(), from: from.to_owned() };
        ask!(self, GroupsClient, inherit_vm, request)
    }

    /// Creates a group that runs only on request.
    pub async fn create_group(
        &self,
        name: &str,
        vms: Vec<String>,
        policy: rpc::Policy,
    ) -> Result<(), Status> {
        let changes = rpc::GroupChanges {
            name: Some(name.to_owned()),
            add_vms: vms,
            policy: Some(policy),
            ..Default::default()
        };
        let request = rpc::ChangeGroupRequest { changes: Some(changes), ..Default::default() };
        self.change_group(request).await.map(drop)
    }

    /// Creates, changes or deletes a group, or returns what that would change.
    pub async fn change_group(
        &self,
        request: rpc::ChangeGroupRequest,
    ) -> Result<rpc::ChangeGroupReply, Status> {
        ask!(self, GroupsClient, change_group, request)
    }

    /// All protection groups.
    pub async fn groups(&self) -> Result<Vec<rpc::Group>, Status> {
        Ok(ask!(self, list_groups, rpc::ListGroupsRequest {})?.groups)
    }

    /// Starts backups and returns their jobs.
    pub async fn run_backup(
        &self,
        request: rpc::RunBackupRequest,
    ) -> Result<Vec<rpc::Job>, Status> {
        Ok(self.back_up(request).await?.jobs)
    }

    /// Returns the created jobs, and the VMs of the group that cannot be backed up now.
    pub async fn back_up(
        &self,
        request: rpc::RunBackupRequest,
    ) -> Result<rpc::RunBackupReply, Status> {
        ask!(self, run_backup, request)
    }

    /// The jobs that match the request.
    pub async fn jobs(&self, request: rpc::ListJobsRequest) -> Result<Vec<rpc::Job>, Status> {
        Ok(self.list_jobs(request).await?.jobs)
    }

    /// Returns jobs, and the number of older jobs that were removed.
    pub async fn list_jobs(
        &self,
        request: rpc::ListJobsRequest,
    ) -> Result<rpc::ListJobsReply, Status> {
        ask!(self, list_jobs, request)
    }

    /// Cancels a job.
    pub async fn cancel_job(&self, job_id: &str) -> Result<rpc::Job, Status> {
        let request = rpc::CancelJobRequest { job_id: job_id.to_owned(), discard: false };
        ask!(self, cancel_job, request)
    }

    /// Removes a VM that runs from its recovery point, with all that it has written.
    pub async fn discard_instant(&self, job_id: &str) -> Result<rpc::Job, Status> {
        let request = rpc::CancelJobRequest { job_id: job_id.to_owned(), discard: true };
        ask!(self, cancel_job, request)
    }

    /// Recovery points of one VM, or of all if `vm` is empty.
    pub async fn points(&self, vm: &str) -> Result<Vec<rpc::Point>, Status> {
        let request = rpc::ListPointsRequest { vm: vm.to_owned() };
        Ok(ask!(self, list_points, request)?.points)
    }

    /// Deletes recovery points; they can be undeleted until they are removed.
    pub async fn delete_points(
        &self,
        request: rpc::PointsRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        ask!(self, RetentionClient, delete_points, request)
    }

    /// Reverts the deletion of recovery points.
    pub async fn undelete_points(
        &self,
        request: rpc::PointsRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        ask!(self, RetentionClient, undelete_points, request)
    }

    /// Exempts recovery points from retention.
    pub async fn hold_points(
        &self,
        request: rpc::PointsRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        ask!(self, RetentionClient, hold_points, request)
    }

    /// Ends holds.
    pub async fn release_points(
        &self,
        request: rpc::PointsRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        ask!(self, RetentionClient, release_points, request)
    }

    /// Makes recovery points immutable for a time.
    pub async fn lock_points(
        &self,
        request: rpc::PointsRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        ask!(self, RetentionClient, lock_points, request)
    }

    /// Recovery points that are deleted but not yet removed: of one VM, or of all if `vm` is empty.
    pub async fn deleted_points(&self, vm: &str) -> Result<Vec<rpc::KeptPoint>, Status> {
        let request = rpc::ListDeletedPointsRequest { vm: vm.to_owned() };
        Ok(ask!(self, RetentionClient, list_deleted_points, request)?.points)
    }

    /// Which points a retention policy keeps, and why.
    pub async fn explain_retention(
        &self,
        request: rpc::ExplainRetentionRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        ask!(self, RetentionClient, explain_retention, request)
    }

    /// The retention policy of each group.
    pub async fn retention_rules(&self) -> Result<Vec<rpc::GroupRetention>, Status> {
        Ok(ask!(self, RetentionClient, list_retention, rpc::ListRetentionRequest {})?.groups)
    }

    /// Changes a group's retention policy.
    pub async fn set_retention(
        &self,
        request: rpc::SetRetentionRequest,
    ) -> Result<rpc::GroupRetention, Status> {
        ask!(self, RetentionClient, set_retention, request)
    }

    /// Accepts a pending expiry of recovery points.
    pub async fn accept_retention(
        &self,
        request: rpc::AcceptRetentionRequest,
    ) -> Result<rpc::GroupRetention, Status> {
        ask!(self, RetentionClient, accept_retention, request)
    }

    /// Starts a check in which storage nodes read everything, or all that one point needs. Repeated
    /// calls return its progress.
    pub async fn verify_storage(
        &self,
        request: rpc::VerifyStorageRequest,
    ) -> Result<rpc::VerifyStorageReply, Status> {
        ask!(self, RetentionClient, verify_storage, request)
    }

    /// The storage layout.
    pub async fn show_layout(&self) -> Result<rpc::LayoutReply, Status> {
        ask!(self, StorageLayoutClient, show_layout, rpc::ShowLayoutRequest {})
    }

    /// Changes the storage layout.
    pub async fn change_layout(
        &self,
        request: rpc::ChangeLayoutRequest,
    ) -> Result<rpc::LayoutReply, Status> {
        ask!(self, StorageLayoutClient, change_layout, request)
    }

    /// How many replicas of a recovery point are reachable now.
    pub async fn count_copies(&self, point: &str) -> Result<rpc::CountCopiesReply, Status> {
        let request = rpc::CountCopiesRequest { point_id: point.to_owned() };
        ask!(self, StorageLayoutClient, count_copies, request)
    }

    /// The state of garbage collection.
    pub async fn collection(
        &self,
        request: rpc::CollectionRequest,
    ) -> Result<rpc::CollectionReply, Status> {
        ask!(self, RetentionClient, collection, request)
    }

    /// Returns what a restore would do, without starting it.
    pub async fn plan_restore(
        &self,
        request: rpc::RestoreRequest,
    ) -> Result<rpc::RestorePlan, Status> {
        let call = |channel| {
            let request = request.clone();
            async move { PlansClient::new(channel).plan_restore(request).await }
        };
        Ok(self.leader.call(self.timeout, call).await?.into_inner())
    }

    /// Starts the restore of a VM.
    pub async fn restore(&self, request: rpc::RestoreRequest) -> Result<rpc::Job, Status> {
        ask!(self, restore, request)
    }

    /// Starts a restore of files by a host.
    pub async fn restore_files(
        &self,
        request: rpc::RestoreFilesRequest,
    ) -> Result<rpc::Job, Status> {
        ask!(self, RestoresClient, restore_files, request)
    }

    /// Starts the restore of one disk.
    pub async fn restore_disk(&self, request: rpc::RestoreDiskRequest) -> Result<rpc::Job, Status> {
        ask!(self, RestoresClient, restore_disk, request)
    }

    /// Returns what a restore of many VMs would do, without starting it.
    pub async fn plan_restores(
        &self,
        request: rpc::RestoresRequest,
    ) -> Result<rpc::RestoresPlan, Status> {
        ask!(self, RestoresClient, plan_restores, request)
    }

    /// Starts the restores of many VMs. Repeating the call restores nothing twice.
    pub async fn start_restores(
        &self,
        request: rpc::RestoresRequest,
    ) -> Result<rpc::RestoresPlan, Status> {
        ask!(self, RestoresClient, start_restores, request)
    }

    /// Returns the ticket and keys for an import.
    pub async fn begin_import(
        &self,
        request: rpc::BeginImportRequest,
    ) -> Result<rpc::ImportAccess, Status> {
        ask!(self, ImportsClient, begin_import, request)
    }

    /// Commits an imported recovery point.
    pub async fn commit_import(
        &self,
        request: rpc::CommitImportRequest,
    ) -> Result<rpc::CommitReply, Status> {
        ask!(self, ImportsClient, commit_import, request)
    }

    /// Stores the result of a verification with its recovery point.
    pub async fn record_verification(
        &self,
        request: rpc::RecordVerificationRequest,
    ) -> Result<rpc::RecordVerificationReply, Status> {
        ask!(self, VerificationsClient, record_verification, request)
    }

    /// The signed report of verifications.
    pub async fn verification_report(
        &self,
        request: rpc::VerificationReportRequest,
    ) -> Result<rpc::SignedReport, Status> {
        ask!(self, VerificationsClient, verification_report, request)
    }

    /// The ticket, keys and layout for reading a recovery point.
    pub async fn read_access(&self, point_id: &str) -> Result<rpc::ReadAccessReply, Status> {
        let request = rpc::ReadAccessRequest { point_id: point_id.to_owned() };
        ask!(self, read_access, request)
    }

    /// Confirms a recovery. Returns whether one was waiting for confirmation.
    pub async fn confirm_recovery(&self) -> Result<bool, Status> {
        Ok(ask!(self, confirm_recovery, rpc::ConfirmRecoveryRequest {})?.confirmed)
    }

    /// Creates a join token.
    pub async fn create_join_token(
        &self,
        request: rpc::CreateJoinTokenRequest,
    ) -> Result<rpc::JoinToken, Status> {
        ask!(self, create_join_token, request)
    }

    /// All join tokens.
    pub async fn join_tokens(&self) -> Result<Vec<rpc::JoinToken>, Status> {
        Ok(ask!(self, list_join_tokens, rpc::ListJoinTokensRequest {})?.tokens)
    }

    /// Revokes an operator's certificates.
    pub async fn revoke(&self, request: rpc::RevokeRequest) -> Result<rpc::RevokeReply, Status> {
        ask!(self, RevocationsClient, revoke, request)
    }

    /// Marks a host as compromised.
    pub async fn distrust_host(
        &self,
        request: rpc::DistrustHostRequest,
    ) -> Result<rpc::DistrustHostReply, Status> {
        ask!(self, RevocationsClient, distrust_host, request)
    }

    /// All revoked certificates.
    pub async fn revoked(&self) -> Result<Vec<rpc::RevokedCertificate>, Status> {
        let request = rpc::ListRevokedRequest {};
        Ok(ask!(self, RevocationsClient, list_revoked, request)?.revoked)
    }

    /// Invalidates a join token.
    pub async fn revoke_join_token(&self, id: &str) -> Result<rpc::JoinToken, Status> {
        let request = rpc::RevokeJoinTokenRequest { token_id: id.to_owned() };
        ask!(self, revoke_join_token, request)
    }

    /// Follows jobs until all named ones have ended, across changes of leader. Without names it
    /// runs until `seen` returns [`Follow::Stop`]. It calls `seen` at least once for every job, and
    /// may repeat a state. Returns the last state of each job, in the order of their first
    /// appearance.
    pub async fn watch(
        &self,
        job_ids: &[String],
        mut seen: impl FnMut(&rpc::Job) -> Follow,
    ) -> Result<Vec<rpc::Job>, Status> {
        let mut jobs: Vec<rpc::Job> = Vec::new();
        let mut backoff =
            Backoff::new(Duration::from_millis(100), Duration::from_secs(2), Backoff::any_seed());
        let mut silent_since = tokio::time::Instant::now();
        loop {
            let request = rpc::WatchJobsRequest { job_ids: job_ids.to_vec() };
            let client = OperatorClient::new(self.leader.channel().await?);
            let mut client = client.max_decoding_message_size(MAX_ANSWER);
            let failure = match client.watch_jobs(request).await {
                Ok(stream) => {
                    let mut stream = stream.into_inner();
                    loop {
                        match stream.message().await {
                            Ok(Some(job)) => {
                                silent_since = tokio::time::Instant::now();
                                backoff.reset();
                                let follow = seen(&job);
                                match jobs.iter_mut().find(|j| j.job_id == job.job_id) {
                                    Some(known) => *known = job,
                                    None => jobs.push(job),
                                }
                                if follow == Follow::Stop || all_ended(job_ids, &jobs) {
                                    return Ok(jobs);
                                }
                            }
                            Ok(None) if all_ended(job_ids, &jobs) => return Ok(jobs),
                            Ok(None) => {
                                break Status::unavailable("the coordinator ended the watch");
                            }
                            Err(status) => break status,
                        }
                    }
                }
                Err(status) => status,
            };
            if !self.leader.learn(&failure) || silent_since.elapsed() > self.timeout {
                return Err(failure);
            }
            tokio::time::sleep(backoff.next_wait()).await;
        }
    }
}

/// Whether a watch continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Follow {
    /// Continue the watch.
    On,
    /// End the watch.
    Stop,
}

/// Whether an id is the one that a person typed, perhaps only its first characters.
pub fn begins(id: &str, typed: &str) -> bool {
    id.starts_with(&typed.to_lowercase())
}

fn all_ended(wanted: &[String], jobs: &[rpc::Job]) -> bool {
    !wanted.is_empty()
        && wanted.iter().all(|id| jobs.iter().any(|j| begins(&j.job_id, id) && has_ended(j)))
}

/// Whether the job has reached a final state.
pub fn has_ended(job: &rpc::Job) -> bool {
    job.ended_unix_ms != 0
}

/// Whether the data is safe and the job did what was requested.
pub fn has_succeeded(job: &rpc::Job) -> bool {
    has_ended(job) && job.error_code.is_empty() && job.state.starts_with("completed")
}
