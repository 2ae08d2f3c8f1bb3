//! The stream of one agent.

use std::sync::Arc;

use outrider_control::leases::end_for_earlier_process;
use outrider_control::sessions::{AgentHello, Claimant};
use outrider_proto::role::Role;
use outrider_proto::rpc::agent_up::What;
use outrider_proto::source::is_guest;
use outrider_proto::status::status;
use outrider_proto::{error_code, rpc};
use outrider_raft::caller;
use outrider_state::Change;
use outrider_state::inventory::hosts::HostAttachment;
use tonic::{Request, Status, Streaming};

use super::AgentService;
use crate::api::{attach, guests, proposal};
use crate::leader::Downlink;
use crate::leader::outdated::Machine;

impl AgentService {
    /// Starts a session, and a task that reads its stream. An earlier stream of the host is closed.
    pub(super) async fn open_stream(
        &self,
        request: Request<Streaming<rpc::AgentUp>>,
    ) -> Result<Downlink<rpc::AgentDown>, Status> {
        let peer = caller::require(&request, Role::Node)?;
        let key = caller::key_of(&request).unwrap_or_default();
        let life = attach::certificate_life(&request);
        let address = request
            .remote_addr()
            .map_or_else(|| "an unknown address".to_owned(), |a| a.to_string());
        let mut up = request.into_inner();
        let Some(What::Hello(hello)) = up.message().await?.and_then(|m| m.what) else {
            return Err(Status::invalid_argument("the first message must be Hello"));
        };
        caller::same_name(&peer, &hello.host)?;
        attach::check_release(&self.leader, Machine::Host(&hello.host), &hello.version)?;
        guests::check(&hello)?;
        if hello.realm.is_empty() || hello.realm.contains('/') {
            return Err(Status::invalid_argument(format!(
                "realm {:?} is empty or holds a slash; set `realm` of the agent to the name of its cluster",
                hello.realm
            )));
        }
        let (leader, boot_id) = (&self.leader, hello.boot_id);
        let (host, spelling) = (hello.host.clone(), hello.realm);
        let claimant = Claimant::Agent { host: &host, boot_id, address: &address };
        let term = attach::check(leader, &peer, claimant).await?;
        if leader.keys().is_none() {
            return Err(status(
                &error_code::NO_LEADER,
                "the coordinators have just begun to lead and have no keys yet; try again",
            ));
        }
        if is_guest(&host) {
            guests::record(leader, &host).await?;
        }
        let one_at_a_time = leader.attaching.lock().await;
        let realm = match hello.hypervisor.as_str() {
            "hyperv" => self.read(|state| state.known_realm(&spelling).to_owned()),
            _ => spelling.clone(),
        };
        // Only the first host of a realm makes others wait, until its spelling is recorded.
        let is_first = hello.hypervisor == "hyperv"
            && self.read(|state| state.hosts.values().all(|it| it.realm != realm));
        let one_at_a_time = is_first.then_some(one_at_a_time);
        let attached = HostAttachment {
            host: hello.host,
            realm: realm.clone(),
            version: hello.version,
            hypervisor: hello.hypervisor,
            capabilities: hello.capabilities.map(Into::into),
            boot_id,
            started_ms: hello.host_started_unix_ms,
            key,
        };
        leader.propose(Change::HostAttached(attached)).await.map_err(|e| proposal(leader, e))?;
        drop(one_at_a_time);
        for change in self.read(|state| end_for_earlier_process(state, &host, boot_id)) {
            leader.propose(change).await.map_err(|e| proposal(leader, e))?;
        }
        let hello = AgentHello { realm: realm.clone(), boot_id, address };
        let (session, downlink) =
            leader.attach_agent(term, &host, hello).ok_or_else(|| attach::not_leader(leader))?;
        attach::record_certificate(leader, &peer, life);
        let (leader, stop) = (Arc::clone(leader), self.tasks.token());
        self.tasks.spawn("agent session", async move {
            loop {
                let message = tokio::select! {
                    () = stop.cancelled() => break,
                    () = session.closed.cancelled() => break,
                    message = up.message() => message,
                };
                let Ok(Some(message)) = message else { break };
                if let Some(mut message) = message.what {
                    for key in keys_in(&mut message).filter(|key| key.realm == spelling) {
                        key.realm.clone_from(&realm);
                    }
                    leader.agent_message(&session, &realm, message).await;
                }
            }
            leader.detach(&session);
        });
        Ok(downlink)
    }
}

/// The keys that an agent makes with its own spelling of the realm. Jobs are given theirs.
fn keys_in(message: &mut What) -> impl Iterator<Item = &mut rpc::VmKey> {
    use rpc::vm_change::What::{Gone, Owner, Seen};
    let keys = match message {
        What::Inventory(all) => all.vms.iter_mut().map(|it| it.vm.as_mut()).collect(),
        What::Survey(all) => {
            let of_writes = all.unfinished_writes.iter_mut().map(|write| write.vm.as_mut());
            all.vms.iter_mut().map(|it| it.vm.as_mut()).chain(of_writes).collect()
        }
        What::Change(change) => vec![match &mut change.what {
            Some(Seen(facts)) => facts.vm.as_mut(),
            Some(Owner(owner)) => owner.vm.as_mut(),
            Some(Gone(vm)) => Some(vm),
            _ => None,
        }],
        _ => Vec::new(),
    };
    keys.into_iter().flatten()
}
