//! Disks that operators leave out of the backups of their VMs.

use outrider_proto::ids::VmKey;

use crate::facts::DiskInfo;
use crate::{Outcome, Refusal, State};

impl State {
    /// The disks that backups of the VM leave out, as they were when they were excluded. Only their
    /// ids count.
    pub fn excluded_disks(&self, vm: &VmKey) -> &[DiskInfo] {
        self.exclusions.get(vm).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn exclude_disk(&mut self, vm: VmKey, disk: DiskInfo, excluded: bool) -> Outcome {
        if !self.vms.contains_key(&vm) {
            return Refusal::UnknownVm(vm).into();
        }
        let mut disks = self.exclusions.remove(&vm).unwrap_or_default();
        disks.retain(|other| other.id != disk.id);
        disks.extend(excluded.then_some(disk));
        if !disks.is_empty() {
            self.exclusions.insert(vm, disks);
        }
        Outcome::Done
    }

    /// A disk that was restored from a point older than its exclusion has a new id.
    pub(crate) fn follow_restored_disks(&mut self, key: &VmKey, restored: &[DiskInfo]) {
        let Some((vm, excluded)) = self.vms.get(key).zip(self.exclusions.get_mut(key)) else {
            return;
        };
        for disk in excluded {
            let Some(old) = restored.iter().find(|old| old.id == disk.id) else { continue };
            let is_same =
                |new: &&DiskInfo| (&new.slot, new.size_bytes) == (&old.slot, old.size_bytes);
            vm.disks.iter().find(is_same).into_iter().for_each(|new| disk.clone_from(new));
        }
    }
}
