//! Finds where the volumes lie on their disks. Blocks, and changes nothing.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use outrider_disk::RangeSet;
use outrider_hypervisor::layout::{DiskLayout, Extent, MachineLayout};
use rustix::fs::Dev;

use super::device::Device;
use super::disks::{Node, attribute};
use super::inventory::{DeviceInventory, memory_bytes};
use super::lvm::{LogicalVolume, PhysicalVolume};
use super::raid::{MdArray, PatchedDevice};
use super::span::Span;
use super::volume::Volume;
use crate::layout::LiveDisk;

/// The first of these that is mounted lies on the boot disk.
const BOOT_MOUNTS: [&str; 5] = ["/boot/efi", "/efi", "/boot", "/", "/usr"];
const SWAP_HEADER_BYTES: u64 = 4096;
const MAX_LUKS_HEADER_BYTES: u64 = 136 << 20;
const MAX_LVM_TAIL_BYTES: u64 = 64 << 20;

/// The volumes that have a place on whole disks or on arrays, and those arrays.
struct Placement<'v> {
    volumes: Vec<(&'v Volume, Vec<Span>)>,
    arrays: Vec<MdArray<'v>>,
}

impl<'v> Placement<'v> {
    /// An image comes back as a file of another volume, and not as a disk.
    fn of(inventory: &'v DeviceInventory, volumes: &'v [Volume]) -> Self {
        let nodes = BTreeMap::from_iter(inventory.nodes().map(|it| (&it.name, it)));
        let arrays =
            Vec::from_iter(nodes.into_values().filter_map(|it| MdArray::of(it, inventory)));
        let is_restored = |span: &Span| {
            let mut devices = inventory.tree.iter().chain(arrays.iter().map(|it| it.node));
            devices.any(|it| it.number() == Some(span.device))
        };
        let place = |it: &'v Volume| {
            let spans = Span::whole(it.number, it.size).resolve()?;
            let fits = spans.iter().any(|it| it.container.is_some()) == it.ciphertext.is_some();
            (fits && spans.iter().all(is_restored)).then_some((it, spans))
        };
        let volumes = volumes.iter().filter(|it| it.loop_depth == 0).filter_map(place).collect();
        Self { volumes, arrays }
    }

    /// `None` if a volume that the machine boots from has no place.
    fn boot_disk(&self, inventory: &DeviceInventory) -> Option<Dev> {
        let disk_of = |device: Dev| {
            let (_, spans) = self.volumes.iter().find(|(volume, _)| volume.number == device)?;
            let device = spans.first()?.device;
            let array = self.arrays.iter().find(|it| it.node.number() == Some(device));
            Some(array.and_then(|it| it.patches.first()).map_or(device, |it| it.disk))
        };
        let mounted = BOOT_MOUNTS.iter().filter_map(|path| {
            inventory.mounts.iter().rfind(|it| it.target == Path::new(path))?.device
        });
        let disks: Vec<Dev> = mounted.map(disk_of).collect::<Option<_>>()?;
        let has_fat = self
            .volumes
            .iter()
            .any(|(volume, _)| volume.mount.as_ref().is_some_and(|it| !it.is_freezable()));
        disks.first().copied().filter(|_| has_fat || !is_uefi())
    }

    fn uses(&self, node: &Node) -> bool {
        self.volumes.iter().any(|(volume, _)| node.carries(volume.number))
    }

    fn extents_on(&self, disk: &Node) -> Vec<Extent> {
        let mut extents = Vec::new();
        for (volume, spans) in &self.volumes {
            let mut source_offset = 0;
            for &Span { device, offset, len, .. } in spans {
                if disk.number() == Some(device) {
                    extents.push(Extent {
                        volume: Some(volume.name.display().to_string()),
                        source_offset,
                        disk_offset: offset,
                        len,
                    });
                }
                source_offset += len;
            }
        }
        extents
    }
}

/// The machine and its disks, if it can boot from these volumes.
pub(crate) fn survey(
    inventory: &DeviceInventory,
    volumes: &[Volume],
) -> io::Result<Option<(MachineLayout, Vec<LiveDisk>)>> {
    if !has_root(inventory, volumes) {
        return Ok(None);
    }
    let (tree, nodes) = (&inventory.tree, Vec::from_iter(inventory.nodes()));
    let (placement, is_uefi) = (Placement::of(inventory, volumes), is_uefi());
    let Some(boot_disk) = placement.boot_disk(inventory) else {
        // A machine that had a layout until a disk failed must not lose it silently.
        let missing = |node: &Node| attribute(node.number()?, "md/degraded");
        return match nodes.iter().find(|it| missing(it).is_some_and(|count| count != "0")) {
            Some(it) => Err(io::Error::other(format!("{} is degraded; repair it", it.name))),
            None => Ok(None),
        };
    };
    let physical_at = |node: &Node| inventory.physical.iter().find(|it| it.device == node.number());
    // LVM activates a group only with all its disks.
    let groups: Vec<_> = nodes
        .iter()
        .filter(|it| placement.uses(it))
        .filter_map(|it| Some(&physical_at(it)?.vg_name))
        .collect();
    let is_member = |node: &Node| physical_at(node).is_some_and(|it| groups.contains(&&it.vg_name));
    let mut needed: Vec<&Node> = tree
        .iter()
        .filter(|it| placement.uses(it) || it.descendants().into_iter().any(is_member))
        .collect();
    needed.sort_by_key(|disk| disk.number() != Some(boot_disk));
    let arrays = Vec::from_iter(placement.arrays.iter().filter(|array| {
        array.geometry.members.iter().all(|member| needed.iter().any(|it| it.name == member.disk))
    }));
    needed.extend(arrays.iter().map(|it| it.node));

    let memory_bytes = memory_bytes("MemTotal").ok_or(io::ErrorKind::NotFound)?;
    let mut machine = MachineLayout { is_uefi, memory_bytes, ..MachineLayout::default() };
    for entry in &inventory.expected {
        let device = entry.device.or_else(|| inventory.device_with(&entry.target));
        let is_required = !entry.options.split(',').any(|it| it == "nofail");
        if is_required && volumes.iter().all(|it| device != Some(it.number)) {
            machine.missing_mounts.push(entry.target.display().to_string());
        }
    }
    let logical = inventory.logical.iter().filter(|lv| groups.contains(&&lv.vg_name));
    let invalid = logical.filter(|lv| lv.is_invalid_when_restored());
    machine.invalid_volumes = invalid.map(LogicalVolume::path).collect();
    machine.invalid_volumes.dedup();
    let mut live = Vec::new();
    for disk in needed {
        if disk.is_hung() {
            return Err(io::Error::other(format!("{} answers no reads", disk.name)));
        }
        let mut metadata = RangeSet::new();
        let patches = arrays.iter().flat_map(|it| &it.patches);
        let patches = Vec::from_iter(patches.filter(|it| disk.number() == Some(it.disk)).cloned());
        patches.iter().for_each(|it| metadata.insert(it.offset, it.bytes.len() as u64));
        for node in disk.descendants() {
            let spans = metadata_of(node, physical_at(node));
            if spans.is_empty()
                && node.children.is_empty()
                && !placement.uses(node)
                && !machine.empty.contains(&node.name)
            {
                machine.empty.push(node.name.clone());
            }
            metadata = metadata.union(&ranges_on(disk, spans));
        }
        let partitions: Vec<&Node> = disk.children.iter().filter(|it| it.kind == "part").collect();
        let owners = if partitions.is_empty() { vec![disk] } else { partitions };
        let device = Device::open(disk.name.as_ref())?;
        live.push(LiveDisk {
            layout: DiskLayout {
                name: disk.name.clone(),
                size_bytes: disk.size,
                sector_bytes: device.sector,
                extents: placement.extents_on(disk),
            },
            assigned: ranges_on(disk, owners.iter().filter_map(|it| Span::of(it, 0, it.size))),
            device: Box::new(PatchedDevice(device, patches)),
            raid: arrays.iter().find(|it| it.node.name == disk.name).map(|it| it.geometry.clone()),
            metadata,
        });
    }
    Ok(Some((machine, live)))
}

fn metadata_of(node: &Node, physical: Option<&PhysicalVolume>) -> Vec<Span> {
    let ranges = match physical.and_then(PhysicalVolume::data_area) {
        Some((start, end)) => vec![(0, start), (end, end + MAX_LVM_TAIL_BYTES)],
        None if node.children.is_empty() && node.holds("swap") => vec![(0, SWAP_HEADER_BYTES)],
        None if node.may_hold_loader() => vec![(0, node.size)],
        None => Vec::from_iter(luks_header_bytes(node).map(|len| (0, len))),
    };
    ranges.into_iter().filter_map(|(start, end)| Span::of(node, start, end)).collect()
}

fn luks_header_bytes(node: &Node) -> Option<u64> {
    let open = node.children.iter().find(|it| it.kind == "crypt")?;
    Some(Span::of(open, 0, open.size)?.mapped()?.first()?.offset.min(MAX_LUKS_HEADER_BYTES))
}

fn is_uefi() -> bool {
    Path::new("/sys/firmware/efi").exists()
}

/// Whether [`survey`] finds a layout.
pub(super) fn can_boot(inventory: &DeviceInventory, volumes: &[Volume]) -> bool {
    has_root(inventory, volumes) && Placement::of(inventory, volumes).boot_disk(inventory).is_some()
}

fn ranges_on(disk: &Node, spans: impl IntoIterator<Item = Span>) -> RangeSet {
    let mut ranges = RangeSet::new();
    let places = spans.into_iter().filter_map(Span::resolve).flatten();
    places
        .filter(|it| disk.number() == Some(it.device))
        .for_each(|it| ranges.insert(it.offset, it.len));
    ranges
}

pub(super) fn has_root(inventory: &DeviceInventory, volumes: &[Volume]) -> bool {
    volumes.iter().any(|it| inventory.device_with("/".as_ref()) == Some(it.number))
}
