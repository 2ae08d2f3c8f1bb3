//! Tries a change of a group on a copy of the state. The copy shows which VMs would move to another
//! group, so that none changes its group unnoticed.

use outrider_api as api;
use outrider_proto::ids::GroupId;
use outrider_state::groups::Group;
use outrider_state::groups::roster::MembershipIndex;
use outrider_state::{Change, Command, Outcome, State};
use tonic::Status;

use super::{changes, view};
use crate::api::operator::retention::effects;
use crate::api::operator::targets::losses;
use crate::api::refused;

/// A change of one group, with the states before and after it.
pub(super) struct GroupTransition {
    pub(super) before: State,
    pub(super) after: State,
    pub(super) id: GroupId,
    pub(super) change: Change,
    pub(super) now_ms: u64,
}

impl GroupTransition {
    /// Fails if the state refuses the change.
    pub(super) fn new(before: State, change: Change, now_ms: u64) -> Result<Self, Status> {
        let mut after = before.clone();

        match after.apply(Command { at_ms: now_ms, change: change.clone() }) {
            Outcome::Group(id) => Ok(Self { before, after, id, change, now_ms }),
            Outcome::Refused(refusal) => Err(refused(&refusal)),
            other => Err(Status::internal(format!("the state answered {other:?}"))),
        }
    }

    /// The group as it is afterwards, or a deleted one as it was.
    pub(super) fn answer(&self) -> Result<api::SavedGroup, Status> {
        let id = self.id;
        let state = if self.after.groups.contains_key(&id) { &self.after } else { &self.before };

        Ok(api::SavedGroup {
            group: view::group(state, id, changes::stored(state, id)?, &state.members(id)),
            copy_loss: Some(losses::between(&self.before, &self.after)),
            effect: self.effect(),
            ..api::SavedGroup::default()
        })
    }

    pub(super) fn effect(&self) -> api::GroupChangeEffect {
        api::GroupChangeEffect {
            unchanged: self.before.groups == self.after.groups,
            moves: self.moves(),
            retention: effects::of_group_change(&self.before, &self.after, self.id, self.now_ms),
        }
    }

    /// The VMs that are in different groups in the two states.
    fn moves(&self) -> Vec<api::GroupMove> {
        let old_index = MembershipIndex::of(&self.before);
        let new_index = MembershipIndex::of(&self.after);
        let name = |group: Option<(GroupId, &Group)>| group.map_or("", |(_, g)| &g.name).to_owned();

        let moves = self.after.vms.iter().filter_map(|(key, vm)| {
            let from = old_index.group_of(key, vm);
            let to = new_index.group_of(key, vm);
            let stays = from.map(|(id, _)| id) == to.map(|(id, _)| id);

            (!stays && !key.is_log()).then(|| api::GroupMove {
                vm: key.to_string(),
                name: vm.name.clone(),
                from: name(from),
                to: name(to),
            })
        });
        moves.collect()
    }
}
