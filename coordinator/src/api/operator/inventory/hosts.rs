//! Requests that involve the agent on a host.

use outrider_proto::rpc;
use outrider_state::inventory::guests::GuestChange;
use outrider_state::{Change, State};
use tonic::Status;

use crate::api::operator::names::NameError;
use crate::api::operator::refusals::{check_bandwidth_limit, named};
use crate::api::operator::{OperatorService, names, view};
use crate::api::{departures, guests};

impl OperatorService {
    /// Has the VM's host start it.
    pub async fn start_vm(
        &self,
        request: rpc::StartVmRequest,
    ) -> Result<rpc::StartVmReply, Status> {
        let wanted = request.vm;
        let vm = self.read(|state| names::vm(state, &wanted)).map_err(named)?;
        let found = self.read(|state| {
            let found = state.vms.get(&vm)?;
            Some((found.name.clone(), found.host.clone()?))
        });
        let (name, host) = found.ok_or_else(|| named(NameError::UnknownVm(wanted)))?;
        if let Some(refusal) = self.read(|state| state.failover_refusal(&vm)) {
            return Err(crate::api::refused(&refusal));
        }
        self.note("start VM", &name).await?;
        let started = self.leader.start_vm(&host, vm.guid).await;
        started.map_err(|error| Status::failed_precondition(error.of_start(&name, &host)))?;
        Ok(rpc::StartVmReply { name, host })
    }

    /// Sets a host's limits. Its agent gets those of bandwidth with the leader's next announcements.
    pub async fn limit_host(&self, request: rpc::LimitHostRequest) -> Result<rpc::Host, Status> {
        let host = self.host_spelling(&request.host)?;
        let request = rpc::LimitHostRequest { host: host.clone(), ..request };
        let changes = self.read(|state| limit_changes(state, request))?;
        if !self.read(|state| state.hosts.contains_key(&host)) {
            return Err(named(NameError::UnknownHost(host)));
        }
        for change in changes {
            self.propose(change).await?;
        }
        let (live, heard) = (self.leader.live(), self.leader.ask(|c, _| c.sessions.last_seen_ms()));
        let hosts = self.read(|state| view::hosts(state, &live, &heard));
        Ok(hosts.into_iter().find(|h| h.name == host).unwrap_or_default())
    }

    /// Begins or cancels the removal of a host, and reports what the removal waits for.
    pub async fn retire_host(
        &self,
        r: rpc::RetireHostRequest,
    ) -> Result<rpc::RetireHostReply, Status> {
        let peer = self.caller.clone();
        let host = self.host_spelling(&r.host)?;
        if r.cancel {
            self.propose(Change::KeepHost { host: host.clone() }).await?;
            tracing::info!(operator = peer.name, host, "the removal of a host was cancelled");
        } else {
            self.propose(Change::RetireHost { host: host.clone(), by: peer.name.clone() }).await?;
            tracing::info!(operator = peer.name, host, "a host is being removed from the fabric");
        }
        let (live, heard) = (self.leader.live(), self.leader.ask(|c, _| c.sessions.last_seen_ms()));
        let (shown, mut waits) = self.read(|state| {
            let shown = view::hosts(state, &live, &heard).into_iter().find(|h| h.name == host);
            let waits = if r.cancel { Vec::new() } else { state.drain_status(&host).waits() };
            (shown, waits)
        });
        if !r.cancel && waits.is_empty() {
            waits = departures::describe_orphans(&self.leader, &host).await;
        }
        Ok(rpc::RetireHostReply { host: shown, waits })
    }
}

/// The changes that set a host's limits, and a guest's quota and link.
pub(in crate::api::operator) fn limit_changes(
    state: &State,
    r: rpc::LimitHostRequest,
) -> Result<Vec<Change>, Status> {
    let (backups, restores, jobs) = (r.backup_limit, r.restore_limit, r.job_limit);
    for limit in [backups, restores].into_iter().flatten() {
        check_bandwidth_limit(limit)?;
    }
    let link = r.vm.map(|vm| link_to(state, &vm)).transpose()?;
    let of_guest = Vec::from_iter(r.quota.map(GuestChange::SetQuota).into_iter().chain(link));
    let mut changes = Vec::new();
    if of_guest.is_empty() || (backups, restores, jobs) != (None, None, None) {
        changes.push(Change::LimitHost { host: r.host.clone(), backups, restores, jobs });
    }
    for change in of_guest {
        guests::require_guest(&r.host)?;
        changes.push(Change::Guest { name: r.host.clone(), change });
    }
    Ok(changes)
}

/// Links a guest to the VM of this name or id, or to none if it is empty.
pub(in crate::api::operator) fn link_to(state: &State, vm: &str) -> Result<GuestChange, Status> {
    match (!vm.is_empty()).then(|| names::vm(state, vm)).transpose().map_err(named)? {
        Some(key) if !key.profile().has_disks => Err(Status::invalid_argument(format!(
            "no guest can run in {vm:?}: name a VM of `outrider vm list`"
        ))),
        key => Ok(GuestChange::Link(key)),
    }
}
