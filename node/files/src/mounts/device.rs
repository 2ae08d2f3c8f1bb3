//! Finds the volume that a Linux guest means by a device in its `fstab`.

use outrider_disk::guest::FileSystemKind;

use super::table::{MountEntry, unescape};
use crate::volumes::Volume;

/// How a mount names its device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Device {
    Uuid(String),
    Label(String),
    PartUuid(String),
    PartLabel(String),
    /// By the ids of a logical volume and its group.
    LvmId(String),
    /// By a name of the device mapper: `GROUP-VOLUME`, with the dashes within each doubled.
    Mapped(String),
    /// By a name that the disks do not record. `disk` is the position in the kernel's order of
    /// detection, if the name has one; `partition` is `None` for a whole disk.
    Hardware {
        disk: Option<usize>,
        partition: Option<u32>,
    },
    /// A block device of another kind, such as a RAID.
    Other,
    /// Not a block device: memory, a network share, an image file.
    NotOnDisk,
}

impl Device {
    pub(super) fn of(entry: &MountEntry) -> Self {
        match Self::parse(&entry.device) {
            // A name such as `pool/data` stands for data that is on the disks.
            Self::NotOnDisk
                if matches!(&*entry.kind, "zfs" | "overlay" | "fuse.mergerfs" | "ecryptfs") =>
            {
                Self::Other
            }
            device => device,
        }
    }

    fn parse(text: &str) -> Self {
        let tagged = |tag: &str, value: String| match tag {
            "uuid" => Some(Self::Uuid(value)),
            "label" => Some(Self::Label(value)),
            "partuuid" => Some(Self::PartUuid(value)),
            "partlabel" => Some(Self::PartLabel(value)),
            "id" => Some(Self::by_id(&value)),
            _ => None,
        };
        let Some(name) = text.strip_prefix("/dev/") else {
            let pair = text.split_once('=').and_then(|(tag, value)| {
                tagged(&tag.to_lowercase(), value.trim_matches(['"', '\'']).to_owned())
            });
            return pair.unwrap_or(Self::NotOnDisk);
        };
        match name.split_once('/') {
            Some(("disk", link)) => {
                let pair = link.strip_prefix("by-").and_then(|link| link.split_once('/'));
                let pair = pair.and_then(|(tag, value)| {
                    let value = unescape(value.as_bytes(), br"\x", 2, 16);
                    tagged(tag, String::from_utf8_lossy(&value).into_owned())
                });
                pair.unwrap_or_else(|| Self::by_port(link))
            }
            Some(("mapper", name)) => Self::Mapped(name.to_owned()),
            Some((group, volume)) => Self::Mapped(mapped(group, volume)),
            None => Self::by_kernel_name(name).unwrap_or(Self::Other),
        }
    }

    fn by_id(id: &str) -> Self {
        match (id.strip_prefix("dm-uuid-LVM-"), id.strip_prefix("dm-name-")) {
            (Some(id), _) => Self::LvmId(id.to_owned()),
            (_, Some(name)) => Self::Mapped(name.to_owned()),
            _ if id.starts_with("dm-") || id.starts_with("md-") => Self::Other,
            _ => Self::by_port(id),
        }
    }

    /// A link that is made of a serial number or a port, with `-partN` for a partition.
    fn by_port(link: &str) -> Self {
        let partition = link.rsplit_once("-part").and_then(|(_, number)| number.parse().ok());
        Self::Hardware { disk: None, partition }
    }

    /// `sdb1`, `vdb`, `xvdb1`, `hdb1` or `nvme1n1p1`.
    fn by_kernel_name(name: &str) -> Option<Self> {
        let (disk, partition) = if let Some(rest) = name.strip_prefix("nvme") {
            let (controller, rest) = rest.split_once('n')?;
            let (namespace, partition) = rest.split_once('p').unwrap_or((rest, ""));
            let namespace = namespace.parse::<usize>().ok()?.checked_sub(1)?;
            (namespace.checked_add(controller.parse().ok()?)?, partition)
        } else {
            let rest = ["sd", "vd", "xvd", "hd"].iter().find_map(|bus| name.strip_prefix(bus))?;
            let letter = rest.bytes().next().filter(u8::is_ascii_lowercase)?;
            (usize::from(letter - b'a'), &rest[1..])
        };
        let partition = if partition.is_empty() { None } else { Some(partition.parse().ok()?) };
        Some(Self::Hardware { disk: Some(disk), partition })
    }

    /// Whether the volume records this name.
    pub(super) fn names(&self, volume: &Volume) -> bool {
        let facts = || volume.file_system().ok().map(outrider_disk::guest::FileSystem::facts);
        match self {
            Self::Uuid(id) => facts().is_some_and(|facts| facts.id.eq_ignore_ascii_case(id)),
            Self::Label(label) => facts().is_some_and(|f| f.label.as_bytes() == label.as_bytes()),
            Self::PartUuid(id) => volume.partition_id().eq_ignore_ascii_case(id),
            Self::PartLabel(label) => volume.label == *label,
            Self::LvmId(id) => volume.lvm_id.as_ref() == Some(id),
            Self::Mapped(name) => {
                volume.name.split_once('/').is_some_and(|(group, lv)| mapped(group, lv) == *name)
            }
            Self::Hardware { .. } | Self::Other | Self::NotOnDisk => false,
        }
    }
}

fn mapped(group: &str, volume: &str) -> String {
    format!("{}-{}", group.replace('-', "--"), volume.replace('-', "--"))
}

/// For each entry, the index of its volume, or why there is not exactly one. `root` holds the table.
pub(super) fn identify(
    volumes: &[Volume],
    root: usize,
    entries: &[MountEntry],
) -> Vec<Result<usize, String>> {
    let devices: Vec<Device> = entries.iter().map(Device::of).collect();
    let all = || 0..volumes.len();
    let mut found: Vec<Vec<usize>> = devices
        .iter()
        .map(|device| all().filter(|at| device.names(&volumes[*at])).collect())
        .collect();
    // Subvolumes share the device of the root, whatever its name.
    if let Some(own) = entries.iter().position(|it| it.depth() == 0 && it.kind == "btrfs") {
        (0..entries.len())
            .filter(|at| devices[*at] == devices[own])
            .for_each(|at| found[at] = vec![root]);
    }
    for (entry, found) in entries.iter().zip(&mut found) {
        if let Some(at) = all().find(|at| was_backed_up_at(&volumes[*at], entry)) {
            *found = vec![at];
        }
    }
    let taken: Vec<usize> = found.iter().flatten().copied().chain([root]).collect();
    let root_position = entries.iter().zip(&devices).find_map(|(entry, device)| match device {
        Device::Hardware { disk, .. } if entry.depth() == 0 => *disk,
        _ => None,
    });
    let disks = volumes.iter().map(|volume| volume.disk).max().unwrap_or(0);
    // The kernel's order of disks changes between starts, so a position alone proves nothing.
    let mut unproven = vec![false; entries.len()];
    for (at, (entry, device)) in entries.iter().zip(&devices).enumerate() {
        let Device::Hardware { disk, partition } = device else { continue };
        if !found[at].is_empty() {
            continue;
        }
        let beside_root = disk.zip(root_position).map(|(own, root)| own == root);
        let fits = |at: &usize| {
            let volume = &volumes[*at];
            !taken.contains(at)
                && volume.lvm_id.is_none()
                && volume.partition_number() == *partition
                && beside_root.is_none_or(|same| same == (volume.disk == volumes[root].disk))
                && may_have_type(volume, &entry.kind)
        };
        let fitting: Vec<usize> = all().filter(fits).collect();
        let was_here = |at: &usize| was_mounted(&volumes[*at], entry);
        let proven: Vec<usize> = fitting.iter().copied().filter(was_here).collect();
        if proven.is_empty() {
            // A name that points beyond the disks of the backup means one that is not in it.
            unproven[at] = true;
            found[at] = if disk.is_some_and(|disk| disk < disks) { fitting } else { Vec::new() };
        } else {
            found[at] = proven;
        }
    }
    let is_contested = |at: usize| {
        unproven[at]
            && (0..entries.len())
                .any(|other| devices[other] != devices[at] && found[other] == found[at])
    };
    let one = |at: usize| match (&found[at][..], &devices[at]) {
        ([], Device::Hardware { .. }) => {
            Err("no volume of the recovery point is known to be that device".to_owned())
        }
        ([], _) => Err("no readable volume of the recovery point is that device".to_owned()),
        ([one], _) if is_contested(at) => {
            Err(format!("{} fits another device as well", volumes[*one]))
        }
        ([one], _) => Ok(*one),
        (several, _) => {
            let names: Vec<String> = several.iter().map(|at| volumes[*at].to_string()).collect();
            Err(format!("it may be {}", names.join(" or ")))
        }
    };
    (0..entries.len()).map(one).collect()
}

/// Whether the volume records that it was last mounted on the entry's directory.
pub(super) fn was_mounted(volume: &Volume, entry: &MountEntry) -> bool {
    let last = volume.file_system().ok().and_then(|fs| fs.last_mounted());
    last == Some(entry.point.strip_suffix(b"/").unwrap_or(&entry.point))
        || was_backed_up_at(volume, entry)
}

/// A machine's agent names each volume by its mount point.
fn was_backed_up_at(volume: &Volume, entry: &MountEntry) -> bool {
    volume.slot.as_ref().is_some_and(|slot| slot.as_bytes() == entry.point)
}

/// Whether `mount -t kind` may accept the volume.
fn may_have_type(volume: &Volume, kind: &str) -> bool {
    let Ok(fs) = volume.file_system() else { return volume.holds_data() };
    let names: &[&str] = match fs.facts().kind {
        FileSystemKind::Ext2 | FileSystemKind::Ext3 | FileSystemKind::Ext4 => {
            &["ext2", "ext3", "ext4"]
        }
        FileSystemKind::Xfs => &["xfs"],
        FileSystemKind::Btrfs => &["btrfs"],
        FileSystemKind::Ntfs => &["ntfs", "ntfs3", "ntfs-3g"],
        _ => &["vfat", "msdos", "exfat"],
    };
    kind.split(',').any(|kind| kind == "auto" || names.contains(&kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_a_device_is_understood() {
        let hardware = |disk, partition| Device::Hardware { disk, partition };
        for (text, device) in [
            ("UUID=\"ab-12\"", Device::Uuid("ab-12".into())),
            ("/dev/disk/by-uuid/ab-12", Device::Uuid("ab-12".into())),
            ("LABEL='a b'", Device::Label("a b".into())),
            (r"/dev/disk/by-label/a\x20b", Device::Label("a b".into())),
            ("PARTUUID=1-01", Device::PartUuid("1-01".into())),
            ("/dev/disk/by-partuuid/1-01", Device::PartUuid("1-01".into())),
            ("/dev/disk/by-partlabel/db", Device::PartLabel("db".into())),
            ("/dev/disk/by-id/dm-uuid-LVM-aB", Device::LvmId("aB".into())),
            ("ID=dm-name-v--g-lv", Device::Mapped("v--g-lv".into())),
            ("/dev/mapper/v--g-lv", Device::Mapped("v--g-lv".into())),
            ("/dev/v-g/lv", Device::Mapped("v--g-lv".into())),
            ("/dev/sdb12", hardware(Some(1), Some(12))),
            ("/dev/xvdc", hardware(Some(2), None)),
            ("/dev/nvme0n2p3", hardware(Some(1), Some(3))),
            ("/dev/disk/by-id/wwn-0x6002-part2", hardware(None, Some(2))),
            ("/dev/disk/by-path/acpi-VMBUS:01-lun-1", hardware(None, None)),
            ("/dev/md0", Device::Other),
            ("nas:/export", Device::NotOnDisk),
            ("tmpfs", Device::NotOnDisk),
        ] {
            assert_eq!(Device::parse(text), device, "{text}");
        }
    }
}
