//! Applies the definition of one protection group.

use outrider_api::settings::{GroupDefinition, SettingsAction};
use outrider_proto::rpc;
use outrider_settings::group::GroupSettings;
use outrider_settings::ranges::check_lock;
use outrider_state::retention::RetentionChange;
use outrider_state::{Change, Command, Outcome, State};
use tonic::Status;

use super::Application;
use crate::api::operator::groups::changes;
use crate::api::operator::retention::effects;
use crate::api::operator::targets::losses;
use crate::api::operator::{group_named, names, policy_view};
use crate::api::refused;

impl Application<'_> {
    pub(super) async fn group(&mut self, mut new: GroupDefinition) -> Result<(), Status> {
        let before = self.planned.clone();
        let existing = before.groups.iter().find(|(_, group)| group.name == new.name);
        let rule = existing
            .and_then(|(id, _)| before.retention.rules.get(id))
            .copied()
            .unwrap_or_default();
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
        let changes = GroupSettings { name: Some(name.clone()), ..settings }
            .into_changes(existing.map(|(_, it)| policy_view(&it.policy)));
        self.change_group(existing.map(|(id, _)| id.to_string()).unwrap_or_default(), changes)
            .await?;
        let group = group_named(&self.planned, &name)?;
        if paused.is_some_and(|paused| paused != self.planned.groups[&group].paused.is_some()) {
            let changes = rpc::GroupChanges { paused, ..rpc::GroupChanges::default() };
            self.change_group(group.to_string(), changes).await?;
        }
        if let Some(rule) = keep.filter(|keep| *keep != rule) {
            self.plan(Change::Retention(Box::new(RetentionChange::SetRule { group, rule })))?;
            if !self.dry_run {
                let request =
                    rpc::SetRetentionRequest { group: group.to_string(), rule: Some(rule.into()) };
                self.service.set_retention(request).await?;
            }
        }
        let (members, now) = (self.planned.members(group), self.service.now());
        let effect = effects::of_vms(&before, &self.planned, &members, now);
        let expiring = effect.expiring - effect.already_due;
        self.warn_of_losses((expiring, "recovery points"), losses::between(&before, &self.planned));
        for (only_for, policy) in vm_policies {
            let current = names::vm(&self.planned, &only_for)
                .ok()
                .and_then(|vm| self.planned.policy_of(&vm))
                .map(policy_view);
            let settings = GroupSettings { only_for, policy, ..GroupSettings::default() };
            self.change_group(group.to_string(), settings.into_changes(current)).await?;
        }
        Ok(())
    }

    /// In a new fabric, VMs and hosts return one by one. Returns a warning for each.
    fn leave_out_unknown(&self, group: &mut GroupDefinition) -> Vec<String> {
        let is_unknown = |vm: &String| names::vms(&self.planned, vm).is_empty();
        let mut vms: std::collections::BTreeSet<_> =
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

    async fn change_group(
        &mut self,
        group: String,
        changes: rpc::GroupChanges,
    ) -> Result<(), Status> {
        // The losses of the whole document have been accepted.
        let changes = rpc::GroupChanges { reduce_protection: true, long_lock: true, ..changes };
        let request =
            rpc::ChangeGroupRequest { group, changes: Some(changes), ..Default::default() };
        if self.dry_run {
            return self.plan(changes::plan(&self.planned, request, None, "", self.service.now())?);
        }
        self.service.change_group(request).await?;
        self.planned = self.service.read(State::clone);
        Ok(())
    }

    fn plan(&mut self, change: Change) -> Result<(), Status> {
        match self.planned.apply(Command { at_ms: self.service.now(), change }) {
            Outcome::Refused(refusal) => Err(refused(&refusal)),
            _ => Ok(()),
        }
    }
}
