//! How a software RAID spreads its data over disks. Parity is not described: the restored array
//! computes it at its first start.

use serde::{Deserialize, Serialize};

use super::{DiskLayout, MAX_DISKS};

/// With these bounds, no offset overflows.
const MAX_ARRAY_BYTES: u64 = 1 << 56;
const CHUNK_BYTES: std::ops::RangeInclusive<u64> = 4096..=1 << 30;

/// An array, which holds volumes and metadata as a disk does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaidArray {
    /// Its content.
    pub device: DiskLayout,
    /// The places of that.
    pub geometry: RaidGeometry,
}

/// A pattern of chunks that repeats.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaidGeometry {
    /// The size of a chunk.
    pub chunk_bytes: u64,
    /// How many chunks of the array make one cycle of the pattern.
    pub cycle_chunks: u64,
    /// Those that are in sync.
    pub members: Vec<RaidMember>,
}

/// The data area of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaidMember {
    /// The name of its disk.
    pub disk: String,
    /// Its start there, in bytes.
    pub disk_offset: u64,
    /// The chunks of each cycle that it holds, in order. `None` is parity.
    pub chunks: Vec<Option<u64>>,
}

impl RaidArray {
    /// Whether all its data has a place, within these disks and beside their extents.
    pub(super) fn fits(&self, disks: &[DiskLayout]) -> bool {
        let (size, geometry) = (self.device.size_bytes, &self.geometry);
        let RaidGeometry { chunk_bytes, cycle_chunks, members } = geometry;
        let fits = |member: &RaidMember| {
            let last_cycle = (1..=size.div_ceil(*chunk_bytes)).rev().take(*cycle_chunks as usize);
            let last_bytes = last_cycle.map(|count| (count * chunk_bytes).min(size) - 1);
            let last = last_bytes.filter_map(|it| geometry.offset_on(member, it)).max();
            let disk = disks.iter().find(|it| it.name == member.disk);
            disk.zip(last).is_some_and(|(disk, last)| {
                let mut before = disk.extents.iter().filter(|it| it.disk_offset <= last);
                last < disk.size_bytes
                    && before.all(|it| it.disk_offset.saturating_add(it.len) <= member.disk_offset)
            })
        };
        size <= MAX_ARRAY_BYTES && geometry.is_complete() && members.iter().all(fits)
    }
}

impl RaidGeometry {
    /// Whether it is within bounds, and some member holds each chunk.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let is_held = |chunk| self.members.iter().any(|it| it.chunks.contains(&Some(chunk)));
        let is_bounded =
            |it: &RaidMember| it.chunks.len() <= MAX_DISKS && it.disk_offset <= MAX_ARRAY_BYTES;
        CHUNK_BYTES.contains(&self.chunk_bytes)
            && self.members.len() <= MAX_DISKS
            && self.members.iter().all(is_bounded)
            && self.cycle_chunks > 0
            && (0..self.cycle_chunks).all(is_held)
    }

    pub(super) fn place<'b>(&self, mut offset: u64, mut bytes: &'b [u8]) -> Vec<(u64, &'b [u8])> {
        let mut parts = Vec::new();
        while !bytes.is_empty() {
            let len = bytes.len().min((self.chunk_bytes - offset % self.chunk_bytes) as usize);
            let (part, rest) = bytes.split_at(len);
            let places = self.members.iter().filter_map(|it| self.offset_on(it, offset));
            parts.extend(places.map(|at| (at, part)));
            (offset, bytes) = (offset + len as u64, rest);
        }
        parts
    }

    /// Where the disk of a member has this byte of the array.
    fn offset_on(&self, member: &RaidMember, offset: u64) -> Option<u64> {
        let chunk = offset / self.chunk_bytes;
        let row = member.chunks.iter().position(|it| *it == Some(chunk % self.cycle_chunks))?;
        let row = chunk / self.cycle_chunks * member.chunks.len() as u64 + row as u64;
        Some(member.disk_offset + row * self.chunk_bytes + offset % self.chunk_bytes)
    }
}

#[cfg(test)]
mod tests {
    use crate::layout::MachineLayout;

    const STORED: &str = r#"{"is_uefi":false,"memory_bytes":1,"processors":1,"empty":[],"disks":[
        {"name":"a","size_bytes":12388,"sector_bytes":512,"extents":[
            {"volume":null,"source_offset":0,"disk_offset":95,"len":5}]},
        {"name":"b","size_bytes":16384,"sector_bytes":512,"extents":[]}],
        "arrays":[{"device":{"name":"md","size_bytes":16384,"sector_bytes":512,"extents":[
            {"volume":"/","source_offset":0,"disk_offset":8190,"len":5}]},
        "geometry":{"chunk_bytes":4096,"cycle_chunks":2,"members":[
            {"disk":"a","disk_offset":100,"chunks":[0,null]},
            {"disk":"b","disk_offset":0,"chunks":[null,1]}]}}]}"#;

    #[test]
    fn each_chunk_of_an_array_has_a_free_place_on_a_member() {
        let parse = |json: &str| MachineLayout::parse(json.as_bytes()).expect("valid");
        parse(STORED).check(|_| Some(5)).expect("sound");
        let on = |disk| parse(STORED).part_on(disk, Some("/")).place(0, b"12345");
        assert_eq!([on("b"), on("a")].concat(), [(8190, &b"12"[..]), (8292, &b"345"[..])]);
        for (right, wrong) in [
            (":12388", ":12387"),
            (":95", ":96"),
            (":4096", ":0"),
            (":2,", ":0,"),
            ("null,1", "null,0"),
            (r#"disk":"b"#, r#"disk":"c"#),
            (":100", ":18446744073709551615"),
        ] {
            assert!(parse(&STORED.replace(right, wrong)).check(|_| Some(5)).is_err(), "{wrong}");
        }
    }
}
