//! The roles of failover clusters. Only a year has them; in other stories, a cluster has all its VMs.

use outrider_hypervisor::cluster_role::{
    PropertyHolder, PropertyValue, RoleProperty, RoleSettings,
};
use outrider_proto::manifest::ClusterGroup;

use super::{Instance, Vms};

const MEDIUM_PRIORITY: u32 = 2000;

/// A cluster role. Each of its VMs has a copy.
#[derive(Clone)]
pub(in crate::world) struct Role {
    /// No other role of its cluster has it.
    pub(in crate::world) name: String,
    /// Stands for the settings that a recovery point holds.
    pub(in crate::world) priority: u32,
    /// Stand for all other settings.
    pub(in crate::world) properties: Vec<RoleProperty>,
    /// The name of a disk resource.
    pub(in crate::world) cluster_disk: Option<String>,
}

impl Role {
    pub(in crate::world) fn group(&self) -> ClusterGroup {
        ClusterGroup { name: self.name.clone(), priority: self.priority, ..ClusterGroup::default() }
    }

    pub(in crate::world) fn settings(&self) -> RoleSettings {
        let properties = self.properties.clone();
        RoleSettings { name: self.name.clone(), properties, ..RoleSettings::default() }
    }

    /// Gives it settings other than the defaults, and other than those that it has.
    pub(in crate::world) fn tune(&mut self) {
        self.priority += 1000;
        self.properties = vec![RoleProperty {
            holder: PropertyHolder::Resource,
            name: "RestartThreshold".to_owned(),
            value: PropertyValue::Number(self.priority.into()),
        }];
    }
}

impl Vms {
    /// Makes a VM highly available unless it is, and applies the settings to its role.
    pub(in crate::world) fn ensure_role(
        &self,
        serial: usize,
        group: Option<&ClusterGroup>,
        settings: &RoleSettings,
    ) {
        let vm = self.get(serial);
        let mut role = vm.role.clone().unwrap_or_else(|| {
            let name = if settings.name.is_empty() { &vm.name } else { &settings.name };
            Role {
                name: self.free_role_name(&vm, name),
                priority: MEDIUM_PRIORITY,
                properties: Vec::new(),
                cluster_disk: None,
            }
        });

        if let Some(group) = group {
            role.priority = group.priority;
        }
        if !settings.properties.is_empty() {
            role.properties.clone_from(&settings.properties);
        }
        self.set_role(serial, Some(&role));
    }

    /// Changes the role for all of its VMs. `None` destroys it with all its resources, as
    /// `DestroyGroup` does.
    pub(in crate::world) fn set_role(&self, serial: usize, role: Option<&Role>) {
        for member in self.role_members(serial) {
            self.edit(member, |vm| vm.role = role.cloned());
        }
    }

    /// This VM, and the others of its role.
    pub(in crate::world) fn role_members(&self, serial: usize) -> Vec<usize> {
        let vm = self.get(serial);
        let mut members = vec![serial];
        if let Some(role) = &vm.role {
            let others = self.vms_of_role(&vm, &role.name).into_iter();
            members.extend(others.filter(|other| *other != serial));
        }
        members
    }

    /// What the role holds besides this VM.
    pub(in crate::world) fn other_role_resources(&self, serial: usize) -> Vec<String> {
        let other_vms = self.role_members(serial).into_iter().skip(1);
        let names = other_vms.map(|other| format!("Virtual Machine {}", self.get(other).name));
        names.chain(self.get(serial).role.and_then(|role| role.cluster_disk)).collect()
    }

    fn free_role_name(&self, vm: &Instance, wanted_name: &str) -> String {
        let mut name = wanted_name.to_owned();
        let mut number = 0;
        while !self.vms_of_role(vm, &name).is_empty() {
            number += 1;
            name = format!("{wanted_name} ({number})");
        }
        name
    }

    /// Searches the cluster of `neighbour`.
    fn vms_of_role(&self, neighbour: &Instance, name: &str) -> Vec<usize> {
        let realm = |vm: &Instance| vm.host.as_deref().map(|host| self.realm(host));
        let is_member = |vm: &Instance| {
            realm(vm) == realm(neighbour) && vm.role.as_ref().is_some_and(|role| role.name == name)
        };

        let instances = self.instances.lock();
        (0..instances.len()).filter(|serial| is_member(&instances[*serial])).collect()
    }
}
