//! Which data of the machine is neither backed up nor excluded. Pure.

use std::path::{Path, PathBuf};

use outrider_proto::rpc::BlockDevice;
use rustix::fs::Dev;

use super::disks::Node;
use super::inventory::{DeviceInventory, FSTAB, WITHOUT_DATA};
use crate::frozen::{NOT_LISTED, NOT_MOUNTED, OmittedVolume};

const INACTIVE: &str =
    "it is an inactive logical volume; activate and mount it, or add it to `[machine] exclude`";
const ABSENT: &str = "it is in /etc/fstab, and its device is missing; attach and mount it, or add \
    it to `[machine] exclude`";
const UNREADABLE_FSTAB: &str = "this file cannot be read, so a volume that it names may be \
    missing; repair it, or let the agent read it";
const POOL_MEMBER: &str = "it belongs to a ZFS pool; back that up as a stream (`zfs send`), and \
    add the device to `[machine] exclude`";

/// What a backup accounts for.
#[derive(Default)]
pub(super) struct BackupScope {
    /// Backed up or excluded, with all that is built on them.
    pub(super) devices: Vec<Dev>,
    pub(super) excluded: Vec<PathBuf>,
    /// The mount points of shared disks, which have backups of their own.
    pub(super) shared: Vec<PathBuf>,
    /// The volumes of earlier backups whose devices are missing.
    pub(super) vanished: Vec<OmittedVolume>,
}

pub(super) struct Coverage {
    pub(super) omitted: Vec<OmittedVolume>,
    /// The whole disks. A missing device is one without a size, so it counts for a linked VM.
    pub(super) disks: Vec<BlockDevice>,
}

impl DeviceInventory {
    pub(super) fn coverage(&self, scope: &BackupScope) -> Coverage {
        let (mut omitted, mut disks) = (Vec::new(), Vec::new());
        // The data of a loop device is a file of another volume.
        let is_disk = |it: &&Node| it.kind != "loop" && !it.name.starts_with("/dev/zram");
        for disk in self.tree.iter().filter(is_disk) {
            let before = omitted.len();
            self.find_omitted(disk, scope, &mut omitted);
            disks.push(BlockDevice {
                name: disk.name.clone(),
                size_bytes: disk.size,
                id: disk.shared_id.clone().unwrap_or_default(),
                is_backed_up: omitted.len() == before,
            });
        }
        for entry in self.expected.iter().filter(|it| it.device.is_none()) {
            let is_named = |path| scope.excluded.contains(path) || scope.shared.contains(path);
            let is_mounted =
                self.mounts.iter().any(|it| it.target == entry.target && it.device.is_some());
            if !is_mounted && !entry.source.iter().chain([&entry.target]).any(is_named) {
                let name = entry.target.display().to_string();
                disks.push(BlockDevice { name: name.clone(), ..BlockDevice::default() });
                omitted.push(OmittedVolume { name, why: ABSENT });
            }
        }
        let fstab = self
            .is_fstab_unreadable
            .then(|| OmittedVolume { name: FSTAB.to_owned(), why: UNREADABLE_FSTAB });
        for missing in scope.vanished.iter().cloned().chain(fstab) {
            if omitted.iter().all(|volume| volume.name != missing.name) {
                disks.push(BlockDevice { name: missing.name.clone(), ..BlockDevice::default() });
                omitted.push(missing);
            }
        }
        omitted.retain(|it| !scope.shared.iter().any(|path| path == Path::new(&it.name)));
        omitted.sort_by(|a, b| a.name.cmp(&b.name));
        omitted.dedup_by(|a, b| a.name == b.name);
        Coverage { omitted, disks }
    }

    fn find_omitted(&self, node: &Node, scope: &BackupScope, omitted: &mut Vec<OmittedVolume>) {
        let Some(device) = node.number().filter(|it| !scope.devices.contains(it)) else { return };
        let physical = self.physical.iter().find(|it| it.device == Some(device));
        for lv in self.logical.iter().filter(|it| !it.is_active() && it.has_data()) {
            if physical.is_some_and(|it| it.vg_name == lv.vg_name)
                && !scope.excluded.iter().any(|it| lv.is_named(it))
            {
                omitted.push(OmittedVolume { name: lv.path(), why: INACTIVE });
            }
        }
        node.children.iter().for_each(|child| self.find_omitted(child, scope, omitted));
        let logical = self.logical.iter().find(|it| it.lv_dm_path == Path::new(&node.name));
        let is_empty = !node.children.is_empty()
            || physical.is_some()
            || logical.is_some_and(|it| !it.has_data())
                && self.expected.iter().all(|it| it.device != Some(device))
            || node.is_blank
            || node.may_hold_loader()
            || WITHOUT_DATA.iter().any(|it| node.holds(it));
        let (name, why) = match self.first_mount(device) {
            Some(mount) if WITHOUT_DATA.contains(&mount.fstype.as_str()) => return,
            Some(mount) => (self.name_of(mount).display().to_string(), NOT_LISTED),
            None if is_empty => return,
            None if node.holds("zfs_member") => (node.name.clone(), POOL_MEMBER),
            None => (node.name.clone(), NOT_MOUNTED),
        };
        omitted.push(OmittedVolume { name, why });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_unreadable_fstab_makes_the_machine_incomplete() {
        let inventory = DeviceInventory { is_fstab_unreadable: true, ..DeviceInventory::default() };
        let coverage = inventory.coverage(&BackupScope::default());
        assert_eq!(coverage.omitted[0].name, FSTAB);
        assert!(!coverage.disks[0].is_backed_up);
    }

    #[test]
    fn each_volume_with_data_is_backed_up_excluded_or_omitted() {
        let mirror = json!([{"name": "md0", "maj:min": "0:9", "fstype": "crypto_LUKS"}]);
        let inventory = json!({
            "tree": [
                {"name": "a", "maj:min": "0:1", "children": [
                    {"name": "loader", "maj:min": "0:2", "type": "part", "size": 1 << 20},
                    {"name": "swap", "maj:min": "0:3", "fstype": "swap"},
                    {"name": "root", "maj:min": "0:4", "fstype": "ext4"},
                ]},
                {"name": "b", "maj:min": "0:5", "fstype": "LVM2_member"},
                {"name": "blank", "maj:min": "0:6", "is_blank": true},
                {"name": "c", "maj:min": "0:7", "children": mirror},
                {"name": "d", "maj:min": "0:8", "children": mirror},
                {"name": "raw", "maj:min": "0:10"},
                {"name": "image", "maj:min": "0:11", "type": "loop"},
            ],
            "mounts": [{"target": "/", "device": 4}],
            "expected": [{"target": "/"}, {"target": "/san"}],
            "physical": [{"vg_name": "data", "device": 5}],
            "logical": [{"vg_name": "data", "lv_name": "db", "lv_kernel_major": "-1"}],
        });
        let inventory: DeviceInventory = serde_json::from_value(inventory).expect("valid");
        let left = |scope: &BackupScope| {
            let Coverage { omitted, disks } = inventory.coverage(scope);
            let disks = disks.into_iter().filter(|it| !it.is_backed_up).map(|it| it.name);
            [omitted.into_iter().map(|it| it.name).collect(), Vec::from_iter(disks)]
                .map(|names| names.join(" "))
        };
        let mut scope = BackupScope::default();
        assert_eq!(left(&scope), ["/ /dev/data/db /san md0 raw", "a b c d raw /san"]);
        scope.devices = vec![9, 10];
        scope.excluded = vec!["/san".into(), "/dev/data".into()];
        assert_eq!(left(&scope), ["/", "a"]);
        scope.shared = vec!["/".into()];
        assert_eq!(left(&scope), ["", "a"]);
    }
}
