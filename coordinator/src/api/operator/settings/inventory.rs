//! Plans the settings that depend on hosts and VMs. In a new fabric these return one by one, so
//! an unknown one is only a warning.

use outrider_api::{
    DiskDefinition, HostDefinition, LimitHostRequest, SettingsAction, StandbyPolicy, VmDefinition,
};
use outrider_proto::ids::VmKey;
use outrider_state::Change;
use outrider_state::facts::DiskInfo;
use outrider_state::standby::StandbyChange;
use tonic::Status;

use super::Planner;
use super::steps::Step;
use crate::api::operator::inventory::{hosts, vm_settings};
use crate::api::operator::refusals::named;
use crate::api::operator::{group_named, names, standbys};
use crate::settings;

impl Planner<'_> {
    pub(super) fn standby_policy(
        &mut self,
        group: String,
        mut new: StandbyPolicy,
    ) -> Result<(), Status> {
        let old = self.current.standby_policies.get(&group).cloned();
        let unknown = new.hosts.extract_if(.., |host| !self.planned.hosts.contains_key(host));
        let unknown = Vec::from_iter(unknown);
        let is_left_out = new.hosts.is_empty() && !unknown.is_empty();
        let old = if is_left_out { Some(&new) } else { old.as_ref() };
        let action = self.begin("standby policy", &group, old, &new)?;
        unknown.iter().for_each(|host| self.warn(left_out("host", host)));
        if action == SettingsAction::Keep {
            return Ok(());
        }
        let policy = standbys::checked(&self.planned, new)?;
        let id = group_named(&self.planned, &group)?;

        let change = StandbyChange::SetPolicy(id, Some(policy.clone()));
        self.try_change(Change::Standby(Box::new(change)))?;
        self.add_step(Step::SetStandbyPolicy { group, policy: Box::new(policy) });
        Ok(())
    }

    pub(super) fn host(&mut self, name: &str, mut new: HostDefinition) -> Result<(), Status> {
        let link = new.vm.take_if(|vm| !vm.is_empty() && names::vms(&self.planned, vm).is_empty());
        let limits = (new.backup_limit, new.restore_limit, new.job_limit.map(u64::from));
        let is_known = self.planned.hosts.contains_key(name);
        if !is_known {
            new = HostDefinition { quota: new.quota, vm: new.vm, ..HostDefinition::default() };
        }
        let old = self.current.hosts.get(name).cloned().unwrap_or_default();
        let action = self.begin("host", name, Some(&old), &new)?;
        link.iter().for_each(|vm| self.warn(left_out("VM", vm)));
        if !is_known && <[_; 3]>::from(limits).iter().any(|limit| *limit > Some(0)) {
            self.warn(left_out("host", name));
        }
        if action == SettingsAction::Keep && new.quota.is_none_or(|_| old.quota.is_some()) {
            return Ok(());
        }
        let HostDefinition { backup_limit, restore_limit, job_limit, quota, vm } = new;
        let request = LimitHostRequest { backup_limit, restore_limit, job_limit, quota, vm };
        for change in hosts::limit_changes(&self.planned, name, request)? {
            match change {
                // Its step makes the guest known first.
                Change::Guest { .. } if !self.planned.guests.contains_key(name) => {
                    self.add_step(Step::Propose(Box::new(change)));
                }
                Change::LimitHost { .. } if !is_known => {}
                change => self.change(change)?,
            }
        }
        Ok(())
    }

    pub(super) fn vm(&mut self, name: &str, new: VmDefinition) -> Result<(), Status> {
        let key = names::vm(&self.planned, name);
        let old = key.as_ref().map_or_else(|_| new.clone(), |key| settings::vm(&self.planned, key));
        self.begin("VM", name, Some(&old), &new)?;
        if names::vms(&self.planned, name).is_empty() {
            self.warn(left_out("VM", name));
            return Ok(());
        }
        let key = key.map_err(named)?;
        if let Some(paused) = new.paused.filter(|_| new.paused != old.paused) {
            let by = paused.then(|| self.service.caller.name.clone());
            self.change(Change::PauseVm { vm: key.clone(), by })?;
        }
        let Some((old, new)) = old.excluded_disks.zip(new.excluded_disks) else { return Ok(()) };
        for (disks, others, excluded) in [(&old, &new, false), (&new, &old, true)] {
            for disk in disks {
                if others.iter().all(|other| other.id != disk.id) {
                    self.exclude(&key, disk.clone(), excluded)?;
                }
            }
        }
        Ok(())
    }

    /// A restored VM lacks its excluded disks until they are attached again.
    fn exclude(&mut self, vm: &VmKey, disk: DiskDefinition, excluded: bool) -> Result<(), Status> {
        let DiskDefinition { id, slot, size_bytes } = disk;
        if self.planned.vms[vm].disks.iter().any(|disk| disk.id == id) {
            vm_settings::exclusion(&self.planned, &vm.to_string(), &id, excluded)?;
        }
        let disk = DiskInfo { id, slot, size_bytes };
        self.change(Change::ExcludeDisk { vm: vm.clone(), disk, excluded })
    }

    fn change(&mut self, change: Change) -> Result<(), Status> {
        self.try_change(change.clone())?;
        self.add_step(Step::Propose(Box::new(change)));
        Ok(())
    }
}

pub(super) fn left_out(kind: &str, name: &str) -> String {
    format!(
        "{kind} {name:?} is not known, and is left out; apply the settings again when it is back"
    )
}
