//! The devices of this machine, what is built on them, and where they are mounted. Blocks.

use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::Dev;
use serde::Deserialize;

use super::command::report;
use super::disks::{self, Node};
use super::error::MachineError;
use super::lvm::{self, LogicalVolume, PhysicalVolume};

pub(super) const FSTAB: &str = "/etc/fstab";
/// File systems that are complete on their device while they are frozen.
const FREEZABLE: [&str; 5] = ["ext2", "ext3", "ext4", "xfs", "btrfs"];
/// Swap, and the file systems of installation media and packages.
pub(super) const WITHOUT_DATA: [&str; 5] = ["swap", "squashfs", "iso9660", "udf", "erofs"];
/// systemd may mount these only when they are used.
const AUTOMOUNTS: [&str; 3] = ["/boot/.", "/efi/.", "/boot/efi/."];
/// Mounts over the folder of a backing file can make loop devices seem to form a cycle.
const MAX_LOOP_DEPTH: usize = 8;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct DeviceInventory {
    pub(super) tree: Vec<Node>,
    pub(super) mounts: Vec<Mount>,
    /// The local file systems that `/etc/fstab` mounts at boot.
    pub(super) expected: Vec<Mount>,
    pub(super) is_fstab_unreadable: bool,
    pub(super) swap_files: Vec<PathBuf>,
    pub(super) logical: Vec<LogicalVolume>,
    pub(super) physical: Vec<PhysicalVolume>,
}

/// A row of `findmnt` or of `/etc/fstab`.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Mount {
    pub(super) target: PathBuf,
    pub(super) source: Option<PathBuf>,
    pub(super) fstype: String,
    pub(super) options: String,
    pub(super) device: Option<Dev>,
    #[serde(rename = "maj:min")]
    pub(super) number: String,
    /// The folder of the file system that is mounted.
    fsroot: Option<String>,
}

impl Mount {
    /// Whether it binds a folder, so that its paths are not those of the volume.
    fn shows_a_part(&self) -> bool {
        self.fsroot.as_ref().is_some_and(|it| it != "/")
            && self.fstype != "btrfs"
            && self.target != Path::new("/")
    }

    /// The first option that selects a subvolume of Btrfs.
    fn subvolume(&self) -> Option<&str> {
        self.options.split(',').find(|it| it.starts_with("subvol"))
    }

    pub(crate) fn is_freezable(&self) -> bool {
        FREEZABLE.contains(&self.fstype.as_str())
    }
}

impl DeviceInventory {
    pub(crate) fn scan() -> Result<Self, MachineError> {
        #[derive(Deserialize)]
        struct Output {
            filesystems: Vec<Mount>,
        }
        AUTOMOUNTS.iter().for_each(|path| drop(std::fs::metadata(path)));
        let Output { filesystems: mut mounts } = report(
            "findmnt",
            &[
                "--json",
                "--list",
                "--nofsroot",
                "--output=TARGET,SOURCE,FSTYPE,OPTIONS,MAJ:MIN,FSROOT",
            ],
        )?;
        let fstab = read_if_present(FSTAB.as_ref());
        let is_fstab_unreadable = fstab.is_err();
        let fstab = fstab.ok().flatten().unwrap_or_default();
        let mut expected = parse_fstab(&String::from_utf8_lossy(&fstab));
        let swaps = std::fs::read("/proc/swaps").unwrap_or_default();
        let swap_files = parse_swap_files(&String::from_utf8_lossy(&swaps));
        let mut found = Self { tree: disks::tree()?, swap_files, ..Self::default() };
        for mount in mounts.iter_mut().chain(&mut expected) {
            mount.device = mount.source.as_ref().and_then(|it| found.device_at(it));
            // The kernel keeps the name that a device had when it was mounted.
            let number = disks::parse_number(&mount.number).filter(|it| mount.device != Some(*it));
            if let Some(node) = number.and_then(|it| found.node(it)) {
                (mount.device, mount.source) = (number, Some(PathBuf::from(&node.name)));
            }
        }
        if found.nodes().any(|it| it.kind == "lvm" || it.holds("LVM2_member")) {
            match lvm::list().and_then(|logical| Ok((logical, lvm::physical_volumes()?))) {
                Ok(both) => (found.logical, found.physical) = both,
                Err(error) if lvm::is_in_use() => return Err(error),
                // Its physical volumes then count as data that is in no backup.
                Err(error) => tracing::debug!(%error, "LVM is not usable"),
            }
        }
        Ok(Self { mounts, expected, is_fstab_unreadable, ..found })
    }

    /// Without udev there are no links by UUID.
    pub(super) fn device_at(&self, path: &Path) -> Option<Dev> {
        device_number(path).or_else(|| {
            let uuid = path.strip_prefix("/dev/disk/by-uuid").ok()?.to_str()?;
            self.nodes().find(|it| it.uuid.as_deref() == Some(uuid))?.number()
        })
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.tree.iter().flat_map(Node::descendants)
    }

    pub(super) fn node(&self, device: Dev) -> Option<&Node> {
        self.nodes().find(|it| it.number() == Some(device))
    }

    /// The mount that names a file system. Later ones are bind mounts or subvolumes.
    pub(super) fn first_mount(&self, device: Dev) -> Option<&Mount> {
        let all = self.mounts.iter().filter(|it| it.device == Some(device));
        all.min_by_key(|it| (it.target != Path::new("/"), it.shows_a_part()))
    }

    /// One that another mount hides, or that shows a part, has only its device for a name.
    pub(super) fn name_of<'m>(&self, mount: &'m Mount) -> &'m Path {
        let is_hidden = self.device_with(&mount.target) != mount.device;
        mount
            .source
            .as_deref()
            .filter(|_| is_hidden || mount.shows_a_part())
            .unwrap_or(&mount.target)
    }

    /// Whether `excluded` has the mount point of this device, and one of each of its subvolumes.
    pub(super) fn are_mounts_excluded(&self, device: Dev, excluded: &[PathBuf]) -> bool {
        let is_own = |it: &&Mount| it.device == Some(device);
        let all = Vec::from_iter(self.mounts.iter().chain(&self.expected).filter(is_own));
        let is_named = |it: &Mount| excluded.contains(&it.target);
        let is_covered = |it: &&Mount| {
            it.subvolume().is_none()
                || all.iter().any(|other| other.subvolume() == it.subvolume() && is_named(other))
        };
        self.first_mount(device).or(all.first().copied()).is_some_and(is_named)
            && all.iter().all(is_covered)
    }

    /// The device of the file system that has this path.
    pub(super) fn device_with(&self, path: &Path) -> Option<Dev> {
        let above = self.mounts.iter().filter(|it| path.starts_with(&it.target));
        above.max_by_key(|it| it.target.as_os_str().len())?.device
    }

    /// How many image files a write to this device passes through.
    pub(super) fn loop_depth(&self, device: Dev) -> usize {
        let files_below = |device: Dev| {
            let roots = self.tree.iter().filter(move |it| it.carries(device));
            roots.filter_map(|it| it.backing_file.as_deref())
        };
        let layers = std::iter::successors(Some(Vec::from_iter(files_below(device))), |files| {
            Some(files.iter().filter_map(|it| self.device_with(it)).flat_map(files_below).collect())
        });
        layers.take(MAX_LOOP_DEPTH).take_while(|files| !files.is_empty()).count()
    }

    pub(super) fn has_swap_file(&self, device: Dev) -> bool {
        self.swap_files.iter().any(|file| self.device_with(file) == Some(device))
    }

    /// Whether the file of a loop device lies on this device.
    pub(super) fn backs_loop(&self, device: Dev) -> bool {
        let mut files = self.tree.iter().filter_map(|it| it.backing_file.as_deref());
        files.any(|it| self.device_with(it) == Some(device))
    }
}

pub(super) fn read_if_present(file: &Path) -> io::Result<Option<Vec<u8>>> {
    match std::fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn parse_swap_files(swaps: &str) -> Vec<PathBuf> {
    let files = swaps.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        let path = fields.next()?.replace(r"\040", " ");
        (fields.next()? == "file").then(|| path.into())
    });
    files.collect()
}

fn parse_fstab(text: &str) -> Vec<Mount> {
    let entry = |line: &str| {
        let mut fields = line.split_whitespace().map(|it| it.replace(r"\040", " "));
        let (source, target, fstype) = (fields.next()?, fields.next()?, fields.next()?);
        let source = match source.split_once('=') {
            Some((tag @ ("UUID" | "LABEL" | "PARTUUID" | "PARTLABEL" | "ID"), value)) => {
                format!("/dev/disk/by-{}/{}", tag.to_lowercase(), value.trim_matches('"'))
            }
            _ => source,
        };
        let options = fields.next().unwrap_or_default();
        let is_expected = source.starts_with("/dev/")
            && !options.split(',').any(|it| ["noauto", "bind", "rbind"].contains(&it))
            && !fstype.split(',').any(|it| WITHOUT_DATA.contains(&it));
        let (source, target) = (Some(source.into()), target.into());
        is_expected.then_some(Mount { target, source, fstype, options, ..Mount::default() })
    };
    text.lines().filter_map(entry).collect()
}

/// Whether a file system is mounted at this path.
pub(crate) fn is_mounted(path: &Path) -> bool {
    let Ok((own, parent)) = path.metadata().and_then(|own| Ok((own, path.join("..").metadata()?)))
    else {
        return false;
    };
    own.dev() != parent.dev() || own.ino() == parent.ino()
}

pub(crate) fn device_number(path: &Path) -> Option<Dev> {
    let found = path.is_absolute().then(|| path.metadata())?.ok()?;
    found.file_type().is_block_device().then(|| found.rdev())
}

/// A row of `/proc/meminfo`.
pub(super) fn memory_bytes(row: &str) -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let kib = text.split_whitespace().skip_while(|it| it.strip_suffix(':') != Some(row)).nth(1)?;
    Some(kib.parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_file_system_is_excluded_only_with_all_its_subvolumes() {
        let mount = |target, options| json!({"target": target, "device": 1, "options": options});
        let inventory = json!({
            "mounts": [
                mount("/a", "subvolid=1"), mount("/b", "subvolid=2"), mount("/bind", "subvolid=2"),
            ],
            "expected": [mount("/a", "subvol=a"), mount("/c", "subvol=c")],
        });
        let inventory: DeviceInventory = serde_json::from_value(inventory).expect("valid");
        let names = ["/a", "/b", "/c"].map(PathBuf::from);
        let is_excluded = |count: usize| inventory.are_mounts_excluded(1, &names[..count]);
        assert_eq!([1, 2, 3].map(is_excluded), [false, false, true]);
    }

    #[test]
    fn only_local_file_systems_that_are_mounted_at_boot_are_expected() {
        let fstab = r#"#/dev/sda9 /old ext4 defaults
            UUID="ab" /my\040data xfs nofail 0 2
            /dev/sda2 none swap sw
            /dev/sr0 /media/cdrom udf,iso9660 user
            /dev/sdb1 /usb ext4 rw,noauto
            nas:/home /home nfs defaults"#;
        let found = Vec::from_iter(parse_fstab(fstab).into_iter().map(|it| (it.source, it.target)));
        assert_eq!(found, [(Some("/dev/disk/by-uuid/ab".into()), "/my data".into())]);
    }

    #[test]
    fn an_image_is_deeper_than_the_volume_with_its_file() {
        let inventory = json!({
            "tree": [
                {"maj:min": "0:1"},
                {"maj:min": "0:2", "backing_file": "/srv/a", "children": [{"maj:min": "0:3"}]},
                {"maj:min": "0:4", "backing_file": "/srv/jail/b"},
            ],
            "mounts": [{"target": "/srv/jail", "device": 3}, {"target": "/srv", "device": 1}],
        });
        let inventory: DeviceInventory = serde_json::from_value(inventory).expect("valid");
        assert_eq!([1, 3, 4].map(|it| inventory.loop_depth(it)), [0, 1, 2]);
        assert_eq!([1, 3, 4].map(|it| inventory.backs_loop(it)), [true, true, false]);
    }
}
