//! Lists what backups leave on a host: checkpoints, reference points and child files, with one query
//! per class.

use std::collections::BTreeMap;

use outrider_hypervisor::orphans::{
    ChainArtifact, CheckpointArtifact, CheckpointKind, TrackingArtifact, VmArtifacts,
};
use outrider_hypervisor::paths::is_same;
use outrider_hypervisor::{HypervisorError, is_outrider_name};
use outrider_proto::ids::VmGuid;
use outrider_wmi::{Object, Value};

use crate::backup::checkpoint::is_virtual_disk;
use crate::wql::{REALIZED, RECOVERY, REFERENCE_POINT, SETTINGS, STORAGE, SYSTEM};
use crate::{HyperV, wql};

const USER: &str = "Microsoft:Hyper-V:Snapshot:Realized";
const REPLICA: &str = "Microsoft:Hyper-V:Snapshot:Replica:";
/// Second operational status of a VM whose checkpoint is being merged.
const MERGING: u64 = 32772;
/// Maximum number of files followed in a chain; Hyper-V allows at most 50 checkpoints per VM.
const MAX_CHAIN_LENGTH: usize = 64;

impl HyperV {
    pub(crate) async fn list_artifacts(&self) -> Result<Vec<VmArtifacts>, HypervisorError> {
        let systems = self
            .provider
            .query("list the VMs of this host", &format!("SELECT * FROM {SYSTEM}"))
            .await?;
        let mut vms: BTreeMap<VmGuid, VmArtifacts> = BTreeMap::new();
        for system in &systems {
            let Some(vm) = wql::named_guid(system) else { continue };
            let seen = super::list::seen(system, vm, &Default::default());
            let mut found = VmArtifacts::of(vm, &seen.name, seen.replica);
            let status = system.array("OperationalStatus").get(1).and_then(Value::as_u64);
            found.merging = status == Some(MERGING);
            vms.insert(vm, found);
        }
        let settings = self
            .provider
            .query("list all checkpoints", &format!("SELECT * FROM {SETTINGS}"))
            .await?;
        // The active settings of a VM have the GUID of the VM itself.
        let mut active = Vec::new();
        for object in &settings {
            let Some(vm) = owner(object) else { continue };
            if object.str("VirtualSystemType") == Some(REALIZED) {
                active.extend(wql::settings_guid(object).map(|id| (id, vm)));
            } else if let (Some(found), Some(checkpoint)) = (vms.get_mut(&vm), checkpoint(object)) {
                found.checkpoints.push(checkpoint);
            }
        }
        let doing = "list all reference points";
        for object in
            self.provider.query(doing, &format!("SELECT * FROM {REFERENCE_POINT}")).await?
        {
            let found = owner(&object).and_then(|vm| vms.get_mut(&vm));
            if let (Some(found), Some(id)) = (found, object.str("InstanceID")) {
                let point = TrackingArtifact { id: id.to_owned(), name: String::new(), ours: None };
                found.points.push(point);
            }
        }
        let disks =
            self.provider.query("list all disks", &format!("SELECT * FROM {STORAGE}")).await?;
        for object in disks.iter().filter(|o| is_virtual_disk(o)) {
            let of = wql::settings_guid(object)
                .and_then(|id| active.iter().find(|(settings, _)| *settings == id));
            let path = object.array("HostResource").first().and_then(Value::as_str);
            let (Some((_, vm)), Some(path)) = (of, path) else { continue };
            if !is_child(path) {
                continue;
            }
            let slot = object.str("InstanceID").and_then(wql::slot).unwrap_or_default();
            let (files, broken) = self.chain_of(path).await;
            if let Some(found) = vms.get_mut(vm) {
                found.chains.push(ChainArtifact { slot: slot.to_owned(), files, broken });
            }
        }
        Ok(vms.into_values().filter(|vm| !vm.is_empty()).collect())
    }

    /// A file and its parents, as far as the image service reports them.
    pub(crate) async fn chain_of(&self, leaf: &str) -> (Vec<String>, Option<String>) {
        let mut files = vec![leaf.to_owned()];
        while let Some(file) = files.last() {
            let settings = match self.disk_settings(file).await {
                Ok(settings) => settings,
                Err(e) => return (files, Some(e.to_string())),
            };
            let parent = settings.str("ParentPath").unwrap_or_default();
            if parent.is_empty() {
                return (files, None);
            }
            if files.len() == MAX_CHAIN_LENGTH
                || files.iter().any(|f| is_same(f.as_ref(), parent.as_ref()))
            {
                return (files, Some("the chain does not end".to_owned()));
            }
            files.push(parent.to_owned());
        }
        (files, None)
    }
}

/// Whether Hyper-V itself made the file for a checkpoint. Differencing disks that an administrator
/// makes have the extension `.vhdx`.
pub(crate) fn is_child(path: &str) -> bool {
    let path = path.to_ascii_lowercase();
    [".avhdx", ".avhd", ".avhds"].iter().any(|end| path.ends_with(end))
}

fn owner(object: &Object) -> Option<VmGuid> {
    object.str("VirtualSystemIdentifier")?.parse().ok()
}

fn checkpoint(settings: &Object) -> Option<CheckpointArtifact> {
    let kind = match settings.str("VirtualSystemType")? {
        RECOVERY => CheckpointKind::Recovery,
        USER => CheckpointKind::User,
        other if other.starts_with(REPLICA) => CheckpointKind::Replica,
        _ => return None,
    };
    let name = settings.str("ElementName").unwrap_or_default().to_owned();
    Some(CheckpointArtifact {
        id: wql::settings_guid(settings)?.to_string(),
        ours: kind == CheckpointKind::Recovery && is_outrider_name(&name),
        name,
        kind,
        created_unix_ms: settings.unix_ms("CreationTime"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_of_checkpoints_follow_from_their_type_and_ours_by_name() {
        let settings = |kind: &str, name: &str| {
            Object::new(SETTINGS, "p")
                .with("InstanceID", "Microsoft:11111111-2222-3333-4444-555555555555")
                .with("VirtualSystemType", format!("Microsoft:Hyper-V:{kind}"))
                .with("ElementName", name)
                .with("CreationTime", "20261126001500.000000+060")
        };
        let reported = |kind, name| checkpoint(&settings(kind, name)).map(|c| (c.kind, c.ours));
        let ours = "Outrider 0195-a 3 7";
        assert_eq!(reported("Snapshot:Recovery", ours), Some((CheckpointKind::Recovery, true)));
        assert_eq!(reported("Snapshot:Recovery", "X"), Some((CheckpointKind::Recovery, false)));
        assert_eq!(reported("Snapshot:Realized", ours), Some((CheckpointKind::User, false)));
        let replica = reported("Snapshot:Replica:Standard", "r");
        assert_eq!(replica, Some((CheckpointKind::Replica, false)));
        assert_eq!(reported("System:Planned", "p"), None);
        let made = checkpoint(&settings("Snapshot:Recovery", "X")).and_then(|c| c.created_unix_ms);
        assert_eq!(made, Some(1_795_648_500_000), "an hour east of Greenwich");
    }
}
