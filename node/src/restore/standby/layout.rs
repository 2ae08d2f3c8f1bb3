//! Remembers the file in each slot of a side that stays off. Where disks have no ids of their own,
//! nothing else shows a failback that a slot now has another disk.

use std::collections::BTreeMap;
use std::path::PathBuf;

use outrider_proto::ids::VmGuid;
use outrider_proto::rpc::PlanItem;

use super::Host;
use crate::job::{JobError, record_file};

/// The disk files of a VM by slot.
type DiskLayout = BTreeMap<String, PathBuf>;

pub(super) struct LayoutChange {
    recorded: DiskLayout,
    present: DiskLayout,
}

impl LayoutChange {
    /// Whether the original's disk in `own_slot` is the one that the standby has in `standby_slot`.
    pub(super) fn is_same_disk(&self, standby_slot: &str, own_slot: &str) -> bool {
        let recorded_file = self.recorded.get(standby_slot).or(self.recorded.get(own_slot));
        let Some((recorded_file, file)) = recorded_file.zip(self.present.get(own_slot)) else {
            return false;
        };

        // A move to another folder keeps the stem, and so does an external snapshot by default.
        let has_moved = file.file_stem() == recorded_file.file_stem()
            && self.recorded.values().all(|other| other != file)
            && self.present.values().all(|other| other != recorded_file);
        file == recorded_file || has_moved
    }

    /// For an undo, which starts the original with the disks that it has now.
    pub(super) fn replacement_warnings(&self) -> Vec<PlanItem> {
        let replaced = self.recorded.iter().filter(|(slot, _)| !self.is_same_disk(slot, slot));
        let warning = |(slot, former_file): (&String, &PathBuf)| {
            let text = format!(
                "the original had {} in slot {slot} at the failover, and starts with {} there: if \
                 it needs that disk's data, put the disk back, or run `outrider standby failback`",
                former_file.display(),
                self.present.get(slot)?.display()
            );
            Some(PlanItem::new(PlanItem::WARNING, text))
        };
        replaced.filter_map(warning).collect()
    }
}

impl Host<'_> {
    pub(super) async fn record_layout(self, vm: VmGuid) -> Result<(), JobError> {
        if self.hypervisor.capabilities().stable_disk_ids {
            return Ok(());
        }
        record_file::write(self.layout_file(vm), &self.layout(vm).await?).await
    }

    /// `None` if this host has no record of the VM's layout.
    pub(super) async fn layout_change(self, vm: VmGuid) -> Result<Option<LayoutChange>, JobError> {
        let Some(recorded) = record_file::read(self.layout_file(vm)).await? else {
            return Ok(None);
        };
        Ok(Some(LayoutChange { recorded, present: self.layout(vm).await? }))
    }

    pub(super) async fn forget_layout(self, vm: VmGuid) {
        record_file::remove(self.layout_file(vm)).await;
    }

    async fn layout(self, vm: VmGuid) -> Result<DiskLayout, JobError> {
        let disks = self.hypervisor.local_vm(vm).await?.disks;
        Ok(disks.into_iter().map(|disk| (disk.slot, disk.path.into())).collect())
    }

    fn layout_file(self, vm: VmGuid) -> PathBuf {
        self.state_dir.join("disk-layouts").join(format!("{vm}.json"))
    }
}
