//! Which whole disks of the machine its backed-up volumes cover. Blocks.

use outrider_disk::block_file::ByteSource;
use outrider_proto::rpc::BlockDevice;
use rustix::fs::{Dev, makedev};
use serde::Deserialize;

use super::command::report;
use super::device::Device;
use super::error::MachineError;

/// A node of the tree that `lsblk` prints.
#[derive(Deserialize)]
pub(crate) struct Node {
    pub(crate) name: String,
    #[serde(rename = "maj:min")]
    number: String,
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) size: u64,
    pub(crate) fstype: Option<String>,
    ptuuid: Option<String>,
    uuid: Option<String>,
    #[serde(default)]
    pub(crate) children: Vec<Node>,
}

#[derive(Deserialize)]
struct Tree {
    blockdevices: Vec<Node>,
}

/// The whole disks, with what is built on them.
pub(crate) fn tree() -> Result<Vec<Node>, MachineError> {
    let columns = "--output=NAME,MAJ:MIN,TYPE,SIZE,FSTYPE,PTUUID,UUID";
    Ok(report::<Tree>("lsblk", &["--json", "--bytes", "--paths", columns])?.blockdevices)
}

/// Parses `MAJOR:MINOR`.
pub(crate) fn parse_number(text: &str) -> Option<Dev> {
    let (major, minor) = text.split_once(':')?;
    Some(makedev(major.trim().parse().ok()?, minor.trim().parse().ok()?))
}

type DeviceTest<'a> = &'a dyn Fn(Dev) -> bool;

/// A thin pool holds no data besides that of its volumes.
pub(crate) fn list(
    is_backed_up: DeviceTest<'_>,
    is_pool: DeviceTest<'_>,
) -> Result<Vec<BlockDevice>, MachineError> {
    let is_virtual =
        |name: &str| ["/dev/zram", "/dev/fd"].iter().any(|prefix| name.starts_with(prefix));
    let disks =
        tree()?.into_iter().filter(|it| it.kind == "disk" && it.size > 0 && !is_virtual(&it.name));
    let device = |disk: Node| BlockDevice {
        is_backed_up: disk.is_covered(is_backed_up, is_pool),
        size_bytes: disk.size,
        id: disk.id().unwrap_or_default(),
        name: disk.name,
    };
    Ok(disks.map(device).collect())
}

impl Node {
    pub(crate) fn number(&self) -> Option<Dev> {
        parse_number(&self.number)
    }

    /// Without udev, `lsblk` knows nothing of what a device holds.
    fn head(&self) -> Option<[u8; 4096]> {
        let mut bytes = [0; 4096];
        Device::open(self.name.as_ref()).ok()?.read_exact_at(0, &mut bytes).ok().map(|()| bytes)
    }

    pub(crate) fn is_swap(&self) -> bool {
        self.fstype.as_ref().map_or_else(
            || self.head().is_some_and(|it| it.ends_with(b"SWAPSPACE2")),
            |it| it == "swap",
        )
    }

    /// The first two sectors hold the ids of partition tables and of LVM.
    fn id(&self) -> Option<String> {
        let of_head = || {
            self.head()
                .filter(|it| it[..1024] != [0; 1024])
                .map(|it| blake3::hash(&it[..1024]).to_string())
        };
        self.ptuuid.clone().or_else(|| self.uuid.clone()).or_else(of_head)
    }

    /// It, and all that is built on it.
    pub(crate) fn descendants(&self) -> Vec<&Self> {
        std::iter::once(self).chain(self.children.iter().flat_map(Self::descendants)).collect()
    }

    fn is_covered(&self, is_backed_up: DeviceTest<'_>, is_pool: DeviceTest<'_>) -> bool {
        let number = self.number();
        number.is_some_and(is_backed_up)
            || match &self.children[..] {
                [] => number.is_some_and(is_pool) || self.is_swap(),
                children => children.iter().all(|child| child.is_covered(is_backed_up, is_pool)),
            }
    }
}
