//! The agent's facts as messages.

use outrider_hypervisor::orphans::{CheckpointKind, ForeignBitmap, VmArtifacts};
use outrider_hypervisor::{Inventory, InventoryEvent, ReplicaRole, VmImages, VmSummary};
use outrider_proto::ids::{VmGuid, VmKey, VmRole};
use outrider_proto::rpc;

use crate::restore::in_place::UnfinishedWrite;

/// Turns facts into messages of one realm.
#[derive(Debug, Clone)]
pub(super) struct MessageEncoder {
    pub(super) realm: String,
}

impl MessageEncoder {
    fn key(&self, guid: VmGuid, replica: ReplicaRole) -> rpc::VmKey {
        let role = match replica {
            ReplicaRole::None => VmRole::Primary,
            ReplicaRole::Replica => VmRole::Replica,
            ReplicaRole::TestReplica => VmRole::TestReplica,
        };
        rpc::VmKey::from(&VmKey { realm: self.realm.clone(), guid, role })
    }

    fn facts(&self, vm: &VmSummary) -> rpc::VmFacts {
        rpc::VmFacts {
            vm: Some(self.key(vm.guid, vm.replica)),
            name: vm.name.clone(),
            state: vm.power.as_str().to_owned(),
            clustered: vm.clustered,
            cluster_owner: vm.cluster_owner.clone().unwrap_or_default(),
            cluster_group: vm.cluster_group.clone().unwrap_or_default(),
            generation: vm.generation,
            config_version: vm.version.clone(),
            disks: vm
                .disks
                .iter()
                .map(|d| rpc::DiskIdentity {
                    disk_id: d.disk_id.map(|id| id.to_string()).unwrap_or_default(),
                    size_bytes: d.size,
                    slot: d.slot.clone(),
                })
                .collect(),
            realized: vm.realized,
            notes: vm.notes.clone(),
            folders: vm.folders(),
            disk_names: vm.disks.iter().map(|disk| disk_name(&disk.path)).collect(),
            volumes: vm.volumes.clone(),
            blocker: vm.blocker.as_ref().map(|blocker| rpc::BackupBlocker {
                cause: blocker.cause.clone(),
                remedy: blocker.remedy.clone(),
            }),
            is_copy: vm.blocker.as_ref().is_some_and(|held| held.is_clone),
            images: vm.images.as_ref().map(images),
        }
    }

    pub(super) fn inventory(&self, inventory: &Inventory) -> rpc::Inventory {
        rpc::Inventory {
            vms: inventory.vms.iter().map(|vm| self.facts(vm)).collect(),
            nodes_up: inventory.nodes_up.clone(),
            nodes_down: inventory.nodes_down.clone(),
        }
    }

    pub(super) fn artifacts(&self, vm: VmArtifacts) -> rpc::VmTraces {
        rpc::VmTraces {
            vm: Some(self.key(vm.guid, vm.replica)),
            vm_name: vm.name,
            checkpoints: vm
                .checkpoints
                .into_iter()
                .map(|c| rpc::FoundCheckpoint {
                    id: c.id,
                    name: c.name,
                    kind: match c.kind {
                        CheckpointKind::Recovery => rpc::CheckpointKind::Recovery,
                        CheckpointKind::User => rpc::CheckpointKind::User,
                        CheckpointKind::Replica => rpc::CheckpointKind::Replica,
                    }
                    .into(),
                    created_unix_ms: c.created_unix_ms.unwrap_or(0),
                    ours: c.ours,
                })
                .collect(),
            reference_points: vm
                .points
                .into_iter()
                .map(|p| rpc::FoundReferencePoint { id: p.id, name: p.name, ours: p.ours })
                .collect(),
            foreign_bitmaps: vm
                .foreign_bitmaps
                .into_iter()
                .map(|ForeignBitmap { name, image, removal }| rpc::ForeignBitmap {
                    name,
                    image,
                    removal,
                })
                .collect(),
            chains: vm
                .chains
                .into_iter()
                .map(|c| rpc::FoundChain {
                    slot: c.slot,
                    files: c.files,
                    broken: c.broken.unwrap_or_default(),
                })
                .collect(),
            merging: vm.merging,
            unknown: vm.unknown.unwrap_or_default(),
        }
    }

    pub(super) fn unfinished_write(&self, write: UnfinishedWrite) -> rpc::UnfinishedWrite {
        rpc::UnfinishedWrite {
            vm: Some(self.key(write.vm, ReplicaRole::None)),
            vm_name: write.vm_name,
            files: write.files.iter().map(|file| file.display().to_string()).collect(),
            blocks_start: write.blocks_start,
            explanation: write.explanation,
        }
    }

    /// Returns `None` for [`InventoryEvent::EventsLost`], which requires a full inventory.
    pub(super) fn change(&self, change: &InventoryEvent) -> Option<rpc::VmChange> {
        use rpc::vm_change::What;
        let what = match change {
            InventoryEvent::VmChanged(vm) => What::Seen(self.facts(vm)),
            InventoryEvent::VmRemoved(vm, role) => What::Gone(self.key(*vm, *role)),
            InventoryEvent::OwnerChanged(vm, owner) => What::Owner(rpc::OwnerChange {
                vm: Some(self.key(*vm, ReplicaRole::None)),
                owner: owner.clone(),
            }),
            InventoryEvent::HostChanged { host, up } => {
                What::Host(rpc::HostState { host: host.clone(), up: *up })
            }
            InventoryEvent::EventsLost => return None,
        };
        Some(rpc::VmChange { what: Some(what) })
    }
}

fn images(images: &VmImages) -> rpc::VmImages {
    let top = images.top.iter().map(|image| (image, false));
    let all = top.chain(images.backing.iter().map(|image| (image, true)));
    let files = all.map(|(image, backing)| rpc::ImageFile {
        path: image.path.clone(),
        inode: image.inode,
        created_ns: image.created_ns,
        backing,
    });
    rpc::VmImages {
        files: files.collect(),
        process: images.process.clone(),
        clone_of: images.clone_of.map(|vm| vm.to_string()).unwrap_or_default(),
        arrived: images.arrived,
        leaving: images.leaving,
        previous_missing: images.previous_missing,
    }
}

/// The name of a disk's file. A Hyper-V disk with a checkpoint runs on `NAME_GUID.avhdx`, and keeps
/// the name `NAME.vhdx` here, so that a backup does not change the inventory.
fn disk_name(path: &str) -> String {
    let name = path.rsplit(['/', '\\']).next().unwrap_or_default();
    // A pass-through disk has a WMI path in the place of a file.
    if path.contains("v2:Msvm_") {
        return "pass-through".to_owned();
    }
    if let Some((stem, suffix)) = name.rsplit_once('_')
        && let Some((guid, extension)) = suffix.split_once(".avhd")
        && guid.parse::<VmGuid>().is_ok()
    {
        return format!("{stem}.vhd{extension}");
    }
    name.to_owned()
}

#[cfg(test)]
mod tests {
    use super::disk_name;

    #[test]
    fn a_checkpoint_does_not_change_the_name_of_a_disk() {
        for path in ["/vms/sql_log.vhdx", r"C:\sql_log_BEEB8DA1-658E-4C67-B893-A2EEFB32555E.avhdx"]
        {
            assert_eq!(disk_name(path), "sql_log.vhdx");
        }
    }
}
