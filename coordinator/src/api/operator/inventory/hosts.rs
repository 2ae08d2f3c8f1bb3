//! Lists hosts, sets their limits, and takes them out of the fabric.

use outrider_api as api;
use outrider_state::inventory::guests::GuestChange;
use outrider_state::{Change, Command, Outcome, State};
use serde_json::json;
use tonic::Status;

use super::view;
use crate::api::operator::names::NameError;
use crate::api::operator::refusals::{check_bandwidth_limit, named};
use crate::api::operator::{OperatorService, names};
use crate::api::{departures, facts, guests, refused};

impl OperatorService {
    pub fn list_hosts(&self) -> api::HostList {
        let live = self.leader.live();
        let heard = self.leader.ask(|controllers, _| controllers.sessions.last_seen_ms());

        api::HostList { hosts: self.read_copy(|state| view::hosts(state, &live, &heard)) }
    }

    pub fn show_host(&self, host: &str) -> Result<api::HostAnswer, Status> {
        Ok(api::HostAnswer { host: self.decide_on_limits(&self.host_spelling(host)?)? })
    }

    /// Sets a host's limits. Its agent gets those of bandwidth with the leader's next announcements.
    pub async fn limit_host(
        &self,
        host: &str,
        request: api::LimitHostRequest,
    ) -> Result<api::HostAnswer, Status> {
        let host = self.host_spelling(host)?;
        let changes = self.read(|state| limit_changes(state, &host, request))?;
        self.decide_on_limits(&host)?;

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

        let change = if request.cancel {
            Change::KeepHost { host: host.clone() }
        } else {
            Change::RetireHost { host: host.clone(), by: operator.clone() }
        };
        let vms = self.decide_on_departure(&host, if request.cancel { "keep" } else { "drain" })?;
        if request.dry_run {
            self.try_out(change)?;
            return Ok(api::HostRetirement {
                host: self.host_view(&host),
                vms,
                ..Default::default()
            });
        }
        self.propose(change).await?;

        let mut waits = Vec::new();
        if request.cancel {
            tracing::info!(operator, host, "the removal of a host was cancelled");
        } else {
            tracing::info!(operator, host, "a host is being removed from the fabric");

            waits = self.read(|state| state.drain_status(&host).waits());
            if waits.is_empty() {
                waits = departures::describe_orphans(&self.leader, &host).await;
            }
        }
        Ok(api::HostRetirement { host: self.host_view(&host), clean: waits.is_empty(), waits, vms })
    }

    pub async fn forget_host(
        &self,
        host: &str,
        request: api::ForgetHostRequest,
    ) -> Result<api::ForgottenHost, Status> {
        let name = self.host_spelling(host)?;
        let left = self.read(|state| state.drain_status(&name).waits());

        let api::ForgetHostRequest { force, dry_run } = request;
        let vms = self.decide_on_departure(&name, if force { "force out" } else { "remove" })?;

        let by = self.caller.name.clone();
        if dry_run {
            self.try_out(Change::ForgetHost { host: name, by, force })?;
        } else {
            departures::forget(&self.leader, &name, by, force).await?;
        }
        Ok(api::ForgottenHost { host: host.to_owned(), left, vms })
    }

    /// States the settings of a host that a form edits, and returns the host.
    fn decide_on_limits(&self, name: &str) -> Result<api::Host, Status> {
        let found = self.list_hosts().hosts.into_iter().find(|host| host.name == name);
        let host = found.ok_or_else(|| named(NameError::UnknownHost(name.to_owned())))?;

        facts::decide(|facts| {
            let limits = json!({
                "backup_limit_bytes": host.backup_limit,
                "restore_limit_bytes": host.restore_limit,
                "job_limit": host.job_limit,
                "quota_bytes": host.quota,
                "vm": host.vm,
            });
            facts.topic(&format!("limits of host {name}")).add(name, name, &limits);
        })?;
        Ok(host)
    }

    /// States which machine has this name and which workloads are on it, and returns their names.
    fn decide_on_departure(&self, host: &str, action: &str) -> Result<Vec<String>, Status> {
        let state = self.read(State::clone);
        let workloads = state.vms.iter().filter(|(key, _)| !key.is_log());
        let workloads =
            Vec::from_iter(workloads.filter(|(_, vm)| vm.host.as_deref() == Some(host)));

        facts::decide(|facts| {
            let topic = facts.topic(&format!("{action} host {host}"));
            let key = state.hosts.get(host).map(|host| &host.key);

            topic.add("host", host, &json!({ "certificate": key }));
            for (key, vm) in &workloads {
                topic.add(&key.to_string(), &vm.name, &json!({}));
            }
        })?;
        Ok(workloads.into_iter().map(|(_, vm)| vm.name.clone()).collect())
    }

    /// Refuses what the state would refuse, and changes nothing.
    fn try_out(&self, change: Change) -> Result<(), Status> {
        let at_ms = self.leader.now().unix_ms;

        match self.read(State::clone).apply(Command { at_ms, change }) {
            Outcome::Refused(refusal) => Err(refused(&refusal)),
            _ => Ok(()),
        }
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
