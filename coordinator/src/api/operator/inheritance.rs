//! Passes the history of a VM to another one on an operator's word, and previews that.

use outrider_api as api;
use outrider_control::instances::answers;
use outrider_control::schedule::LeaderFacts;
use outrider_proto::ids::VmKey;
use outrider_state::{Change, Command, Outcome, State};
use serde_json::json;
use tonic::Status;

use super::refusals::named;
use super::retention::effects;
use super::targets::losses;
use super::{OperatorService, names};
use crate::api::facts::decide;
use crate::api::refused;

impl OperatorService {
    pub async fn inherit_vm(
        &self,
        vm: &str,
        request: api::InheritRequest,
    ) -> Result<api::InheritedHistory, Status> {
        self.as_previewed(|state| self.decide_inheritance(state, vm, &request.from))?;

        let (change, heir) = self.inheritance_change(vm, &request.from)?;
        // A refused command is proposed, too, so that the audit log has it.
        let tried = self.try_inheritance(change.clone(), &heir);
        if let Ok(api::InheritedHistory { copy_loss: Some(loss), .. }) = &tried {
            api::check_losses(&api::describe_losses(loss), request.reduce_protection)?;
        }

        match change {
            Some(change) => self.propose(change).await.map(drop)?,
            None => self.note("confirm continued history", vm).await?,
        }
        tracing::info!(
            operator = self.caller.name,
            vm = %heir,
            from = request.from,
            "a VM continues the history of another one"
        );

        // The state may have changed between the trial and the proposal.
        let mut reply = tried.or_else(|_| self.try_inheritance(None, &heir))?;
        reply.effect = self.made_durable(reply.effect).await;
        Ok(reply)
    }

    pub fn preview_inheritance(
        &self,
        vm: &str,
        request: &api::InheritRequest,
    ) -> Result<api::InheritancePreview, Status> {
        let api::InheritedHistory { inheritance, effect, .. } =
            self.decide_inheritance(&self.read(State::clone), vm, &request.from)?;

        Ok(api::InheritancePreview {
            inheritance,
            former_policy: effect.former_policy.unwrap_or(0),
        })
    }

    /// Tries a request, and states its facts.
    pub(super) fn decide_inheritance(
        &self,
        state: &State,
        vm: &str,
        from: &str,
    ) -> Result<api::InheritedHistory, Status> {
        let (change, heir) = self.inheritance_change(vm, from)?;
        let former = names::former_vm(state, from).map_err(named)?;
        let tried = self.try_inheritance(change.clone(), &heir)?;

        decide(|facts| {
            let api::Inheritance { name, group, kept_points, kept_copies, .. } = &tried.inheritance;
            let inheritance =
                json!({ "group": group, "kept_points": kept_points, "kept_copies": kept_copies });
            facts.topic(&format!("{heir} continues {former}")).add("", name, &inheritance);

            if let (Some(change), Some(loss)) = (&change, &tried.copy_loss) {
                losses::state_facts(facts, state, change, loss);
            }
        })?;
        Ok(tried)
    }

    /// The command for a request, unless the history has passed on already, and the key under which
    /// the history continues.
    pub(super) fn inheritance_change(
        &self,
        vm_name: &str,
        former_name: &str,
    ) -> Result<(Option<Change>, VmKey), Status> {
        let live = self.leader.live();

        self.read(|state| {
            let vm = names::vm(state, vm_name).map_err(named)?;
            let from = names::former_vm(state, former_name).map_err(named)?;
            if names::successor(state, former_name) == Some(&vm) {
                return Ok((None, vm));
            }
            // A clone continues under the id of the VM whose place it takes.
            if state.is_clone_of(&vm, &from) {
                return Ok((Some(Change::InheritVm { vm, from: from.clone() }), from));
            }

            let change = command(state, vm.clone(), from, &live);
            Ok((Some(change), vm))
        })
    }

    fn try_inheritance(
        &self,
        change: Option<Change>,
        heir: &VmKey,
    ) -> Result<api::InheritedHistory, Status> {
        let before = self.read(State::clone);
        let mut after = before.clone();
        let at_ms = self.now();
        let outcome = change.map(|change| after.apply(Command { at_ms, change }));
        if let Some(Outcome::Refused(refusal)) = outcome {
            return Err(refused(&refusal));
        }

        let inherited = &after.retention.inherited;
        let kept_points = after.points.of(heir).filter(|point| inherited.contains(&point.id));
        let kept_copies = after.copied_points(heir).into_iter().filter(|id| inherited.contains(id));

        let inheritance = api::Inheritance {
            name: after.vms.get(heir).map(|vm| vm.name.clone()).unwrap_or_default(),
            points: after.points.totals(heir).count(),
            group: after.group_of(heir).map(|(_, group)| group.name.clone()).unwrap_or_default(),
            kept_points: kept_points.count() as u64,
            kept_copies: kept_copies.count() as u64,
        };
        Ok(api::InheritedHistory {
            inheritance,
            effect: effects::of_vms(&before, &after, std::slice::from_ref(heir), at_ms),
            copy_loss: Some(losses::between(&before, &after)),
        })
    }
}

/// Only the leader knows whether the host of a VM that is still listed answers.
fn command(state: &State, vm: VmKey, from: VmKey, live: &LeaderFacts) -> Change {
    let present = state.vms.get(&from).filter(|old| old.gone_since_ms.is_none());
    let Some(old) = present.filter(|_| from.profile().is_inventoried) else {
        return Change::InheritVm { vm, from };
    };

    let is_silent = old.host.as_deref().is_some_and(|host| !answers(state, live, host));
    Change::SupersedeVm { vm, from, is_silent }
}

#[cfg(test)]
mod tests {
    use outrider_state::testing::World;

    use super::*;

    #[test]
    fn a_listed_vm_counts_as_silent_only_while_its_host_does_not_answer() {
        let mut world = World::new();
        let from = world.vm(1, "hv1");
        let vm = world.vm(2, "hv2");
        let choose = |world: &World, is_attached: bool| {
            let attached = is_attached.then(|| ("hv1".to_owned(), 1)).into_iter().collect();
            let live = LeaderFacts { attached, ..LeaderFacts::default() };
            command(&world.state, vm.clone(), from.clone(), &live)
        };

        for is_silent in [false, true] {
            let supersede = Change::SupersedeVm { vm: vm.clone(), from: from.clone(), is_silent };
            assert_eq!(choose(&world, !is_silent), supersede);
        }

        world.apply(Change::VmGone { vm: from.clone() });
        assert_eq!(choose(&world, false), Change::InheritVm { vm: vm.clone(), from: from.clone() });
    }
}
