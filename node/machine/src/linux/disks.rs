//! The tree of block devices. Blocks.

use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::thread::JoinHandle;
use std::time::Duration;

use outrider_proto::seal::is_zero;
use parking_lot::Mutex;
use rustix::fs::{Dev, major, makedev, minor};
use serde::{Deserialize, Deserializer};

use super::command::report;
use super::content::{HEAD_BYTES, identify};
use super::device::Device;
use super::error::MachineError;

/// The kernel counts in these units, whatever the sectors of a disk are.
pub(super) const SECTOR_BYTES: u64 = 512;
/// A device that begins with this many zeros counts as empty.
const BLANK_BYTES: u64 = 1 << 20;
/// A partition up to this size without a file system may hold a boot loader.
const MAX_LOADER_BYTES: u64 = 16 << 20;
/// The partition types for data of Linux, in an MBR and in a GPT.
const DATA_PARTITIONS: [&str; 2] = ["0x83", "0fc63daf-8483-4772-8e79-3d69d8477de4"];
/// Parts of the paths in `/sys` of disks that a program of this machine usually serves.
const LOCALLY_SERVED_DISKS: [&str; 3] = ["/nbd", "/ublk", "/tcm_loop"];
/// Likewise, of disks whose server is usually another machine.
const NETWORK_DISKS: [&str; 2] = ["/session", "/nvme-fabrics"];
/// Long enough for a disk to spin up.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// The reads that have timed out, by device. Nothing interrupts them, so no device gets a second one.
static HUNG_PROBES: Mutex<Vec<(String, JoinHandle<()>)>> = Mutex::new(Vec::new());

/// A node of the tree that `lsblk` prints.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Node {
    pub(crate) name: String,
    #[serde(rename = "maj:min")]
    number: String,
    #[serde(rename = "type")]
    pub(crate) kind: String,
    #[serde(deserialize_with = "number_or_text")]
    pub(crate) size: u64,
    pub(crate) fstype: Option<String>,
    pub(crate) uuid: Option<String>,
    label: Option<String>,
    ptuuid: Option<String>,
    partuuid: Option<String>,
    parttype: Option<String>,
    wwn: Option<String>,
    pub(crate) children: Vec<Node>,
    /// It begins with zeros.
    pub(crate) is_blank: bool,
    /// The device mapper holds back all its I/O.
    pub(super) is_suspended: bool,
    /// Of a whole disk: the same on all machines that share it.
    pub(crate) shared_id: Option<String>,
    /// Of a loop device.
    pub(crate) backing_file: Option<PathBuf>,
}

/// The whole disks and loop devices, with what is built on them.
pub(crate) fn tree() -> Result<Vec<Node>, MachineError> {
    tree_of(None)
}

/// What a device holds, for an operator who is about to overwrite it.
#[must_use]
pub fn describe_device(path: &Path) -> Option<String> {
    let device = tree_of(Some(path.canonicalize().ok()?.to_str()?)).ok()?.pop()?;
    let describe = |node: &Node| {
        let content = match (&node.fstype, &node.label) {
            (Some(kind), Some(label)) => format!("{kind} {label:?}"),
            (Some(kind), None) => kind.clone(),
            _ if node.is_blank => "zeros in the first MiB".to_owned(),
            _ => "unknown data".to_owned(),
        };
        if node.name == device.name { content } else { format!("{content} on {}", node.name) }
    };
    let leaves = device.descendants().into_iter().filter(|it| it.children.is_empty());
    Some(Vec::from_iter(leaves.map(describe)).join(", "))
}

fn tree_of(device: Option<&str>) -> Result<Vec<Node>, MachineError> {
    #[derive(Deserialize)]
    struct Tree {
        blockdevices: Vec<Node>,
    }
    let list = |columns: &str| {
        let arguments = [&["--json", "--bytes", "--paths", columns][..], device.as_slice()];
        report::<Tree>("lsblk", &arguments.concat())
    };

    // Before version 2.33, as on RHEL 8, `lsblk` refuses the column PTUUID.
    let columns = "--output=NAME,MAJ:MIN,TYPE,SIZE,FSTYPE,LABEL,UUID,PARTUUID,PARTTYPE,WWN";
    let mut tree = list(&format!("{columns},PTUUID")).or_else(|_| list(columns))?.blockdevices;
    tree.retain(|it| it.size > 0 && it.kind != "rom" && !it.name.starts_with("/dev/fd"));
    tree.iter_mut().for_each(Node::probe);
    Ok(tree)
}

/// Before version 2.33, `lsblk` prints sizes as strings.
fn number_or_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Size {
        Number(u64),
        Text(String),
    }

    match Option::<Size>::deserialize(deserializer)? {
        Some(Size::Number(bytes)) => Ok(bytes),
        Some(Size::Text(text)) => text.parse().map_err(serde::de::Error::custom),
        None => Ok(0),
    }
}

/// Parses `MAJOR:MINOR`.
pub(crate) fn parse_number(text: &str) -> Option<Dev> {
    let (major, minor) = text.split_once(':')?;
    Some(makedev(major.trim().parse().ok()?, minor.trim().parse().ok()?))
}

pub(super) fn sysfs(device: Dev) -> PathBuf {
    format!("/sys/dev/block/{}:{}", major(device), minor(device)).into()
}

pub(super) fn attribute(device: Dev, name: &str) -> Option<String> {
    Some(std::fs::read_to_string(sysfs(device).join(name)).ok()?.trim_end().to_owned())
}

/// The device that holds a partition, and the partition's offset in bytes.
pub(super) fn partition_of(device: Dev) -> Option<(Dev, u64)> {
    let start: u64 = attribute(device, "start")?.parse().ok()?;
    Some((parse_number(&attribute(device, "../dev")?)?, start * SECTOR_BYTES))
}

impl Node {
    pub(crate) fn number(&self) -> Option<Dev> {
        parse_number(&self.number)
    }

    fn probe(&mut self) {
        let attribute = |name| attribute(parse_number(&self.number)?, name);
        self.backing_file = attribute("loop/backing_file").map(PathBuf::from);
        self.shared_id = self.ptuuid.clone().or_else(|| self.uuid.clone());
        self.is_suspended = attribute("dm/suspended").is_some_and(|flag| flag == "1");
        // A read would wait until it is resumed.
        if self.is_suspended {
            return;
        }
        self.children.iter_mut().for_each(Self::probe);
        if self.fstype.is_some() || !self.children.is_empty() && self.kind != "disk" {
            return;
        }
        let Some(head) = self.head(HEAD_BYTES) else { return };
        self.is_blank = is_zero(&head) && self.head(BLANK_BYTES).is_some_and(|it| is_zero(&it));
        if let Some((kind, uuid)) = identify(&head) {
            (self.fstype, self.uuid) = (Some(kind.to_owned()), uuid);
        }
        // The first two sectors hold the ids of partition tables and of LVM.
        if let Some(first) = head.get(..1024).filter(|it| !is_zero(it)) {
            self.shared_id.get_or_insert_with(|| blake3::hash(first).to_string());
        }
    }

    /// `None` if the device fails or hangs, which must not stop the listing of the others.
    fn head(&self, len: u64) -> Option<Vec<u8>> {
        if self.is_hung() {
            return None;
        }

        let path = PathBuf::from(&self.name);
        let len = self.size.min(len) as usize;
        let (sender, receiver) = sync_channel(1);
        let read = move || drop(sender.send(Device::read_once(&path, 0, len)));
        let thread = std::thread::Builder::new().name("probe".into()).spawn(read).ok()?;

        let Ok(result) = receiver.recv_timeout(PROBE_TIMEOUT) else {
            HUNG_PROBES.lock().push((self.name.clone(), thread));
            return None;
        };
        result.ok()
    }

    /// Whether a read of it has timed out, and has still not ended.
    pub(super) fn is_hung(&self) -> bool {
        let mut probes = HUNG_PROBES.lock();
        probes.retain(|(_, thread)| !thread.is_finished());
        probes.iter().any(|(name, _)| *name == self.name)
    }

    /// Tells it from another device under the same `name`, as far as anything does.
    pub(super) fn identity(&self, name: &Path) -> String {
        let ids = [&self.uuid, &self.partuuid, &self.wwn];
        ids.into_iter().find_map(Clone::clone).unwrap_or_else(|| name.display().to_string())
    }

    pub(super) fn holds(&self, fstype: &str) -> bool {
        self.fstype.as_deref() == Some(fstype)
    }

    /// Whether it is a disk of NBD, ublk, iSCSI or the kernel's own SCSI or NVMe target.
    pub(super) fn is_served(&self) -> bool {
        self.is_served_locally() || self.has_path_with(&NETWORK_DISKS)
    }

    pub(super) fn is_served_locally(&self) -> bool {
        self.has_path_with(&LOCALLY_SERVED_DISKS)
    }

    fn has_path_with(&self, parts: &[&str]) -> bool {
        let path = self.number().and_then(|number| sysfs(number).canonicalize().ok());
        let path = path.unwrap_or_default();
        parts.iter().any(|part| path.to_string_lossy().contains(part))
    }

    /// Such a partition is saved with the layout.
    pub(super) fn may_hold_loader(&self) -> bool {
        self.kind == "part"
            && self.size <= MAX_LOADER_BYTES
            && self.fstype.is_none()
            && self.children.is_empty()
            && self.parttype.as_deref().is_none_or(|it| !DATA_PARTITIONS.contains(&it))
    }

    /// It, and all that is built on it.
    pub(crate) fn descendants(&self) -> Vec<&Self> {
        std::iter::once(self).chain(self.children.iter().flat_map(Self::descendants)).collect()
    }

    /// Whether a device is this one, or is built on it.
    pub(super) fn carries(&self, device: Dev) -> bool {
        self.number() == Some(device) || self.children.iter().any(|it| it.carries(device))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_older_and_newer_versions_of_lsblk_print_them() {
        for (size, bytes) in [("1024", 1024), (r#""1024""#, 1024), ("null", 0)] {
            let json = format!(r#"{{"name": "/dev/sda", "maj:min": "8:0", "size": {size}}}"#);
            assert_eq!(serde_json::from_str::<Node>(&json).expect("a node").size, bytes);
        }
    }
}
