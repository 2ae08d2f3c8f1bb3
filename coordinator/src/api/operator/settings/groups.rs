//! Applies the definition of one protection group.

use std::collections::BTreeSet;

use outrider_api::{CopyLoss, GroupDefinition, SettingsAction};
use outrider_proto::ids::{GroupId, VmKey};
use outrider_settings::group::GroupSettings;
use outrider_settings::ranges::check_lock;
use outrider_state::groups::roster::MembershipIndex;
use outrider_state::retention::RetentionChange;
use outrider_state::{Change, Command, Outcome, State};
use tonic::Status;

use super::Application;
use crate::api::operator::groups::changes;
use crate::api::operator::retention::{effects, rule_of};
use crate::api::operator::targets::losses;
use crate::api::operator::{group_named, names};
use crate::api::refused;

impl Application<'_> {
    pub(super) async fn group(&mut self, mut new: GroupDefinition) -> Result<(), Status> {
        let before = self.planned.clone();
        let existing = before.groups.iter().find(|(_, group)| group.name == new.name);
        let rule = existing.map(|(id, _)| rule_of(&before, *id)).unwrap_or_default();
        let keep = new.settings.keep.map(|keep| keep.applied_to(rule));
        new.settings.keep = keep.map(Into::into);
        let left_out = self.leave_out_unknown(&mut new);
        // Only the members that join or leave are a difference.
        let is_listed = |vm: &String| {
            names::vm(&before, vm)
                .is_ok_and(|vm| existing.is_some_and(|(_, it)| it.vms.contains(&vm)))
        };
        new.settings.add_vms.retain(|vm| !is_listed(vm));
        new.settings.remove_vms.retain(is_listed);
        new.settings.take_vms &= !new.settings.add_vms.is_empty();
        let mut old = self.current.groups.iter().find(|it| it.name == new.name).cloned();
        old.iter_mut().for_each(|old| old.settings.add_vms.clear());
        let action = self.begin("group", &new.name, old.as_ref(), &new)?;
        left_out.into_iter().for_each(|warning| self.warn(warning));
        let group_names = before.groups.values().map(|group| group.name.as_str());
        if existing.is_none()
            && let Some(warning) = outrider_api::text::similar_group_warning(&new.name, group_names)
        {
            self.warn(warning);
        }
        let own = old.iter().flat_map(|old| old.vm_policies.keys());
        for vm in own.filter(|vm| !new.vm_policies.contains_key(*vm)) {
            self.warn(format!(
                "VM {vm:?} keeps its own policy, which `outrider group edit --like-group` removes"
            ));
        }
        if action == SettingsAction::Keep {
            return Ok(());
        }

        let old_lock_ms = existing.map_or(0, |(_, group)| group.lock_for_ms);
        let lock_ms = new.settings.lock_for_ms.unwrap_or(old_lock_ms);
        check_lock(lock_ms, self.long_lock || new.settings.long_lock || lock_ms <= old_lock_ms)?;

        let GroupDefinition { name, settings, paused, vm_policies } = new;
        let settings = GroupSettings { name: Some(name.clone()), ..settings };
        self.save_group(existing.map(|(id, _)| *id), settings).await?;
        let group = group_named(&self.planned, &name)?;
        self.needs_state_backup |= effects::concerns_retention(&before, &self.planned, group);

        let is_paused = self.planned.groups[&group].paused.is_some();
        if let Some(paused) = paused.filter(|paused| *paused != is_paused) {
            let by = &self.service.caller.name;
            let change = changes::pause(&self.planned, group, paused, by, self.service.now())?;
            self.change_group(change).await?;
        }
        if let Some(rule) = keep.filter(|keep| *keep != rule) {
            if !self.dry_run {
                self.service.set_rule(group, rule).await?;
            }
            self.plan(Change::Retention(Box::new(RetentionChange::SetRule { group, rule })))?;
            self.needs_state_backup = true;
        }

        self.warn_of_group_losses(&before, group);
        for (only_for, policy) in vm_policies {
            let settings = GroupSettings { only_for, policy, ..GroupSettings::default() };
            self.save_group(Some(group), settings).await?;
        }
        Ok(())
    }

    /// A document may have many groups, and a comparison of the copies looks at all of them. So it is
    /// left out where no VM can have left a group.
    fn warn_of_group_losses(&mut self, before: &State, group: GroupId) {
        let after = &self.planned;
        let index = MembershipIndex::of(after);
        let held = after
            .vms
            .iter()
            .filter(|(key, vm)| index.group_of(key, vm).is_some_and(|(id, _)| id == group));
        let held: BTreeSet<&VmKey> = held.map(|(key, _)| key).collect();

        let members = after.listed().map(|(key, _)| key).filter(|key| held.contains(key));
        let members = Vec::from_iter(members.cloned());
        let expiring =
            effects::of_vms(before, after, &members, self.service.now()).caused_expiries();

        let may_move_vms = if before.groups.contains_key(&group) {
            effects::concerns_retention(before, after, group)
        } else {
            held.iter().any(|key| before.group_of(key).is_some())
        };
        let loss =
            if may_move_vms { losses::of_copies(before, after) } else { CopyLoss::default() };

        self.warn_of_losses((expiring, "recovery points"), loss);
    }

    /// In a new fabric, VMs and hosts return one by one. Returns a warning for each.
    fn leave_out_unknown(&self, group: &mut GroupDefinition) -> Vec<String> {
        let is_unknown = |vm: &String| names::vms(&self.planned, vm).is_empty();
        let mut vms: BTreeSet<_> =
            group.settings.add_vms.extract_if(.., |vm| is_unknown(vm)).collect();
        vms.extend(group.vm_policies.extract_if(.., |vm, _| is_unknown(vm)).map(|(vm, _)| vm));
        let tests = &mut group.settings.policy.prove;
        let host =
            tests.host.take_if(|host| !host.is_empty() && !self.planned.hosts.contains_key(host));
        tests.folder.take_if(|_| host.is_some());
        let vms = vms.iter().map(|vm| super::inventory::left_out("VM", vm));
        vms.chain(
            host.map(|host| {
                format!("host {host:?} is not known, and is not used for test restores")
            }),
        )
        .collect()
    }

    /// The losses and the locks of the whole document have been checked.
    async fn save_group(
        &mut self,
        id: Option<GroupId>,
        settings: GroupSettings,
    ) -> Result<(), Status> {
        let change = self.service.plan_settings(&self.planned, id, settings)?;

        self.change_group(change).await
    }

    async fn change_group(&mut self, change: Change) -> Result<(), Status> {
        self.plan(change.clone())?;

        if !self.dry_run {
            let result = self.service.propose_group_change(change).await;
            self.planned = self.service.read(State::clone);
            result?;
        }
        Ok(())
    }

    fn plan(&mut self, change: Change) -> Result<(), Status> {
        match self.planned.apply(Command { at_ms: self.service.now(), change }) {
            Outcome::Refused(refusal) => Err(refused(&refusal)),
            _ => Ok(()),
        }
    }
}
