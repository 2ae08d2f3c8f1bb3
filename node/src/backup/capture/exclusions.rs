//! Separates the disks that an operator leaves out of backups from the others.

use outrider_proto::ids::DiskId;
use outrider_proto::manifest::ExcludedDisk;

use super::SourceFacts;
use crate::backup::CheckpointOrigin;

/// Removes the excluded disks from `disks`, and returns them. Copies of a file share an id: if
/// several disks have an excluded one, all are backed up.
pub(super) fn take(
    disks: &mut Vec<SourceFacts>,
    excluded_ids: &[String],
    origin: &CheckpointOrigin,
    warnings: &mut Vec<String>,
) -> Vec<ExcludedDisk> {
    let all: Vec<DiskId> = disks.iter().map(|disk| disk.facts.disk).collect();
    let is_excluded = |disk: &mut SourceFacts| {
        let id = disk.facts.disk;
        let is_named = excluded_ids.contains(&id.to_string());
        if is_named && all.iter().filter(|other| **other == id).count() > 1 {
            warnings.push(format!(
                "disk {} is backed up although its id {id} is excluded, because another disk of the VM has that id, too; give \
                 one of them a new id with Set-VHD -ResetDiskIdentifier",
                disk.file_name
            ));
            return false;
        }
        match origin {
            // The exclusions may have changed since; those of the checkpoint's first attempt hold.
            CheckpointOrigin::Adopted(adopted) => {
                adopted.start.disks.iter().all(|d| d.disk_id != id)
            }
            CheckpointOrigin::Made(..) => is_named,
        }
    };
    let excluded = |SourceFacts { facts, .. }| ExcludedDisk {
        disk_id: facts.disk,
        slot: facts.slot,
        size: facts.size,
    };
    disks.extract_if(.., is_excluded).map(excluded).collect()
}
