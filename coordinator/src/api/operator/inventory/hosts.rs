//! Lists hosts, sets their limits, and takes them out of the fabric.

use outrider_api as api;
use outrider_state::inventory::guests::GuestChange;
use outrider_state::{Change, State};
use tonic::Status;

use super::view;
use crate::api::operator::names::NameError;
use crate::api::operator::refusals::{check_bandwidth_limit, named};
use crate::api::operator::{OperatorService, names};
use crate::api::{departures, guests};

impl OperatorService {
    pub fn list_hosts(&self) -> api::HostList {
        let live = self.leader.live();
        let heard = self.leader.ask(|controllers, _| controllers.sessions.last_seen_ms());

        api::HostList { hosts: self.read_copy(|state| view::hosts(state, &live, &heard)) }
    }

    /// Sets a host's limits. Its agent gets those of bandwidth with the leader's next announcements.
    pub async fn limit_host(
        &self,
        host: &str,
        request: api::LimitHostRequest,
    ) -> Result<api::HostAnswer, Status> {
        let host = self.host_spelling(host)?;
        let changes = self.read(|state| limit_changes(state, &host, request))?;
        if !self.read(|state| state.hosts.contains_key(&host)) {
            return Err(named(NameError::UnknownHost(host)));
        }

        for change in changes {
            self.propose(change).await?;
        }
        Ok(api::HostAnswer { host: self.host_view(&host) })
    }

    /// Begins or cancels the removal of a host, and reports what the removal waits for.
    pub async fn retire_host(
        &self,
        host: &str,
        request: api::RetireHostRequest,
    ) -> Result<api::HostRetirement, Status> {
        let operator = &self.caller.name;
        let host = self.host_spelling(host)?;

        let mut waits = Vec::new();
        if request.cancel {
            self.propose(Change::KeepHost { host: host.clone() }).await?;
            tracing::info!(operator, host, "the removal of a host was cancelled");
        } else {
            self.propose(Change::RetireHost { host: host.clone(), by: operator.clone() }).await?;
            tracing::info!(operator, host, "a host is being removed from the fabric");

            waits = self.read(|state| state.drain_status(&host).waits());
            if waits.is_empty() {
                waits = departures::describe_orphans(&self.leader, &host).await;
            }
        }
        Ok(api::HostRetirement { host: self.host_view(&host), clean: waits.is_empty(), waits })
    }

    pub async fn forget_host(
        &self,
        host: &str,
        request: api::ForgetHostRequest,
    ) -> Result<api::ForgottenHost, Status> {
        let name = self.host_spelling(host)?;
        let left = self.read(|state| state.drain_status(&name).waits());

        departures::forget(&self.leader, &name, self.caller.name.clone(), request.force).await?;
        Ok(api::ForgottenHost { host: host.to_owned(), left })
    }

    fn host_view(&self, name: &str) -> api::Host {
        self.list_hosts().hosts.into_iter().find(|host| host.name == name).unwrap_or_default()
    }
}

/// The changes that set a host's limits, and a guest's quota and link.
pub(in crate::api::operator) fn limit_changes(
    state: &State,
    host: &str,
    request: api::LimitHostRequest,
) -> Result<Vec<Change>, Status> {
    let api::LimitHostRequest {
        backup_limit: backups,
        restore_limit: restores,
        job_limit: jobs,
        quota,
        vm,
    } = request;
    for limit in [backups, restores].into_iter().flatten() {
        check_bandwidth_limit(limit)?;
    }
    let link = vm.map(|vm| link_to(state, &vm)).transpose()?;
    let of_guest = Vec::from_iter(quota.map(GuestChange::SetQuota).into_iter().chain(link));
    let mut changes = Vec::new();
    if of_guest.is_empty() || (backups, restores, jobs) != (None, None, None) {
        changes.push(Change::LimitHost { host: host.to_owned(), backups, restores, jobs });
    }
    for change in of_guest {
        guests::require_guest(host)?;
        changes.push(Change::Guest { name: host.to_owned(), change });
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
