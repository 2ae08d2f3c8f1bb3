//! The gRPC service for operators. The command line, the console and scripts use it.

pub mod access;
mod alerts;
mod groups;
mod inventory;
mod jobs;
mod names;
mod offline;
pub mod points;
mod refusals;
mod restores;
mod retention;
mod settings;
mod standbys;
mod status;
mod storage;
mod targets;
mod visible;
pub use visible::VisibleState;
mod view;
use std::sync::Arc;

use access::join_tokens;
use inventory::{orphans, vm_settings};
pub use jobs::list::JobFilter;
use names::NameError;
use outrider_control::wire;
use outrider_process::identity::PeerName;
use outrider_process::runtime::tasks::TaskSpawner;
use outrider_proto::ids::{CleanupTaskId, GroupId, VmKey};
use outrider_proto::model::required;
use outrider_proto::role::Role;
use outrider_proto::rpc::operator_server::{Operator, OperatorServer};
use outrider_proto::status::status;
use outrider_proto::{error_code, rpc};
use outrider_raft::{ProposeError, caller};
use outrider_state::coordinators::recovery::RecoveryChange;
use outrider_state::points::order;
use outrider_state::{Change, Outcome, State, levels};
use refusals::named;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
pub use view::{host_features, job as job_view};
pub(crate) use view::{point as point_view, policy as policy_view};

pub(crate) use self::points::read_access::read_access;
use super::{departures, guard, members};
use crate::access::actor::{noted, scope};
use crate::leader::Leader;

/// Default number of jobs in a list.
const DEFAULT_LISTED_JOBS: usize = 100;

/// The group of this name or id.
pub(crate) fn group_named(state: &State, name: &str) -> Result<GroupId, Status> {
    names::group(state, name).map_err(named)
}

pub struct OperatorService {
    leader: Arc<Leader>,
    tasks: TaskSpawner,
}

impl OperatorService {
    /// Makes a change, and shows the VM as it is then.
    async fn change_vm(&self, vm: VmKey, change: Change) -> Result<Response<rpc::Vm>, Status> {
        self.propose(change).await?;
        let overview = self.leader.protection();
        let shown = self.read(|state| view::vms(state, &overview, vec![vm.clone()])).pop();
        shown.map(Response::new).ok_or_else(|| named(NameError::UnknownVm(vm.to_string())))
    }

    pub fn new(leader: Arc<Leader>, tasks: TaskSpawner) -> Self {
        Self { leader, tasks }
    }

    pub(crate) fn server(leader: Arc<Leader>, tasks: TaskSpawner) -> OperatorServer<Self> {
        OperatorServer::new(Self::new(leader, tasks))
    }

    /// Reads from a copy of the state with what the caller may see. Nothing waits for it, so it
    /// suits lists, which take long in a large fabric.
    fn read_copy<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&scope().visible(self.read(State::clone)))
    }

    fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        self.leader.member().replica().read(look)
    }

    /// The caller, if it is an operator and this member provably leads, so that what it reads is
    /// current.
    async fn enter<T>(&self, request: &Request<T>) -> Result<PeerName, Status> {
        let peer = caller::require(request, Role::Operator)?;
        if request.extensions().get::<caller::InProcessCaller>().is_some_and(|inside| inside.stale)
        {
            return Ok(peer);
        }
        super::leading(&self.leader).await?;
        // A member that has just begun to lead may know only now that the certificate was revoked.
        guard::admit(self.leader.member().replica(), request)?;
        Ok(peer)
    }

    async fn propose(&self, change: Change) -> Result<Outcome, Status> {
        match self.leader.propose(change).await {
            Ok(Outcome::Refused(refusal)) => Err(super::refused(&refusal)),
            Ok(outcome) => Ok(outcome),
            Err(error) => Err(super::proposal(&self.leader, error)),
        }
    }

    /// Adds an action that does not change the state to the audit log.
    pub async fn note(&self, action: &str, object: &str) -> Result<(), Status> {
        match noted(action, object) {
            // Older members would not understand the entry.
            Some(entry) if self.read(|state| state.members.level) >= levels::AUDITED => {
                self.propose(entry).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Carries out a change of a group; returns the group as it is then.
    async fn change_one_group(&self, change: Change) -> Result<Response<rpc::Group>, Status> {
        let id = match self.propose(change).await? {
            Outcome::Group(id) => id,
            other => return Err(Status::internal(format!("the state answered {other:?}"))),
        };
        self.read(|state| view::group(state, id))
            .map(Response::new)
            .ok_or_else(|| named(NameError::UnknownGroup(id.to_string())))
    }

    fn token(&self, public_key: &[u8; 32]) -> Result<rpc::JoinToken, Status> {
        let now = self.leader.member().clock().unix_millis();
        self.read(|state| {
            let token = state.enrolment.tokens.get(&hex::encode(public_key))?;
            Some(join_tokens::view(public_key, token, now))
        })
        .ok_or_else(|| Status::unavailable("the token was just forgotten"))
    }
}

/// Points in the order of their commits. Of one VM if `vm` is not empty.
fn list_points(state: &State, vm: &str) -> Result<Vec<rpc::Point>, Status> {
    let points = match vm {
        "" => order::sorted(state.points.values()),
        name => state.history(&names::vm_with_points(state, name).map_err(named)?),
    };
    Ok(points.into_iter().map(|point| view::point(state, point)).collect())
}

fn no_keys() -> Status {
    status(&error_code::NO_LEADER, "the coordinators have no keys yet; try again")
}

#[tonic::async_trait]
impl Operator for OperatorService {
    type WatchJobsStream = ReceiverStream<Result<rpc::Job, Status>>;

    async fn status(
        &self,
        request: Request<rpc::StatusRequest>,
    ) -> Result<Response<rpc::StatusReply>, Status> {
        caller::require(&request, Role::Operator)?;
        // Any member answers. A member that cannot confirm that it leads marks the answer as
        // possibly stale.
        let stale = match self.leader.member().confirm_leadership().await {
            Ok(_) => false,
            // Its state is empty or outdated.
            Err(error @ ProposeError::Outside(_)) => {
                return Err(super::proposal(&self.leader, error));
            }
            Err(_) => true,
        };
        Ok(Response::new(status::status(&self.leader, stale)))
    }

    async fn list_hosts(
        &self,
        request: Request<rpc::ListHostsRequest>,
    ) -> Result<Response<rpc::ListHostsReply>, Status> {
        self.enter(&request).await?;
        let (live, heard) = (self.leader.live(), self.leader.ask(|c, _| c.sessions.last_seen_ms()));
        let hosts = self.read_copy(|state| view::hosts(state, &live, &heard));
        Ok(Response::new(rpc::ListHostsReply { hosts }))
    }

    async fn list_vms(
        &self,
        request: Request<rpc::ListVmsRequest>,
    ) -> Result<Response<rpc::ListVmsReply>, Status> {
        self.enter(&request).await?;
        let wanted = request.into_inner().name;
        let overview = self.leader.protection();
        let vms = self.read_copy(|state| {
            if wanted.is_empty() {
                return Ok(view::vms(state, &overview, state.vms.keys().cloned().collect()));
            }
            let found = names::vms(state, &wanted);
            if found.is_empty() {
                return Err(named(NameError::UnknownVm(wanted)));
            }
            Ok(view::vms(state, &overview, found))
        })?;
        Ok(Response::new(rpc::ListVmsReply { vms }))
    }

    async fn settle_vm(
        &self,
        request: Request<rpc::SettleVmRequest>,
    ) -> Result<Response<rpc::Vm>, Status> {
        let peer = self.enter(&request).await?;
        let wanted = request.into_inner().vm;
        let vm = self.read(|state| names::vm(state, &wanted)).map_err(named)?;
        self.propose(Change::SettleVm { vm: vm.clone() }).await?;
        tracing::info!(operator = peer.name, %vm, "the cleanup alarm of a deleted VM was dismissed");
        let overview = self.leader.protection();
        let shown = self.read(|state| view::vms(state, &overview, vec![vm])).pop();
        shown.map(Response::new).ok_or_else(|| named(NameError::UnknownVm(wanted)))
    }

    async fn pause_vm(
        &self,
        request: Request<rpc::PauseVmRequest>,
    ) -> Result<Response<rpc::Vm>, Status> {
        let peer = self.enter(&request).await?;
        let rpc::PauseVmRequest { vm: wanted, paused } = request.into_inner();
        let vm = self.read(|state| names::vm(state, &wanted)).map_err(named)?;
        self.propose(Change::PauseVm { vm: vm.clone(), by: paused.then_some(peer.name) }).await?;
        let overview = self.leader.protection();
        let shown = self.read(|state| view::vms(state, &overview, vec![vm])).pop();
        shown.map(Response::new).ok_or_else(|| named(NameError::UnknownVm(wanted)))
    }

    async fn limit_host(
        &self,
        request: Request<rpc::LimitHostRequest>,
    ) -> Result<Response<rpc::Host>, Status> {
        self.set_host_limits(request).await
    }

    async fn start_vm(
        &self,
        request: Request<rpc::StartVmRequest>,
    ) -> Result<Response<rpc::StartVmReply>, Status> {
        self.power_on(request).await
    }

    async fn release_vm(
        &self,
        request: Request<rpc::ReleaseVmRequest>,
    ) -> Result<Response<rpc::Vm>, Status> {
        self.enter(&request).await?;
        let wanted = request.into_inner().vm;
        let vm = self.read(|state| names::vm(state, &wanted)).map_err(named)?;
        let duty = CleanupTaskId::random();
        self.change_vm(vm.clone(), Change::ReleaseTracking { vm, duty }).await
    }

    async fn exclude_disk(
        &self,
        request: Request<rpc::ExcludeDiskRequest>,
    ) -> Result<Response<rpc::Vm>, Status> {
        self.enter(&request).await?;
        let (vm, change) = self.read(|state| vm_settings::exclusion(state, request.get_ref()))?;
        self.change_vm(vm, change).await
    }

    async fn confirm_guardians(
        &self,
        request: Request<rpc::ConfirmGuardiansRequest>,
    ) -> Result<Response<rpc::Vm>, Status> {
        self.enter(&request).await?;
        let (vm, change) =
            self.read(|state| vm_settings::confirmation(state, request.get_ref()))?;
        self.change_vm(vm, change).await
    }

    /// For older clients; newer ones call `change_group`.
    async fn create_group(
        &self,
        request: Request<rpc::CreateGroupRequest>,
    ) -> Result<Response<rpc::Group>, Status> {
        self.enter(&request).await?;
        let r = request.into_inner();
        let changes = rpc::GroupChanges {
            name: Some(r.name),
            add_vms: r.vms,
            name_patterns: Some(rpc::Texts { texts: r.name_patterns }),
            policy: r.policy,
            ..rpc::GroupChanges::default()
        };
        let now_ms = self.leader.member().clock().unix_millis();
        let change = self.read(|state| groups::changes::create(state, changes, None, now_ms))?;
        let group = self.change_one_group(change).await?;
        // This reply has no place for a warning, so the state backup is only requested.
        let _ = self.leader.back_up_state(std::time::Duration::ZERO).await;
        Ok(group)
    }

    async fn edit_group(
        &self,
        request: Request<rpc::EditGroupRequest>,
    ) -> Result<Response<rpc::Group>, Status> {
        self.enter(&request).await?;
        let r = request.into_inner();
        let id = self.read(|state| names::group(state, &r.group)).map_err(named)?;
        let wanted = required("EditGroupRequest", "policy", r.policy)?;
        let now_ms = self.leader.member().clock().unix_millis();
        let policy = self.read(|state| {
            let rule = state.groups.get(&id).and_then(|group| group.policy.test_restore.as_ref());
            groups::changes::policy(state, wanted, rule, now_ms)
        })?;
        self.change_one_group(Change::EditGroup { group: id, policy: Box::new(policy) }).await
    }

    async fn list_groups(
        &self,
        request: Request<rpc::ListGroupsRequest>,
    ) -> Result<Response<rpc::ListGroupsReply>, Status> {
        self.enter(&request).await?;
        let groups = self.read_copy(view::groups);
        Ok(Response::new(rpc::ListGroupsReply { groups }))
    }

    async fn run_backup(
        &self,
        request: Request<rpc::RunBackupRequest>,
    ) -> Result<Response<rpc::RunBackupReply>, Status> {
        self.start_backups(request).await
    }

    async fn list_jobs(
        &self,
        request: Request<rpc::ListJobsRequest>,
    ) -> Result<Response<rpc::ListJobsReply>, Status> {
        self.enter(&request).await?;
        let r = request.into_inner();
        if !r.job_id.is_empty() {
            let jobs = vec![self.logged_job(self.job_id(&r.job_id)?)?];
            return Ok(Response::new(rpc::ListJobsReply { jobs, ..Default::default() }));
        }
        self.read_copy(|state| {
            let vms = (!r.vm.is_empty())
                .then(|| names::vm(state, &r.vm))
                .transpose()
                .map_err(named)?
                .map(|vm| [vm].into());
            let filter = JobFilter {
                vms,
                state: r.state,
                kind: r.job_type,
                hosts_only: !r.with_storage_jobs,
                ..JobFilter::default()
            };
            let limit = if r.limit == 0 { DEFAULT_LISTED_JOBS } else { r.limit as usize };
            let (jobs, pruned) =
                (filter.select(&self.leader, state)?.take(limit).collect(), state.jobs.pruned());
            Ok(Response::new(rpc::ListJobsReply {
                jobs,
                removed: pruned.jobs,
                removed_until_unix_ms: pruned.ended_until_ms,
            }))
        })
    }

    async fn watch_jobs(
        &self,
        request: Request<rpc::WatchJobsRequest>,
    ) -> Result<Response<Self::WatchJobsStream>, Status> {
        self.stream_jobs(request).await
    }

    async fn cancel_job(
        &self,
        request: Request<rpc::CancelJobRequest>,
    ) -> Result<Response<rpc::Job>, Status> {
        let peer = self.enter(&request).await?;
        let rpc::CancelJobRequest { job_id, discard } = request.into_inner();
        let job = self.job_id(&job_id)?;
        self.read(|state| restores::may_cancel(state, job, discard))?;
        if !(discard && self.read(|state| restores::is_undone(state, job))) {
            self.propose(Change::Cancel { job, by: peer.name }).await?;
        }
        self.job(job).map(Response::new)
    }

    async fn list_points(
        &self,
        request: Request<rpc::ListPointsRequest>,
    ) -> Result<Response<rpc::ListPointsReply>, Status> {
        self.enter(&request).await?;
        let r = request.into_inner();
        let points = self.read_copy(|state| list_points(state, &r.vm))?;
        Ok(Response::new(rpc::ListPointsReply { points }))
    }

    async fn restore(
        &self,
        request: Request<rpc::RestoreRequest>,
    ) -> Result<Response<rpc::Job>, Status> {
        self.enter(&request).await?;
        let r = request.into_inner();
        let job = self.read(|state| restores::feasible_job(state, r))?;
        self.create(job).await.map(Response::new)
    }

    async fn read_access(
        &self,
        request: Request<rpc::ReadAccessRequest>,
    ) -> Result<Response<rpc::ReadAccessReply>, Status> {
        self.grant_access(request).await
    }

    async fn create_join_token(
        &self,
        request: Request<rpc::CreateJoinTokenRequest>,
    ) -> Result<Response<rpc::JoinToken>, Status> {
        let peer = self.enter(&request).await?;
        let vm = request.get_ref().vm.clone();
        let new = join_tokens::parse(request.into_inner(), peer.name.clone())?;
        if !vm.is_empty() {
            let (name, change) = (new.name.clone().unwrap_or_default(), self.link_to(&vm)?);
            super::guests::record(&self.leader, &name).await?;
            self.propose(Change::Guest { name, change }).await?;
        }
        let key = new.public_key;
        let (role, name, replace) = (new.role, new.name.clone(), new.replace);
        self.propose(Change::CreateToken(Box::new(new))).await?;
        let token = self.token(&key)?;
        tracing::info!(
            operator = peer.name, token = token.token_id, %role, name, replace, uses = token.uses,
            "a join token was made"
        );
        Ok(Response::new(token))
    }

    async fn list_join_tokens(
        &self,
        request: Request<rpc::ListJoinTokensRequest>,
    ) -> Result<Response<rpc::ListJoinTokensReply>, Status> {
        self.enter(&request).await?;
        let now = self.leader.member().clock().unix_millis();
        let tokens = self.read(|state| join_tokens::list(state, now));
        Ok(Response::new(rpc::ListJoinTokensReply { tokens }))
    }

    async fn list_coordinators(
        &self,
        request: Request<rpc::ListCoordinatorsRequest>,
    ) -> Result<Response<rpc::ListCoordinatorsReply>, Status> {
        self.enter(&request).await?;
        let coordinators = members::list(&self.leader);
        Ok(Response::new(rpc::ListCoordinatorsReply { coordinators }))
    }

    async fn add_coordinator(
        &self,
        request: Request<rpc::AddCoordinatorRequest>,
    ) -> Result<Response<rpc::AddCoordinatorReply>, Status> {
        let peer = self.enter(&request).await?;
        let r = request.into_inner();
        let address = r.address.clone();
        let reply = members::add(&self.leader, &peer, r).await?;
        // The client repeats the request until the new member votes.
        if reply.waits.is_empty() {
            self.note("add coordinator", &address).await?;
        }
        Ok(Response::new(reply))
    }

    async fn remove_coordinator(
        &self,
        request: Request<rpc::RemoveCoordinatorRequest>,
    ) -> Result<Response<rpc::RemoveCoordinatorReply>, Status> {
        let peer = self.enter(&request).await?;
        let id = request.into_inner().id;
        self.note("remove coordinator", &id.to_string()).await?;
        members::remove(&self.leader, &peer, id).await?;
        Ok(Response::new(rpc::RemoveCoordinatorReply {}))
    }

    async fn transfer_leader(
        &self,
        request: Request<rpc::TransferLeaderRequest>,
    ) -> Result<Response<rpc::TransferLeaderReply>, Status> {
        let peer = self.enter(&request).await?;
        let id = request.into_inner().id;
        self.note("transfer leader", &id.to_string()).await?;
        let leader = members::transfer(&self.leader, &peer, id).await?;
        Ok(Response::new(rpc::TransferLeaderReply { leader }))
    }

    async fn list_orphans(
        &self,
        request: Request<rpc::ListOrphansRequest>,
    ) -> Result<Response<rpc::ListOrphansReply>, Status> {
        self.enter(&request).await?;
        let wanted = request.into_inner().host;
        let hosts: Vec<String> = self.read(|state| {
            let all = state.hosts.keys().filter(|name| wanted.is_empty() || **name == wanted);
            all.cloned().collect()
        });
        if hosts.is_empty() && !wanted.is_empty() {
            return Err(named(NameError::UnknownHost(wanted)));
        }
        Ok(Response::new(orphans::list(&self.leader, hosts).await))
    }

    async fn retire_host(
        &self,
        request: Request<rpc::RetireHostRequest>,
    ) -> Result<Response<rpc::RetireHostReply>, Status> {
        self.drain_host(request).await
    }

    async fn forget_host(
        &self,
        request: Request<rpc::ForgetHostRequest>,
    ) -> Result<Response<rpc::ForgetHostReply>, Status> {
        let peer = self.enter(&request).await?;
        let r = request.into_inner();
        let left = self.read(|state| state.drain_status(&r.host).waits());
        departures::forget(&self.leader, &r.host, peer.name, r.force).await?;
        Ok(Response::new(rpc::ForgetHostReply { left }))
    }

    async fn confirm_recovery(
        &self,
        request: Request<rpc::ConfirmRecoveryRequest>,
    ) -> Result<Response<rpc::ConfirmRecoveryReply>, Status> {
        let peer = self.enter(&request).await?;
        let pending = self.read(State::is_unconfirmed);
        if pending {
            let change = RecoveryChange::Confirm { by: peer.name.clone() };
            self.propose(Change::Recovery(Box::new(change))).await?;
            tracing::info!(operator = peer.name, "the recovery was confirmed");
        }
        Ok(Response::new(rpc::ConfirmRecoveryReply { confirmed: pending }))
    }

    async fn revoke_join_token(
        &self,
        request: Request<rpc::RevokeJoinTokenRequest>,
    ) -> Result<Response<rpc::JoinToken>, Status> {
        let peer = self.enter(&request).await?;
        let id = request.into_inner().token_id;
        let public_key = self.read(|state| join_tokens::find(state, &id))?;
        self.propose(Change::RevokeToken { public_key, by: peer.name.clone() }).await?;
        let token = self.token(&public_key)?;
        tracing::info!(operator = peer.name, token = token.token_id, "a join token was revoked");
        Ok(Response::new(token))
    }
}
