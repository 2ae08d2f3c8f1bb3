//! Follows a range of a device down through partitions and the device mapper. Blocks.

use std::fs;

use rustix::fs::{Dev, major, minor};

use super::command::run;
use super::disks::{Node, SECTOR_BYTES, parse_number, partition_of, sysfs};

/// A range of a device, in bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) device: Dev,
    pub(super) offset: u64,
    pub(super) len: u64,
    /// Set if the range holds ciphertext: the device that begins with its LUKS header.
    pub(super) container: Option<Dev>,
}

impl Span {
    pub(super) fn whole(device: Dev, len: u64) -> Self {
        Self { device, offset: 0, len, container: None }
    }

    pub(super) fn of(node: &Node, start: u64, end: u64) -> Option<Self> {
        let len = end.min(node.size).checked_sub(start)?;
        Some(Self { offset: start, ..Self::whole(node.number()?, len) })
    }

    /// Its places on whole disks and md arrays, in order. `None` if it is thin, or LVM stripes or
    /// mirrors it.
    pub(super) fn resolve(self) -> Option<Vec<Self>> {
        let folder = sysfs(self.device);
        if let Some((device, start)) = partition_of(self.device) {
            return Self { device, offset: self.offset + start, ..self }.resolve();
        }
        if !folder.join("dm").exists() {
            let is_disk = fs::read_dir(folder.join("slaves")).ok()?.next().is_none();
            return (is_disk || folder.join("md").exists()).then(|| vec![self]);
        }
        let places: Option<Vec<_>> = self.mapped()?.into_iter().map(Self::resolve).collect();
        Some(places?.concat())
    }

    /// Its places one layer of the device mapper further down.
    pub(super) fn mapped(self) -> Option<Vec<Self>> {
        let (major, minor) = (major(self.device).to_string(), minor(self.device).to_string());
        let bytes = |sectors: &str| Some(sectors.parse::<u64>().ok()? * SECTOR_BYTES);
        let table = run("dmsetup", &["table", "--major", &major, "--minor", &minor]).ok()?;
        let mut places = Vec::new();
        for line in String::from_utf8_lossy(&table).lines() {
            let fields = Vec::from_iter(line.split_whitespace());
            let (device, offset, container) = match *fields.get(2..)? {
                ["linear", device, offset] => (device, offset, self.container),
                ["snapshot-origin", device] => (device, "0", self.container),
                ["crypt", _, _, _, device, offset, ..] => (device, offset, parse_number(device)),
                _ => return None,
            };
            let (start, len) = (bytes(fields[0])?, bytes(fields[1])?);
            let (from, to) = (start.max(self.offset), (start + len).min(self.offset + self.len));
            if from < to {
                let (device, offset) = (parse_number(device)?, bytes(offset)? + from - start);
                places.push(Self { device, offset, len: to - from, container });
            }
        }
        Some(places)
    }
}
