//! The operations of operators. The HTTP API and the adapter for gRPC call them, once they have
//! authorized the caller and confirmed that this member leads.

pub mod access;
mod alerts;
mod confirmations;
mod groups;
pub(crate) mod grpc;
mod inheritance;
mod inventory;
mod jobs;
mod names;
mod offline;
pub mod points;
mod refusals;
mod restores;
mod retention;
mod settings;
mod standby_points;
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
use outrider_process::runtime::tasks::TaskSpawner;
use outrider_proto::ids::{CleanupTaskId, GroupId, VmKey};
use outrider_proto::model::required;
use outrider_proto::status::status;
use outrider_proto::{error_code, rpc};
use outrider_raft::ProposeError;
use outrider_state::coordinators::recovery::RecoveryChange;
use outrider_state::points::order;
use outrider_state::{Change, Outcome, State};
use refusals::named;
pub(crate) use settings::difference::is_blank;
use tonic::Status;
pub use view::{host_features, job as job_view};
pub(crate) use view::{point as point_view, policy as policy_view};

pub(crate) use self::points::read_access::read_access;
use super::{departures, members};
use crate::access::actor::{noted, scope};
use crate::leader::Leader;

/// Default number of jobs in a list.
const DEFAULT_LISTED_JOBS: usize = 100;

/// The group of this name or id.
pub(crate) fn group_named(state: &State, name: &str) -> Result<GroupId, Status> {
    names::group(state, name).map_err(named)
}

/// The operations, on behalf of one caller.
#[derive(Clone)]
pub struct OperatorService {
    leader: Arc<Leader>,
    tasks: TaskSpawner,
    caller: Caller,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Caller {
    /// As the state records it with holds, approvals and tickets.
    pub(super) name: String,
    /// `None` in the HTTP API.
    certificate: Option<super::guard::CallerCertificate>,
    /// A gRPC client that does not announce how long it waits.
    has_unknown_deadline: bool,
    /// How long a gRPC client has announced to wait.
    timeout: Option<std::time::Duration>,
}

impl OperatorService {
    /// Makes a change, and shows the VM as it is then.
    async fn change_vm(&self, vm: VmKey, change: Change) -> Result<rpc::Vm, Status> {
        self.propose(change).await?;
        // These decide what is backed up. A state backup that fails has an alarm of its own.
        self.made_durable(rpc::RetentionEffect::default()).await;
        let overview = self.leader.protection();
        let shown = self.read(|state| view::vms(state, &overview, vec![vm.clone()])).pop();
        shown.ok_or_else(|| named(NameError::UnknownVm(vm.to_string())))
    }

    pub fn new(leader: Arc<Leader>, tasks: TaskSpawner) -> Self {
        Self { leader, tasks, caller: Caller::default() }
    }

    /// The operations for a caller of the HTTP API.
    #[must_use]
    pub fn on_behalf_of(&self, name: String) -> Self {
        Self { caller: Caller { name, ..Caller::default() }, ..self.clone() }
    }

    /// Succeeds if this member provably leads, so that what operations read is current.
    pub async fn confirm_leadership(&self) -> Result<(), Status> {
        super::leading(&self.leader).await
    }

    /// Reads from a copy of the state with what the caller may see. Nothing waits for it, so it
    /// suits lists, which take long in a large fabric.
    fn read_copy<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&scope().visible(self.read(State::clone)))
    }

    fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        self.leader.member().replica().read(look)
    }

    fn host_spelling(&self, name: &str) -> Result<String, Status> {
        self.read(|state| names::host_spelling(state, name)).map_err(named)
    }

    /// Makes a change together with its audit entry.
    pub async fn propose(&self, change: Change) -> Result<Outcome, Status> {
        match self.leader.propose(change).await {
            Ok(Outcome::Refused(refusal)) => Err(super::refused(&refusal)),
            Ok(outcome) => Ok(outcome),
            Err(error) => Err(super::proposal(&self.leader, error)),
        }
    }

    /// Adds an action that does not change the state to the audit log.
    pub async fn note(&self, action: &str, object: &str) -> Result<(), Status> {
        match noted(action, object) {
            Some(entry) => self.propose(entry).await.map(drop),
            None => Ok(()),
        }
    }

    /// Carries out a change of a group; returns the group as it is then.
    async fn change_one_group(&self, change: Change) -> Result<rpc::Group, Status> {
        let id = match self.propose(change).await? {
            Outcome::Group(id) => id,
            other => return Err(Status::internal(format!("the state answered {other:?}"))),
        };
        self.read(|state| view::group(state, id))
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
fn list_points(state: &State, request: &rpc::ListPointsRequest) -> Result<Vec<rpc::Point>, Status> {
    let ways_back = state.points.ways_back().filter(|_| request.with_ways_back);
    let points = if request.vm.is_empty() {
        order::sorted(state.points.backups().chain(ways_back))
    } else {
        let vm = names::vm_with_points(state, &request.vm).map_err(named)?;
        order::sorted(state.points.of(&vm).chain(ways_back.filter(|point| point.vm == vm)))
    };

    Ok(points.into_iter().map(|point| view::point(state, point)).collect())
}

fn no_keys() -> Status {
    status(&error_code::NO_LEADER, "the coordinators have no keys yet; try again")
}

impl OperatorService {
    pub async fn member_status(&self, _: rpc::StatusRequest) -> Result<rpc::StatusReply, Status> {
        // Any member answers. A member that cannot confirm that it leads marks the answer as
        // possibly stale.
        let stale = match self.leader.member().confirm_leadership().await {
            // Most alarms come from the controllers, so without them all would look well.
            Ok(_) => !self.leader.await_term().await,
            // Its state is empty or outdated.
            Err(error @ ProposeError::Outside(_)) => {
                return Err(super::proposal(&self.leader, error));
            }
            Err(_) => true,
        };
        Ok(status::status(&self.leader, stale))
    }

    pub async fn list_hosts(
        &self,
        _: rpc::ListHostsRequest,
    ) -> Result<rpc::ListHostsReply, Status> {
        let (live, heard) = (self.leader.live(), self.leader.ask(|c, _| c.sessions.last_seen_ms()));
        let hosts = self.read_copy(|state| view::hosts(state, &live, &heard));
        Ok(rpc::ListHostsReply { hosts })
    }

    pub async fn list_vms(
        &self,
        request: rpc::ListVmsRequest,
    ) -> Result<rpc::ListVmsReply, Status> {
        let wanted = request.name;
        let overview = self.leader.protection();
        let vms = self.read_copy(|state| {
            if wanted.is_empty() {
                return Ok(view::vms(
                    state,
                    &overview,
                    state.listed().map(|(key, _)| key.clone()).collect(),
                ));
            }
            let spelling = names::vm_spelling(state, &wanted).map_err(named)?;
            let mut found = names::vms_spelled(state, &spelling);
            if found.iter().any(|key| state.listed_instance(key) == key) {
                found.retain(|key| state.listed_instance(key) == key);
            }
            if found.is_empty() {
                return Err(named(NameError::UnknownVm(wanted)));
            }
            Ok(view::vms(state, &overview, found))
        })?;
        Ok(rpc::ListVmsReply { vms })
    }

    pub async fn settle_vm(&self, request: rpc::SettleVmRequest) -> Result<rpc::Vm, Status> {
        let peer = self.caller.clone();
        let wanted = request.vm;
        let vm = self.read(|state| names::vm(state, &wanted)).map_err(named)?;
        self.propose(Change::SettleVm { vm: vm.clone() }).await?;
        tracing::info!(operator = peer.name, %vm, "the cleanup alarm of a deleted VM was dismissed");
        let overview = self.leader.protection();
        let shown = self.read(|state| view::vms(state, &overview, vec![vm])).pop();
        shown.ok_or_else(|| named(NameError::UnknownVm(wanted)))
    }

    pub async fn pause_vm(&self, request: rpc::PauseVmRequest) -> Result<rpc::Vm, Status> {
        let peer = self.caller.clone();
        let rpc::PauseVmRequest { vm: wanted, paused } = request;
        let vm = self.read(|state| names::vm(state, &wanted)).map_err(named)?;
        self.change_vm(vm.clone(), Change::PauseVm { vm, by: paused.then_some(peer.name) }).await
    }

    pub async fn release_vm(&self, request: rpc::ReleaseVmRequest) -> Result<rpc::Vm, Status> {
        let wanted = request.vm;
        let vm = self.read(|state| names::vm(state, &wanted)).map_err(named)?;
        if !vm.profile().has_disks {
            let noun = vm.profile().noun;
            let why = format!("{wanted:?} is a {noun}, and has no change tracking to release");
            return Err(Status::failed_precondition(why));
        }
        let duty = CleanupTaskId::random();
        self.change_vm(vm.clone(), Change::ReleaseTracking { vm, duty }).await
    }

    pub async fn exclude_disk(&self, request: rpc::ExcludeDiskRequest) -> Result<rpc::Vm, Status> {
        let (vm, change) = self.read(|state| vm_settings::exclusion(state, &request))?;
        self.change_vm(vm, change).await
    }

    pub async fn confirm_guardians(
        &self,
        request: rpc::ConfirmGuardiansRequest,
    ) -> Result<rpc::Vm, Status> {
        let (vm, change) = self.read(|state| vm_settings::confirmation(state, &request))?;
        self.change_vm(vm, change).await
    }

    pub async fn create_plain_group(
        &self,
        r: rpc::CreateGroupRequest,
    ) -> Result<rpc::Group, Status> {
        let changes = rpc::GroupChanges {
            name: Some(r.name),
            add_vms: r.vms,
            name_patterns: Some(rpc::Texts { texts: r.name_patterns }),
            policy: r.policy,
            ..rpc::GroupChanges::default()
        };
        let now_ms = self.leader.member().clock().unix_millis();
        let before = self.read(State::clone);
        let change = groups::changes::create(&before, changes, None, now_ms)?;

        let mut after = before.clone();
        let _ = after.apply(outrider_state::Command { at_ms: now_ms, change: change.clone() });
        targets::losses::check_moves(&before, &after, &[])?;

        let group = self.change_one_group(change).await?;
        // This reply has no place for a warning, so the state backup is only requested.
        let _ = self.leader.back_up_state(std::time::Duration::ZERO).await;
        Ok(group)
    }

    pub async fn edit_group(&self, r: rpc::EditGroupRequest) -> Result<rpc::Group, Status> {
        let id = self.read(|state| names::group(state, &r.group)).map_err(named)?;
        let policy = required("EditGroupRequest", "policy", r.policy)?;
        let changes = rpc::GroupChanges { policy: Some(policy), ..rpc::GroupChanges::default() };
        let request = rpc::ChangeGroupRequest {
            group: id.to_string(),
            changes: Some(changes),
            ..rpc::ChangeGroupRequest::default()
        };

        let now_ms = self.leader.member().clock().unix_millis();
        let by = &self.caller.name;
        let change = self.read(|state| groups::changes::plan(state, request, None, by, now_ms))?;
        self.change_one_group(change).await
    }

    pub async fn list_groups(
        &self,
        _: rpc::ListGroupsRequest,
    ) -> Result<rpc::ListGroupsReply, Status> {
        let groups = self.read_copy(view::groups);
        Ok(rpc::ListGroupsReply { groups })
    }

    pub async fn list_jobs(&self, r: rpc::ListJobsRequest) -> Result<rpc::ListJobsReply, Status> {
        if !r.job_id.is_empty() {
            let jobs = vec![self.logged_job(self.job_id(&r.job_id)?)?];
            return Ok(rpc::ListJobsReply { jobs, ..Default::default() });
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
            Ok(rpc::ListJobsReply {
                jobs,
                removed: pruned.jobs,
                removed_until_unix_ms: pruned.ended_until_ms,
            })
        })
    }

    pub async fn cancel_job(&self, request: rpc::CancelJobRequest) -> Result<rpc::Job, Status> {
        let rpc::CancelJobRequest { job_id, discard, vm_name } = request;
        let job = self.job_id(&job_id)?;
        self.read(|state| restores::may_cancel(state, job, discard))?;
        if !(discard && self.read(|state| restores::is_undone(state, job))) {
            self.confirm_vm_name(job, &vm_name).await?;
            self.propose(Change::Cancel { job, by: self.caller.name.clone() }).await?;
        }
        self.job(job)
    }

    pub async fn list_points(
        &self,
        r: rpc::ListPointsRequest,
    ) -> Result<rpc::ListPointsReply, Status> {
        let points = self.read_copy(|state| list_points(state, &r))?;
        Ok(rpc::ListPointsReply { points })
    }

    pub async fn create_join_token(
        &self,
        request: rpc::CreateJoinTokenRequest,
    ) -> Result<rpc::JoinToken, Status> {
        let peer = self.caller.clone();
        let vm = request.vm.clone();
        let new = join_tokens::parse(request, peer.name.clone())?;
        if !vm.is_empty() {
            let name = new.name.clone().unwrap_or_default();
            let change = self.read(|state| inventory::hosts::link_to(state, &vm))?;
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
        Ok(token)
    }

    pub async fn list_join_tokens(
        &self,
        _: rpc::ListJoinTokensRequest,
    ) -> Result<rpc::ListJoinTokensReply, Status> {
        let now = self.leader.member().clock().unix_millis();
        let tokens = self.read(|state| join_tokens::list(state, now));
        Ok(rpc::ListJoinTokensReply { tokens })
    }

    pub async fn list_coordinators(
        &self,
        _: rpc::ListCoordinatorsRequest,
    ) -> Result<rpc::ListCoordinatorsReply, Status> {
        let coordinators = members::list(&self.leader);
        let used_ids = self.read(|state| state.members.known.iter().copied().collect());
        Ok(rpc::ListCoordinatorsReply { coordinators, used_ids })
    }

    pub async fn add_coordinator(
        &self,
        r: rpc::AddCoordinatorRequest,
    ) -> Result<rpc::AddCoordinatorReply, Status> {
        let address = r.address.clone();
        let reply = members::add(&self.leader, &self.caller, r).await?;
        // The client repeats the request until the new member votes.
        if reply.waits.is_empty() {
            self.note("add coordinator", &address).await?;
        }
        Ok(reply)
    }

    pub async fn remove_coordinator(
        &self,
        request: rpc::RemoveCoordinatorRequest,
    ) -> Result<rpc::RemoveCoordinatorReply, Status> {
        let id = request.id;
        self.note("remove coordinator", &id.to_string()).await?;
        members::remove(&self.leader, &self.caller, id).await?;
        Ok(rpc::RemoveCoordinatorReply {})
    }

    pub async fn transfer_leader(
        &self,
        request: rpc::TransferLeaderRequest,
    ) -> Result<rpc::TransferLeaderReply, Status> {
        let id = request.id;
        self.note("transfer leader", &id.to_string()).await?;
        let leader = members::transfer(&self.leader, &self.caller, id).await?;
        Ok(rpc::TransferLeaderReply { leader })
    }

    pub async fn list_orphans(
        &self,
        request: rpc::ListOrphansRequest,
    ) -> Result<rpc::ListOrphansReply, Status> {
        let wanted = self.host_spelling(&request.host)?;
        let hosts: Vec<String> = self.read(|state| {
            let all = state.hosts.keys().filter(|name| wanted.is_empty() || **name == wanted);
            all.cloned().collect()
        });
        if hosts.is_empty() && !wanted.is_empty() {
            return Err(named(NameError::UnknownHost(wanted)));
        }
        Ok(orphans::list(&self.leader, hosts).await)
    }

    pub async fn forget_host(
        &self,
        r: rpc::ForgetHostRequest,
    ) -> Result<rpc::ForgetHostReply, Status> {
        let host = self.host_spelling(&r.host)?;
        let left = self.read(|state| state.drain_status(&host).waits());
        departures::forget(&self.leader, &host, self.caller.name.clone(), r.force).await?;
        Ok(rpc::ForgetHostReply { left })
    }

    pub async fn confirm_recovery(
        &self,
        _: rpc::ConfirmRecoveryRequest,
    ) -> Result<rpc::ConfirmRecoveryReply, Status> {
        let pending = self.read(State::is_unconfirmed);
        if pending {
            let change = RecoveryChange::Confirm { by: self.caller.name.clone() };
            self.propose(Change::Recovery(Box::new(change))).await?;
            tracing::info!(operator = self.caller.name, "the recovery was confirmed");
        }
        Ok(rpc::ConfirmRecoveryReply { confirmed: pending })
    }

    pub async fn revoke_join_token(
        &self,
        request: rpc::RevokeJoinTokenRequest,
    ) -> Result<rpc::JoinToken, Status> {
        let peer = self.caller.clone();
        let id = request.token_id;
        let public_key = self.read(|state| join_tokens::find(state, &id))?;
        self.propose(Change::RevokeToken { public_key, by: peer.name.clone() }).await?;
        self.leader.await_durability().await;
        let token = self.token(&public_key)?;
        tracing::info!(operator = peer.name, token = token.token_id, "a join token was revoked");
        Ok(token)
    }
}
