//! Tells sessions about the fabric: compares what each has received with what is current, and sends
//! the difference.

use outrider_proto::layout::Layout;
use outrider_proto::rpc::{self, agent_down, storage_down};
use outrider_state::State;

use super::{SessionController, bandwidth};
use crate::action::Action;
use crate::context::Context;
use crate::time::millis;

impl SessionController {
    /// Welcomes new agents, and sends the others a changed layout or changed bandwidth limits.
    pub(crate) fn announce_to_agents(
        &mut self,
        layout: Option<&rpc::Layout>,
        term: u64,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        let Some(keys) = cx.keys else { return Vec::new() };
        let lease = &cx.settings.lease;
        let mut actions = Vec::new();
        let mut all_limits = bandwidth::limits(cx.state);
        for (host, agent) in &mut self.agents {
            let limits = all_limits.remove(host.as_str()).unwrap_or_default();
            if agent.is_welcomed && agent.sent_limits != limits {
                actions.push(Action::to_agent(host, agent_down::What::Bandwidth(limits.clone())));
            }
            agent.sent_limits = limits;
            if agent.is_welcomed && agent.sent_layout.as_ref() == layout {
                continue;
            }
            let message = if agent.is_welcomed {
                layout.cloned().map(agent_down::What::Layout)
            } else {
                Some(agent_down::What::Welcome(rpc::Welcome {
                    fabric: cx.settings.fabric.to_string(),
                    lease_ms: millis(lease.duration),
                    cutoff_ms: millis(lease.cutoff),
                    renew_ms: millis(lease.renew),
                    layout: layout.cloned(),
                    ticket_key: keys.ticket_key(),
                    leader_term: term,
                    generation: cx.state.generation,
                    bandwidth: Some(agent.sent_limits.clone()),
                }))
            };
            actions.extend(message.map(|message| Action::to_agent(host, message)));
            (agent.is_welcomed, agent.sent_layout) = (true, layout.cloned());
        }
        actions
    }

    /// Sends storage nodes the ticket key, the layout and the revoked certificates.
    pub(crate) fn announce_to_storage(
        &mut self,
        layout: Option<&rpc::Layout>,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        let revocations = revocations(cx.state);
        let mut actions = Vec::new();
        for (name, node) in &mut self.storage {
            let mut send = |message| actions.push(Action::to_storage(name, message));
            if let Some(keys) = cx.keys.filter(|_| !node.sent_facts) {
                send(storage_down::What::Facts(rpc::FabricFacts {
                    fabric: cx.settings.fabric.to_string(),
                    ticket_key: keys.ticket_key(),
                    generation: cx.state.generation,
                }));
                node.sent_facts = true;
            }
            if let Some(layout) = layout.filter(|_| node.sent_layout.as_ref() != layout) {
                send(storage_down::What::Layout(layout.clone()));
                node.sent_layout = Some(layout.clone());
            }
            if node.sent_revocations.as_ref() != Some(&revocations) {
                send(storage_down::What::Refused(revocations.clone()));
                node.sent_revocations = Some(revocations.clone());
            }
        }
        actions
    }
}

/// The layout in wire format. `None` if there is no layout yet.
pub fn wire_layout(layout: &Layout) -> Option<rpc::Layout> {
    (!layout.pgs.is_empty()).then(|| layout.into())
}

fn revocations(state: &State) -> rpc::RefusedCertificates {
    let mut all = rpc::RefusedCertificates::default();
    for (entry, revoked) in &state.enrolment.revoked {
        if *entry == revoked.member {
            all.members.push(entry.clone());
        } else {
            all.keys.extend(hex::decode(entry).ok().filter(|key| key.len() == 32));
        }
    }
    all
}
