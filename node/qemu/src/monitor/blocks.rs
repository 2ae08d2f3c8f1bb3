//! Derives a VM's disks from QEMU's answers. Pure.

use std::path::PathBuf;

use outrider_proto::ids::{DiskId, VmGuid};
use serde::Deserialize;

use crate::definition::options::file_of_json;
use crate::image::overlay::is_export;
use crate::monitor::replies::{BlockInfo, BlockNode};

/// The finest granularity of Outrider's bitmaps, and that of their copies, in bytes.
pub(crate) const BITMAP_GRANULARITY: u64 = 64 << 10;

/// The granularity for an image with clusters of this size. Shrinking an image keeps the data of its
/// last cluster, but would drop finer bits beyond the new end.
pub fn bitmap_granularity(cluster_bytes: Option<u32>) -> u64 {
    BITMAP_GRANULARITY.max(cluster_bytes.filter(|n| n.is_power_of_two()).map_or(0, u64::from))
}

/// A dirty bitmap of a block node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct DirtyBitmap {
    /// Unique within its node.
    pub name: String,
    /// Whether it records the guest's writes.
    pub recording: bool,
    /// Whether it was not stored when QEMU last ended. Its bits are then meaningless.
    pub inconsistent: bool,
    /// Whether QEMU stores it in the image.
    pub persistent: bool,
}

/// A disk of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BlockDisk {
    /// Id of its device; otherwise the name of its node or drive.
    pub(crate) slot: String,
    /// The device's path in QEMU's object tree.
    pub(crate) device: String,
    /// The node directly below the device.
    pub(crate) root: String,
    /// The node of the image, which has the bitmaps. Equals `root` unless one of Outrider's filters
    /// is in between.
    pub(crate) base: String,
    pub(crate) image: PathBuf,
    /// "qcow2", "raw", ...
    pub(crate) format: String,
    pub(crate) size: u64,
    pub(crate) cluster: Option<u32>,
    /// Whether the image can store bitmaps.
    pub(crate) persistent: bool,
    pub(crate) has_internal_snapshots: bool,
    pub(crate) bitmaps: Vec<DirtyBitmap>,
    /// Whether this QEMU has activated the image. It has not while a VM that arrived by migration
    /// has not resumed yet. QEMU reports this since 10.0; older versions do not.
    pub(crate) active: bool,
    /// Whether the image still reads data from a recovery point.
    pub(crate) lent: bool,
    pub(crate) read_only: bool,
    pub(crate) uncapturable: Option<&'static str>,
}

impl BlockDisk {
    /// A name for the file of this disk in a recovery point; its extension shows the format.
    pub(crate) fn file_name(&self) -> PathBuf {
        let stem = self.image.file_stem().map_or_else(|| "disk".into(), |s| s.to_string_lossy());
        let extension = if self.format == "qcow2" { "qcow2" } else { "raw" };
        PathBuf::from(format!("{stem}.{extension}"))
    }

    /// Whether the image belongs to this VM alone. VMs may share read-only images and firmware.
    pub(crate) fn is_own(&self) -> bool {
        !self.read_only && !self.is_firmware()
    }

    fn is_firmware(&self) -> bool {
        self.device.contains("/machine/system.flash")
    }

    /// Whether the guest sees it as a disk. Firmware flash and drives without a device are not
    /// captured, and a recovery point is complete without them.
    pub(crate) fn is_guest_disk(&self) -> bool {
        !self.is_firmware() && !self.device.is_empty()
    }

    /// The id of this disk.
    pub(crate) fn id(&self, vm: VmGuid) -> DiskId {
        disk_id(vm, &self.slot)
    }
}

/// The id of a disk. It is derived from the VM and the slot, so that it is the same on every host.
pub fn disk_id(vm: VmGuid, slot: &str) -> DiskId {
    let mut hash = blake3::Hasher::new_derive_key("outrider 2026-11 qemu disk id");
    hash.update(vm.0.as_bytes());
    hash.update(slot.as_bytes());
    let mut id = [0; 16];
    hash.finalize_xof().fill(&mut id);
    DiskId(uuid::Builder::from_custom_bytes(id).into_uuid())
}

/// The disks of a VM, from `query-block` and `query-named-block-nodes`. `below` has the pairs
/// (parent, child) of `x-debug-query-block-graph`, to find the image below filters.
pub(crate) fn disks(
    devices: &[BlockInfo],
    nodes: &[BlockNode],
    below: &[(String, String)],
) -> Vec<BlockDisk> {
    let mut found: Vec<BlockDisk> = Vec::new();
    for device in devices {
        // Skip drives without a medium, and removable read-only media such as CD-ROMs.
        let Some(inserted) = &device.inserted else { continue };
        if device.removable && inserted.ro {
            continue;
        }
        let root = inserted.node_name.clone();
        let base = below
            .iter()
            .find(|(parent, _)| *parent == root && crate::names::parse_node(parent).is_some())
            .map_or_else(|| root.clone(), |(_, child)| child.clone());
        let node = nodes.iter().find(|node| node.node_name == base).unwrap_or(inserted);
        let mut disk = one(device, node, root, base);
        if disk.read_only {
            disk.uncapturable
                .get_or_insert("it is read-only and never changes; copy it once by hand");
        }
        if found.iter().any(|d| d.slot == disk.slot) {
            disk.uncapturable =
                Some("another disk of the VM has the same name; give its device an id of its own");
        }
        found.push(disk);
    }
    found
}

fn one(device: &BlockInfo, node: &BlockNode, root: String, base: String) -> BlockDisk {
    let mut disk = BlockDisk {
        slot: String::new(),
        device: path_of(device),
        root,
        base,
        image: PathBuf::from(&node.file),
        size: node.image.virtual_size,
        cluster: node.image.cluster_bytes(),
        persistent: node.image.stores_bitmaps(&node.drv),
        has_internal_snapshots: !node.image.snapshots.is_empty(),
        bitmaps: node.bitmaps(),
        active: node.active != Some(false),
        lent: is_export(&node.backing_file),
        read_only: device.inserted.as_ref().is_some_and(|root| root.ro),
        uncapturable: None,
        format: node.drv.clone(),
    };
    if let Some(json) = disk.image.to_str().and_then(|s| s.strip_prefix("json:")) {
        disk.image = file_of_json(json).unwrap_or_default();
    }
    match slot(device, &disk) {
        Some(slot) => disk.slot = slot,
        None => {
            disk.slot = disk.device.clone();
            disk.uncapturable =
                Some("its device has no id; start the VM with id=... at the -device");
        }
    }
    if !disk.is_guest_disk() {
        disk.uncapturable = Some("it is the firmware's memory and not a disk");
    } else if is_filter(&disk.format) {
        disk.uncapturable = Some("a filter of another program is between the VM and its image");
    } else if disk.size == 0 {
        disk.uncapturable = Some("it is empty");
    }
    disk
}

/// The path of the object whose `drive` property is set.
fn path_of(device: &BlockInfo) -> String {
    match device.qdev.as_str() {
        "" => String::new(),
        path if path.starts_with('/') => path.to_owned(),
        id => format!("/machine/peripheral/{id}"),
    }
}

fn slot(device: &BlockInfo, disk: &BlockDisk) -> Option<String> {
    let named = disk.device.strip_prefix("/machine/peripheral/").and_then(|p| p.split('/').next());
    let own = |name: &str| (!name.is_empty() && !name.starts_with('#')).then(|| name.to_owned());
    named.and_then(own).or_else(|| own(&disk.base)).or_else(|| own(&device.device))
}

pub(crate) fn is_filter(driver: &str) -> bool {
    matches!(
        driver,
        "throttle"
            | "copy-on-read"
            | "copy-before-write"
            | "blkdebug"
            | "blklogwrites"
            | "blkverify"
            | "compress"
            | "preallocate"
            | "quorum"
            | "replication"
            | "mirror_top"
            | "commit_top"
            | "backup-top"
            | "snapshot-access"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn disks(devices: &Value, nodes: &Value, below: &[(String, String)]) -> Vec<BlockDisk> {
        let devices = Vec::deserialize(devices).expect("devices");
        super::disks(&devices, &Vec::deserialize(nodes).expect("nodes"), below)
    }

    fn device(qdev: &str, node: &str) -> Value {
        json!({ "device": "", "qdev": qdev, "removable": false, "inserted": { "node-name": node, "drv": "qcow2", "ro": false } })
    }

    fn node(name: &str, drv: &str, compat: &str) -> Value {
        json!({
            "node-name": name, "drv": drv, "file": "/srv/web.img",
            "image": { "virtual-size": 1000448, "cluster-size": 65536, "format-specific": { "type": drv, "data": { "compat": compat } } },
            "dirty-bitmaps": [{ "name": "b", "recording": true }, { "name": "c", "recording": false, "inconsistent": true }, { "count": 1 }]
        })
    }

    #[test]
    fn a_disk_is_known_by_its_device_also_below_an_own_filter() {
        let devices =
            json!([device("/machine/peripheral/disk0/virtio-backend", "outrider-c0-0123456789ab")]);
        let nodes = json!([
            node("outrider-c0-0123456789ab", "copy-before-write", ""),
            node("d0", "qcow2", "1.1")
        ]);
        let below = [("outrider-c0-0123456789ab".to_owned(), "d0".to_owned())];
        let disk = disks(&devices, &nodes, &below).remove(0);
        assert_eq!((disk.slot.as_str(), disk.base.as_str(), disk.size), ("disk0", "d0", 1_000_448));
        assert!(disk.persistent && disk.uncapturable.is_none());
        assert_eq!(disk.file_name(), PathBuf::from("web.qcow2"));
        assert!(disk.bitmaps.iter().any(|b| b.name == "c" && b.inconsistent && !b.recording));
        let vm = VmGuid::random();
        assert_eq!(disk.id(vm), disk.clone().id(vm));
        assert_ne!(disk.id(vm), disk.id(VmGuid::random()));
    }

    #[test]
    fn a_disk_that_cannot_be_captured_has_a_reason() {
        let devices = json!([
            device("/machine/system.flash0", "f"),
            device("/machine/peripheral-anon/device[3]", "#block123"),
            device("sd0", "t"),
            { "device": "cd", "qdev": "cd0", "removable": true },
            device("/machine/peripheral-anon/device[4]", "data"),
        ]);
        let nodes = json!([
            node("f", "raw", ""),
            node("#block123", "raw", ""),
            node("t", "throttle", ""),
            node("data", "qcow2", "0.10")
        ]);
        let found = disks(&devices, &nodes, &[]);
        assert_eq!(found.len(), 4, "the empty drive is left out");
        let why = |i: usize| found[i].uncapturable.unwrap_or_default();
        assert!(why(0).contains("firmware") && why(1).contains("id=") && why(2).contains("filter"));
        assert_eq!(found[2].device, "/machine/peripheral/sd0");
        assert_eq!(
            (found[3].slot.as_str(), found[3].uncapturable, found[3].persistent),
            ("data", None, false)
        );
    }

    #[test]
    fn an_image_that_vms_share_is_of_none_of_them() {
        let mut seed = device("/machine/peripheral/seed/virtio-backend", "seed");
        seed["inserted"]["ro"] = json!(true);
        let own = device("/machine/peripheral/disk0/virtio-backend", "disk0");
        let devices = json!([device("/machine/system.flash0", "code"), seed, own]);
        let nodes =
            json!([node("code", "raw", ""), node("seed", "raw", ""), node("disk0", "raw", "")]);
        let found = disks(&devices, &nodes, &[]);
        let own: Vec<bool> = found.iter().map(BlockDisk::is_own).collect();
        assert_eq!(own, [false, false, true]);
        let of_guest: Vec<bool> = found.iter().map(BlockDisk::is_guest_disk).collect();
        assert_eq!(of_guest, [false, true, true]);
    }
}
