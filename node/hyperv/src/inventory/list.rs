//! Lists the VMs with one query per class, for any number of VMs.

use std::collections::HashMap;

use outrider_hypervisor::facts::ReplicaSide;
use outrider_hypervisor::{
    HypervisorError, Inventory, PowerState, ReplicaRole, VmSummary, truncate_notes,
};
use outrider_proto::ids::VmGuid;
use outrider_wmi::{Object, Value, WmiError};
use uuid::Uuid;

use super::state::Replications;
use crate::cluster::ClusterView;
use crate::error::ProviderError;
use crate::wql::{PLANNED, REALIZED, RESOURCE, SETTINGS, STORAGE, SYSTEM, literal};
use crate::{HyperV, wql};

impl HyperV {
    pub(crate) async fn full_inventory(&self) -> Result<Inventory, HypervisorError> {
        let (vms, view) = self.list_all().await?;
        let hosts = |is_up: bool| {
            let wanted = view.hosts.iter().filter(move |(_, up)| view.is_current && **up == is_up);
            let mut names: Vec<String> = wanted.map(|(host, _)| host.to_string()).collect();
            names.sort();
            names
        };
        let node = view.members.contains(&view.this).then(|| view.this.clone());
        Ok(Inventory { node, nodes_up: hosts(true), nodes_down: hosts(false), vms })
    }

    /// All VMs, including planned ones, and the cluster.
    pub(crate) async fn list_all(&self) -> Result<(Vec<VmSummary>, ClusterView), HypervisorError> {
        // This call also records the volumes, and how each is usually reached.
        self.cluster.csvs().await?;
        self.list(true).await
    }

    /// All VMs, without their cluster roles.
    pub(crate) async fn list_local(&self) -> Result<Vec<VmSummary>, HypervisorError> {
        Ok(self.list(false).await?.0)
    }

    async fn list(
        &self,
        with_cluster: bool,
    ) -> Result<(Vec<VmSummary>, ClusterView), HypervisorError> {
        let doing = "list the VMs of this host";
        let systems = self.provider.query(doing, &format!("SELECT * FROM {SYSTEM}")).await?;
        let planned = self.provider.query(doing, &format!("SELECT * FROM {PLANNED}")).await?;
        let realized =
            format!("SELECT * FROM {SETTINGS} WHERE VirtualSystemType={}", literal(REALIZED));
        let settings = by_settings(self.provider.query("read VMs' settings", &realized).await?);
        let listing = "list the disks of VMs";
        let mut parts = self.provider.query(listing, &format!("SELECT * FROM {STORAGE}")).await?;
        parts.extend(self.provider.query(listing, &format!("SELECT * FROM {RESOURCE}")).await?);
        let parts = by_settings(parts);
        let view = if with_cluster { self.cluster.view().await? } else { ClusterView::default() };
        let replications = self.replications(&systems).await?;
        let nothing = Vec::new();
        let mut vms = Vec::new();
        for system in &systems {
            // The host itself is a computer system, too, but only VMs have a GUID as their name.
            // Captions are translated.
            let Some(vm) = wql::named_guid(system) else { continue };
            let mut seen = seen(system, vm, &view);
            seen.replica = role(&seen, &replications);
            if let Some(settings) = settings.get(&vm.0).and_then(|s| s.first()) {
                configured(&mut seen, settings);
            }
            seen.disks = self.disks(parts.get(&vm.0).unwrap_or(&nothing), true).await;
            seen.volumes = self.cluster.usual.volumes(&seen.disks);
            vms.extend(self.if_still_here(seen).await?);
        }
        for system in &planned {
            let Some(vm) = wql::named_guid(system) else { continue };
            if vms.iter().all(|v| v.guid != vm) {
                vms.push(VmSummary { realized: false, ..seen(system, vm, &view) });
            }
        }
        Ok((vms, view))
    }

    /// One VM that is realized on this host; `None` when it is not.
    pub(crate) async fn one_vm(
        &self,
        vm: VmGuid,
        view: &ClusterView,
    ) -> Result<Option<VmSummary>, HypervisorError> {
        let Some(system) = self.system(vm).await? else { return Ok(None) };
        let mut seen = seen(&system, vm, view);
        seen.replica = role(&seen, &self.replications(std::slice::from_ref(&system)).await?);
        if let Some(settings) = self.active_settings(vm).await? {
            configured(&mut seen, &settings);
            seen.disks = self.current_disks(&settings).await?;
            seen.volumes = self.cluster.usual.volumes(&seen.disks);
        }
        self.if_still_here(seen).await
    }

    /// A VM that leaves during a read seems to have no disks. Reported like that, it would not be
    /// recognised by them in another cluster.
    async fn if_still_here(&self, seen: VmSummary) -> Result<Option<VmSummary>, HypervisorError> {
        let is_here = !seen.disks.is_empty() || self.system(seen.guid).await?.is_some();
        Ok(is_here.then_some(seen))
    }

    pub(crate) async fn system(&self, vm: VmGuid) -> Result<Option<Object>, HypervisorError> {
        let wql = format!("SELECT * FROM {SYSTEM} WHERE Name={}", literal(&wql::guid(vm.0)));
        Ok(self.provider.query("look at a VM", &wql).await?.into_iter().next())
    }

    /// Checks that a VM is still on this host. A moving VM takes its checkpoints and reference
    /// points along, so an empty search result is valid only if the VM is here afterwards.
    pub(crate) async fn is_here(&self, vm: VmGuid) -> Result<(), HypervisorError> {
        self.system(vm).await?.map(drop).ok_or(HypervisorError::NoSuchVm { vm })
    }

    pub(crate) async fn power(&self, vm: VmGuid) -> Result<PowerState, HypervisorError> {
        let system = self.system(vm).await?.ok_or(HypervisorError::NoSuchVm { vm })?;
        Ok(power(system.u64("EnabledState")))
    }

    pub(crate) async fn active_settings(
        &self,
        vm: VmGuid,
    ) -> Result<Option<Object>, HypervisorError> {
        let wql = format!(
            "SELECT * FROM {SETTINGS} WHERE VirtualSystemIdentifier={} AND VirtualSystemType={}",
            literal(&wql::guid(vm.0)),
            literal(REALIZED)
        );
        Ok(self.provider.query("read a VM's settings", &wql).await?.into_iter().next())
    }

    /// All components of a VM, of any class; empty when the VM left during the query.
    pub(crate) async fn components(
        &self,
        settings: &Object,
    ) -> Result<Vec<Object>, HypervisorError> {
        match self.provider.components("list the disks of a VM", &settings.path).await {
            Err(e)
                if matches!(
                    e.backend(),
                    Some(ProviderError { source: WmiError::NotFound { .. }, .. })
                ) =>
            {
                Ok(Vec::new())
            }
            parts => parts,
        }
    }
}

/// Groups objects by the GUID of the settings with which their InstanceID begins. Default settings
/// of pools have none.
fn by_settings(objects: Vec<Object>) -> HashMap<Uuid, Vec<Object>> {
    let mut out: HashMap<Uuid, Vec<Object>> = HashMap::new();
    for object in objects {
        if let Some(id) = wql::settings_guid(&object) {
            out.entry(id).or_default().push(object);
        }
    }
    out
}

/// The facts in the computer system object itself.
pub(crate) fn seen(system: &Object, vm: VmGuid, view: &ClusterView) -> VmSummary {
    let (clustered, owner) = view.owner_of(vm);
    VmSummary {
        blocker: None,
        images: None,
        guid: vm,
        name: system.str("ElementName").unwrap_or_default().to_owned(),
        power: power(system.u64("EnabledState")),
        replica: match system.u64("ReplicationMode").and_then(ReplicaSide::of) {
            Some(ReplicaSide::Replica | ReplicaSide::Extended) => ReplicaRole::Replica,
            Some(ReplicaSide::Test) => ReplicaRole::TestReplica,
            Some(ReplicaSide::Primary) | None => ReplicaRole::None,
        },
        realized: true,
        clustered,
        cluster_owner: owner,
        cluster_group: view.groups.get(&vm).cloned(),
        generation: 2,
        version: String::new(),
        disks: Vec::new(),
        volumes: Vec::new(),
        notes: String::new(),
    }
}

/// The VM's role, from its replications. Without an active replication, from its own
/// ReplicationMode, which persists.
pub(crate) fn role(seen: &VmSummary, replications: &Replications) -> ReplicaRole {
    let sides = || replications.get(&seen.guid).into_iter().flatten().map(|r| r.side);
    if sides().any(|side| side == ReplicaSide::Test) {
        ReplicaRole::TestReplica
    } else if sides().any(ReplicaSide::receives) {
        ReplicaRole::Replica
    } else {
        seen.replica
    }
}

/// Converts EnabledState, in the numbers of v2 and those of v1 that v2 still reports in some
/// places. For numbers above 32780, two lists contradict each other, so they
/// count as unknown.
fn power(enabled_state: Option<u64>) -> PowerState {
    match enabled_state {
        Some(2) => PowerState::Running,
        Some(3) => PowerState::Off,
        Some(6 | 32769) => PowerState::Saved,
        Some(9 | 32768) => PowerState::Paused,
        _ => PowerState::Other,
    }
}

/// Adds the facts in the active settings.
pub(crate) fn configured(seen: &mut VmSummary, settings: &Object) {
    seen.version = settings.str("Version").unwrap_or_default().to_owned();
    let first = settings.str("VirtualSystemSubType").is_some_and(|t| t.ends_with(":1"));
    seen.generation = if first { 1 } else { 2 };
    let notes = settings.array("Notes").iter().filter_map(Value::as_str);
    seen.notes = truncate_notes(&notes.collect::<Vec<_>>().join("\n"));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both sets of EnabledState; numbers above 32780 decide nothing.
    #[test]
    fn power_follows_from_both_sets_of_numbers() {
        let table = [
            (2, PowerState::Running),
            (3, PowerState::Off),
            (6, PowerState::Saved),
            (32769, PowerState::Saved),
            (9, PowerState::Paused),
            (32768, PowerState::Paused),
            (4, PowerState::Other),
            (10, PowerState::Other),
            (32770, PowerState::Other),
            (32781, PowerState::Other),
            (32792, PowerState::Other),
        ];
        for (number, expected) in table {
            assert_eq!(power(Some(number)), expected, "{number}");
        }
        assert_eq!(power(None), PowerState::Other);
    }

    #[test]
    fn a_host_is_no_vm_whatever_its_caption_is_called() {
        let host = Object::new(SYSTEM, "p").with("Name", "HV1").with("Caption", "Virtual Machine");
        assert_eq!(wql::named_guid(&host), None);
        let vm = "11111111-2222-3333-4444-555555555555";
        let translated =
            Object::new(SYSTEM, "p").with("Name", vm).with("Caption", "Virtueller Computer");
        assert!(wql::named_guid(&translated).is_some());
    }
}
