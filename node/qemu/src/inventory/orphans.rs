//! Lists the backup artifacts in a QEMU: checkpoints (filters and exports), dirty bitmaps, and
//! filters of other programs.

use std::collections::BTreeSet;

use outrider_hypervisor::ReplicaRole;
use outrider_hypervisor::orphans::{
    ChainArtifact, CheckpointArtifact, CheckpointKind, ForeignBitmap, TrackingArtifact, VmArtifacts,
};
use outrider_proto::ids::CheckpointId;

use crate::checkpoint::Checkpoints;
use crate::checkpoint::exports::export_ids;
use crate::inventory::machine::Machine;
use crate::monitor::blocks::{BlockDisk, is_filter};
use crate::monitor::commands;
use crate::monitor::qmp::QmpError;
use crate::names;

impl Checkpoints {
    /// All artifacts of one VM.
    pub(crate) async fn artifacts(&self, machine: &Machine) -> Result<VmArtifacts, QmpError> {
        let exports = export_ids(&machine.qmp).await?;
        let disks = machine.disks().await?;
        let mut found = VmArtifacts::of(machine.vm, &machine.name, ReplicaRole::None);
        found.checkpoints = exported(&exports);
        let open: BTreeSet<&str> = found.checkpoints.iter().map(|c| c.id.as_str()).collect();
        let mut points: Vec<TrackingArtifact> = Vec::new();
        let bitmaps =
            disks.iter().flat_map(|disk| disk.bitmaps.iter().map(move |bitmap| (disk, bitmap)));
        for (disk, bitmap) in bitmaps {
            if self.bitmaps.is_foreign(&bitmap.name) {
                found.foreign_bitmaps.push(foreign_bitmap(disk, &bitmap.name));
                continue;
            }

            let ours = match self.bitmaps.parse(&bitmap.name) {
                Some(names::OwnBitmap::Since(id)) => Some(id),
                // A copy that an interrupted read left; the next checkpoint removes it.
                Some(names::OwnBitmap::Changes(_)) => continue,
                None => None,
            };
            let id = ours.map_or_else(|| bitmap.name.clone(), |id| id.to_string());
            if !open.contains(id.as_str()) && points.iter().all(|p| p.id != id) {
                points.push(TrackingArtifact {
                    id,
                    name: bitmap.name.clone(),
                    ours: Some(ours.is_some()),
                });
            }
        }
        found.points = points;
        found.chains = disks.iter().filter_map(filtered).collect();
        Ok(found)
    }
}

fn foreign_bitmap(disk: &BlockDisk, name: &str) -> ForeignBitmap {
    let command = commands::bitmap_remove(&disk.base, name).passthrough();

    ForeignBitmap {
        name: name.to_owned(),
        image: disk.image.display().to_string(),
        removal: format!("send `{command}` to a QMP monitor of the VM"),
    }
}

/// Finds checkpoints by their exports. An export of another program belongs to its backup or to a
/// storage migration.
fn exported(ids: &[String]) -> Vec<CheckpointArtifact> {
    let mut found: Vec<CheckpointArtifact> = Vec::new();
    for id in ids {
        let ours: Option<(usize, CheckpointId, String)> = names::parse_export(id);
        let (id, name, ours) = match ours {
            Some((_, checkpoint, name)) => (checkpoint.to_string(), name, true),
            None => (id.clone(), String::new(), false),
        };
        if found.iter().all(|c| c.id != id) {
            let kind = CheckpointKind::Recovery;
            found.push(CheckpointArtifact { id, name, kind, created_unix_ms: None, ours });
        }
    }
    found
}

/// A filter of another program between the VM and its image.
fn filtered(disk: &BlockDisk) -> Option<ChainArtifact> {
    is_filter(&disk.format).then(|| ChainArtifact {
        slot: disk.slot.clone(),
        files: vec![format!("{} ({})", disk.base, disk.format), disk.image.display().to_string()],
        broken: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_exports_are_one_checkpoint_and_foreign_ones_are_distinguished() {
        let id = CheckpointId::random();
        let name = "Outrider 0195-a 3 7";
        let ids =
            [names::export(0, id, name), names::export(1, id, name), "libvirt-backup".to_owned()];
        let found = exported(&ids);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].ours && found[0].id == id.to_string() && found[0].name == name);
        assert!(!found[1].ours && found[1].id == "libvirt-backup");
    }
}
