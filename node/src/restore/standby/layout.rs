//! Remembers the file in each slot of a side that stays off. Where disks have no ids of their own,
//! nothing else shows a failback that a slot now has another disk.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use outrider_proto::ids::VmGuid;
use outrider_proto::risk::Risk;
use outrider_proto::rpc::PlanItem;
use outrider_proto::standby::ACCEPT_LOSS;

use super::Host;
use crate::job::{JobError, record_file};
use crate::restore::blocking;

/// The disk files of a VM by slot.
type DiskLayout = BTreeMap<String, PathBuf>;

pub(super) struct LayoutChange {
    recorded: DiskLayout,
    present: DiskLayout,
    /// The recorded files that no longer exist.
    vanished: BTreeSet<PathBuf>,
}

impl LayoutChange {
    /// Whether the original's disk in `own_slot` is the one that the standby has in `standby_slot`.
    pub(super) fn is_same_disk(&self, standby_slot: &str, own_slot: &str) -> bool {
        let Some((recorded_file, file)) = self.files(standby_slot, own_slot) else { return false };
        file == recorded_file || self.has_moved(recorded_file, file)
    }

    /// For a failback that has only a file's name to recognise it by.
    pub(super) fn move_warning(&self, standby_slot: &str, own_slot: &str) -> Option<PlanItem> {
        let (recorded_file, file) = self.files(standby_slot, own_slot)?;
        let text = format!(
            "the original had {} at the failover, and now has {} instead: the failback takes that \
             for the same disk, and overwrites it",
            recorded_file.display(),
            file.display()
        );
        self.has_moved(recorded_file, file).then(|| PlanItem::new(PlanItem::WARNING, text))
    }

    /// The file that the standby's disk stands for, and the one that is now in `own_slot`.
    fn files(&self, standby_slot: &str, own_slot: &str) -> Option<(&PathBuf, &PathBuf)> {
        // A file that has stayed in the standby's slot is not backed up, if that slot is not the one
        // to be written. It may be read-only, for example.
        let has_left = |file: &&PathBuf| self.present.get(standby_slot) != Some(*file);
        let recorded_file = self.recorded.get(standby_slot).filter(has_left);
        recorded_file.or(self.recorded.get(own_slot)).zip(self.present.get(own_slot))
    }

    /// A move to another folder keeps the stem. An external snapshot by default keeps the folder,
    /// too, and leaves the former file in it.
    fn has_moved(&self, recorded_file: &Path, file: &Path) -> bool {
        file.file_stem() == recorded_file.file_stem()
            && (file.parent() == recorded_file.parent() || self.vanished.contains(recorded_file))
            && self.recorded.values().all(|other| other != file)
            && self.present.values().all(|other| other != recorded_file)
    }

    /// For an undo, which starts the original with the disks that it has now.
    pub(super) fn replacement_risks(&self) -> Vec<Risk> {
        let replaced = self.recorded.iter().filter(|(slot, _)| !self.is_same_disk(slot, slot));
        let risk = |(slot, former_file): (&String, &PathBuf)| {
            let text = format!(
                "the original had {} in slot {slot} at the failover, and starts with {} there: if \
                 it needs that disk's data, put the disk back, or run `outrider standby failback`",
                former_file.display(),
                self.present.get(slot)?.display()
            );
            Some(Risk::new(text, ACCEPT_LOSS))
        };
        replaced.filter_map(risk).collect()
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
        let Some(recorded) = record_file::read::<DiskLayout>(self.layout_file(vm)).await? else {
            return Ok(None);
        };

        let files = recorded.clone().into_values();
        let is_gone = |file: &PathBuf| matches!(file.try_exists(), Ok(false));
        let vanished = blocking(move || files.filter(is_gone).collect()).await?;
        Ok(Some(LayoutChange { recorded, present: self.layout(vm).await?, vanished }))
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

#[cfg(test)]
mod tests {
    use super::*;

    fn change(recorded: &[(&str, &str)], present: &[(&str, &str)]) -> LayoutChange {
        let layout = |disks: &[(&str, &str)]| {
            disks.iter().map(|&(slot, file)| (slot.to_owned(), PathBuf::from(file))).collect()
        };
        LayoutChange { recorded: layout(recorded), present: layout(present), vanished: [].into() }
    }

    #[test]
    fn a_new_disk_is_recognised_although_a_read_only_one_has_its_slot_on_the_original() {
        let at_failover = [("vdb", "/images/shared.raw")];
        let with_new_disk = [("vdb", "/images/shared.raw"), ("vdc", "/images/new.qcow2")];

        assert!(!change(&at_failover, &with_new_disk).is_same_disk("vdb", "vdc"));
        assert!(change(&with_new_disk, &with_new_disk).is_same_disk("vdb", "vdc"));
    }

    #[test]
    fn a_disk_is_followed_to_another_slot_but_two_disks_are_not_swapped() {
        let recorded = [("vda", "/images/a.qcow2"), ("vdb", "/images/b.qcow2")];
        let moved = change(&recorded, &[("vda", "/images/a.qcow2"), ("vdc", "/images/b.qcow2")]);
        assert!(moved.is_same_disk("vda", "vda") && moved.is_same_disk("vdb", "vdc"));
        assert!(moved.move_warning("vdb", "vdc").is_none());

        let swapped = change(&recorded, &[("vda", "/images/b.qcow2"), ("vdb", "/images/a.qcow2")]);
        assert!(!swapped.is_same_disk("vda", "vda") && !swapped.is_same_disk("vdb", "vdb"));
    }

    #[test]
    fn a_namesake_in_another_folder_counts_only_once_the_former_file_is_gone() {
        let recorded = [("vda", "/web/data.qcow2")];
        let mut namesake = change(&recorded, &[("vda", "/other/data.qcow2")]);
        assert!(!namesake.is_same_disk("vda", "vda"));

        namesake.vanished.insert("/web/data.qcow2".into());
        assert!(namesake.is_same_disk("vda", "vda"));
        assert!(namesake.move_warning("vda", "vda").is_some());

        assert!(change(&recorded, &[("vda", "/web/data.snapshot")]).is_same_disk("vda", "vda"));
    }
}
