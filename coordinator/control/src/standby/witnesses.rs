//! Asks the other nodes of its cluster about an original whose own agent is not connected. Pure.
//!
//! An agent that has merely stopped looks like a lost host. Where no other node is connected, nobody
//! can tell the two apart, and the operator who orders an unplanned failover vouches for the loss.

use outrider_proto::ids::VmKey;
use outrider_proto::risk::Risk;
use outrider_proto::rpc::{PlanItem, StandbyAction, StandbyOperation as Kind};
use outrider_state::State;
use outrider_state::jobs::NewJob;
use outrider_state::standby::{Operation, Step};

use super::plan::host_of;
use super::steps::CurrentStep;
use crate::context::Context;
use crate::instances::{Instances, is_down};
use crate::schedule::LeaderFacts;

/// All nodes read the same database. Several are asked because one may be slow or cut off.
const MAX_WITNESSES: usize = 3;

/// The jobs whose previews say whether the cluster runs the original.
pub fn questions(original: &VmKey, live: &LeaderFacts, cx: &Context<'_>) -> Vec<NewJob> {
    let Some(standby) = cx.state.standbys.vms.get(original) else { return Vec::new() };
    let operation = &Operation::new(cx.ids.job(), Kind::UnplannedFailover, None);
    let current = CurrentStep { original, standby, operation, step: Step::ConfirmOff, live, cx };

    let question = |host: &String| {
        let work = current.work(host, StandbyAction::AskCluster, None);
        cx.ids.new_job(original.clone(), None, |_| work)
    };
    of(cx.state, live, original).into_iter().map(question).collect()
}

/// Why the standby may start beside its original. `answers` has the items of all previews that have
/// arrived.
pub fn risk(
    state: &State,
    live: &LeaderFacts,
    original: &VmKey,
    answers: &[PlanItem],
) -> Option<Risk> {
    let host = host_of(state, original).filter(|_| !of(state, live, original).is_empty())?;
    let instance = Instances::now(state, live).get(original)?;
    let answer = |kind: &str| answers.iter().find(|item| item.kind == kind);

    let harm = if let Some(PlanItem { text: node, .. }) = answer(PlanItem::RUNNING) {
        format!(
            "the agent on host {host} is not connected, but its cluster runs VM {:?} on node \
             {node}, so two copies would run: start that agent and use --planned, or turn the VM \
             off first",
            instance.vm.name
        )
    } else if answer(PlanItem::STOPPED).is_none()
        && instance.may_be_in_use()
        && !is_down(state, host)
    {
        format!(
            "the agent on host {host} is not connected, and the other nodes of its cluster have \
             not confirmed that VM {:?} is off, so two copies could run: start that agent, or \
             repeat the command if the site has only just been lost",
            instance.vm.name
        )
    } else {
        return None;
    };
    Some(Risk::new(harm, "--force"))
}

/// The hosts to ask. Empty if the original's own host can be asked.
pub(super) fn of<'s>(state: &'s State, live: &LeaderFacts, original: &VmKey) -> Vec<&'s String> {
    if host_of(state, original).is_none_or(|host| live.attached.contains_key(host)) {
        return Vec::new();
    }

    let instances = Instances::now(state, live);
    let nodes = state.hosts.iter().filter(|(name, host)| {
        host.realm == original.realm && host.cluster_node.is_some() && instances.answers(name)
    });
    nodes.map(|(name, _)| name).take(MAX_WITNESSES).collect()
}
