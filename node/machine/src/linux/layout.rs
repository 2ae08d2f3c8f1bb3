//! Finds where the volumes lie on their disks. Blocks, and changes nothing.

use std::path::Path;
use std::{fs, io};

use outrider_disk::RangeSet;
use outrider_hypervisor::layout::{DiskLayout, Extent, MachineLayout};
use rustix::fs::{Dev, major, minor};

use super::command::run;
use super::device::Device;
use super::disks::{Node, SECTOR_BYTES, parse_number, partition_of, sysfs};
use super::inventory::{DeviceInventory, memory_bytes};
use super::lvm::PhysicalVolume;
use super::volume::Volume;
use crate::layout::LiveDisk;

/// The first of these that is mounted lies on the boot disk.
const BOOT_MOUNTS: [&str; 5] = ["/boot/efi", "/efi", "/boot", "/", "/usr"];
const SWAP_HEADER_BYTES: u64 = 4096;
const MAX_LVM_TAIL_BYTES: u64 = 64 << 20;

/// A range of a device, in bytes.
#[derive(Clone, Copy)]
struct Span {
    device: Dev,
    offset: u64,
    len: u64,
}

impl Span {
    fn of(node: &Node, start: u64, end: u64) -> Option<Self> {
        Some(Self {
            device: node.number()?,
            offset: start,
            len: end.min(node.size).checked_sub(start)?,
        })
    }

    /// Its places on whole disks, in order. `None` if it is encrypted, thin, striped or mirrored.
    fn resolve(self) -> Option<Vec<Self>> {
        let (major, minor) = (major(self.device).to_string(), minor(self.device).to_string());
        let folder = sysfs(self.device);
        let bytes = |sectors: &str| Some(sectors.trim().parse::<u64>().ok()? * SECTOR_BYTES);
        if let Some((device, start)) = partition_of(self.device) {
            return Self { device, offset: self.offset + start, ..self }.resolve();
        }
        if !folder.join("dm").exists() {
            return fs::read_dir(folder.join("slaves")).ok()?.next().is_none().then(|| vec![self]);
        }
        let table = run("dmsetup", &["table", "--major", &major, "--minor", &minor]).ok()?;
        let mut places = Vec::new();
        for line in String::from_utf8_lossy(&table).lines() {
            let (start, len, device, offset) = match Vec::from_iter(line.split_whitespace())[..] {
                [start, len, "linear", device, offset] => {
                    (bytes(start)?, len, device, bytes(offset)?)
                }
                [start, len, "snapshot-origin", device] => (bytes(start)?, len, device, 0),
                _ => return None,
            };
            let (from, to) =
                (start.max(self.offset), (start + bytes(len)?).min(self.offset + self.len));
            if from < to {
                places.extend(
                    Self {
                        device: parse_number(device)?,
                        offset: offset + from - start,
                        len: to - from,
                    }
                    .resolve()?,
                );
            }
        }
        Some(places)
    }
}

/// The volumes that have a place on whole disks.
struct Placement<'v>(Vec<(&'v Volume, Vec<Span>)>);

impl<'v> Placement<'v> {
    /// An image comes back as a file of another volume, and not as a disk.
    fn of(volumes: &'v [Volume]) -> Self {
        let place = |it: &'v Volume| {
            Some((it, Span { device: it.number, offset: 0, len: it.size }.resolve()?))
        };
        Self(volumes.iter().filter(|it| it.loop_depth == 0).filter_map(place).collect())
    }

    /// `None` if a volume that the machine boots from has no place.
    fn boot_disk(&self, inventory: &DeviceInventory, is_uefi: bool) -> Option<Dev> {
        let disk_of = |device: Dev| {
            Some(self.0.iter().find(|(volume, _)| volume.number == device)?.1.first()?.device)
        };
        let mounted = BOOT_MOUNTS.iter().filter_map(|path| {
            inventory.mounts.iter().rfind(|it| it.target == Path::new(path))?.device
        });
        let disks: Vec<Dev> = mounted.map(disk_of).collect::<Option<_>>()?;
        let has_fat = self
            .0
            .iter()
            .any(|(volume, _)| volume.mount.as_ref().is_some_and(|it| !it.is_freezable()));
        disks.first().copied().filter(|_| has_fat || !is_uefi)
    }

    fn uses(&self, node: &Node) -> bool {
        self.0.iter().any(|(volume, _)| node.carries(volume.number))
    }

    fn extents_on(&self, disk: &Node) -> Vec<Extent> {
        let mut extents = Vec::new();
        for (volume, spans) in &self.0 {
            let mut source_offset = 0;
            for &Span { device, offset, len } in spans {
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
    let (placement, is_uefi) = (Placement::of(volumes), Path::new("/sys/firmware/efi").exists());
    let Some(boot_disk) = placement.boot_disk(inventory, is_uefi) else { return Ok(None) };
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

    let memory_bytes = memory_bytes("MemTotal").ok_or(io::ErrorKind::NotFound)?;
    let mut machine = MachineLayout { is_uefi, memory_bytes, ..MachineLayout::default() };
    let mut live = Vec::new();
    for disk in needed {
        let mut metadata = RangeSet::new();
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
            device: Box::new(device),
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
        _ => Vec::new(),
    };
    ranges.into_iter().filter_map(|(start, end)| Span::of(node, start, end)).collect()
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
