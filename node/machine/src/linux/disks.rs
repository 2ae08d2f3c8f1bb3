//! Which whole disks of the machine its backed-up volumes cover. Blocks.

use outrider_proto::rpc::BlockDevice;
use rustix::fs::{Dev, makedev};
use serde::Deserialize;

use super::command::report;
use super::error::MachineError;

/// A node of the tree that `lsblk` prints.
#[derive(Deserialize)]
struct Node {
    name: String,
    #[serde(rename = "maj:min")]
    number: String,
    #[serde(rename = "type")]
    kind: String,
    size: u64,
    fstype: Option<String>,
    #[serde(default)]
    children: Vec<Node>,
}

#[derive(Deserialize)]
struct Tree {
    blockdevices: Vec<Node>,
}

type DeviceTest<'a> = &'a dyn Fn(Dev) -> bool;

/// A thin pool holds no data besides that of its volumes.
pub(crate) fn list(
    is_backed_up: DeviceTest<'_>,
    is_pool: DeviceTest<'_>,
) -> Result<Vec<BlockDevice>, MachineError> {
    let tree: Tree = report(
        "lsblk",
        &["--json", "--bytes", "--paths", "--output=NAME,MAJ:MIN,TYPE,SIZE,FSTYPE"],
    )?;
    let is_virtual =
        |name: &str| ["/dev/zram", "/dev/fd"].iter().any(|prefix| name.starts_with(prefix));
    let disks = tree
        .blockdevices
        .into_iter()
        .filter(|it| it.kind == "disk" && it.size > 0 && !is_virtual(&it.name));
    let device = |disk: Node| BlockDevice {
        is_backed_up: disk.is_covered(is_backed_up, is_pool),
        size_bytes: disk.size,
        name: disk.name,
    };
    Ok(disks.map(device).collect())
}

impl Node {
    fn is_covered(&self, is_backed_up: DeviceTest<'_>, is_pool: DeviceTest<'_>) -> bool {
        let number = self.number.split_once(':').and_then(|(major, minor)| {
            Some(makedev(major.trim().parse().ok()?, minor.trim().parse().ok()?))
        });
        number.is_some_and(is_backed_up)
            || match &self.children[..] {
                [] => self.fstype.as_deref() == Some("swap") || number.is_some_and(is_pool),
                children => children.iter().all(|child| child.is_covered(is_backed_up, is_pool)),
            }
    }
}
