//! Tries a change of a group on a copy of the state. The copy shows which VMs would move to another
//! group, so that none changes its group unnoticed.

use std::collections::BTreeMap;

use outrider_api as api;
use outrider_proto::ids::GroupId;
use outrider_settings::retention::{RetentionChanges, RetentionRule};
use outrider_state::groups::Group;
use outrider_state::groups::roster::MembershipIndex;
use outrider_state::retention::RetentionChange;
use outrider_state::retention::assignment::RetentionPolicy;
use outrider_state::{Change, Command, Outcome, State};
use tonic::Status;

use super::{changes, view};
use crate::api::operator::retention::{effects, rule_of};
use crate::api::operator::targets::losses;
use crate::api::refused;

/// A change of one group, with the states before and after it.
pub(super) struct GroupTransition {
    pub(super) before: State,
    pub(super) after: State,
    pub(super) id: GroupId,
    pub(super) change: Change,
    /// The retention policy that a second change sets. `after` has it.
    pub(super) new_rule: Option<RetentionRule>,
    pub(super) now_ms: u64,
}

impl GroupTransition {
    /// Fails if the state refuses the change.
    pub(super) fn new(before: State, change: Change, now_ms: u64) -> Result<Self, Status> {
        let mut after = before.clone();

        match after.apply(Command { at_ms: now_ms, change: change.clone() }) {
            Outcome::Group(id) => Ok(Self { before, after, id, change, new_rule: None, now_ms }),
            Outcome::Refused(refusal) => Err(refused(&refusal)),
            other => Err(Status::internal(format!("the state answered {other:?}"))),
        }
    }

    /// Adds changes of the group's retention policy.
    pub(super) fn keeping(mut self, keep: Option<RetentionChanges>) -> Self {
        let old_rule = rule_of(&self.before, self.id);
        self.new_rule = keep.map(|keep| keep.applied_to(old_rule)).filter(|rule| *rule != old_rule);

        if let Some(rule) = self.new_rule {
            let change = Box::new(RetentionChange::SetRule { group: self.id, rule });
            self.after.apply(Command { at_ms: self.now_ms, change: Change::Retention(change) });
        }
        self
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
            unchanged: self.before.groups == self.after.groups && self.new_rule.is_none(),
            moves: self.moves(),
            retention: effects::of_group_change(&self.before, &self.after, self.id, self.now_ms),
        }
    }

    /// What the group's retention policy would remove of the points of its members.
    pub(super) fn expiry(&self) -> api::ExpiryCount {
        let Self { before, after, id, now_ms, .. } = self;
        let zone = after.groups.get(id).map_or("", Group::zone_name).to_owned();
        let policy = RetentionPolicy { group: Some(*id), rule: rule_of(after, *id), zone };

        effects::under_policy(before, &after.members(*id), &policy, *now_ms)
    }

    /// The other groups that have VMs which this group would take if it were the only one.
    pub(super) fn overlaps(&self) -> Vec<api::GroupOverlap> {
        let mut alone = self.after.clone();
        alone.groups.retain(|id, _| *id == self.id);
        let index = MembershipIndex::of(&self.after);

        let mut names_by_group: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for key in alone.members(self.id).iter().filter(|key| !key.is_log()) {
            let Some(vm) = self.after.vms.get(key) else { continue };
            if let Some((id, group)) = index.group_of(key, vm).filter(|(id, _)| *id != self.id) {
                names_by_group.entry((&group.name, id)).or_default().push(&vm.name);
            }
        }

        let overlaps = names_by_group.into_iter().map(|((group, id), mut names)| {
            names.sort();
            api::GroupOverlap {
                group_id: id.to_string(),
                group: group.clone(),
                vm_count: names.len(),
                vm_names: names.into_iter().take(view::MAX_LISTED_VMS).cloned().collect(),
            }
        });
        overlaps.collect()
    }

    /// The VMs that are in different groups in the two states.
    pub(super) fn moves(&self) -> Vec<api::GroupMove> {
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
