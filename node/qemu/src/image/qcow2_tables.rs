//! Finds the clusters that QEMU overwrites in place in a qcow2 image. `qemu-img map` does not tell:
//! it shows neither the tables, nor what a snapshot shares, nor any offset in an encrypted image.

use std::io;
use std::path::Path;

use outrider_disk::block_file::{BlockFile, ByteSource};

const MAGIC: u64 = 0x5146_49fb;
const HEADER_BYTES: usize = 64;
const CLUSTER_BITS: std::ops::RangeInclusive<u64> = 9..=21;

/// Bits of an entry. Only a cluster with one user has the flag `COPIED`, and never a compressed one.
const COPIED: u64 = 1 << 63;
const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;

/// The L1 and L2 tables of an image.
pub(super) struct Qcow2Tables {
    file: BlockFile,
    pub(super) file_bytes: u64,
    pub(super) cluster_bytes: u64,
    pub(super) refcount_table_bytes: u64,
    /// Version 2 of the format has to write zeros.
    pub(super) has_zero_flag: bool,
    l1_offset: u64,
    l2_entry_bytes: u64,
    /// The number and the bytes of the L2 table that was read last; none if it is shared or absent.
    cached_table: Option<(u64, Vec<u8>)>,
}

impl Qcow2Tables {
    pub(super) fn open(path: &Path, has_extended_entries: bool) -> io::Result<Self> {
        let file = BlockFile::open(path).map_err(io::Error::other)?;
        let mut header = [0; HEADER_BYTES];
        file.read_exact_at(0, &mut header)?;

        let field = |offset: usize, len: usize| big_endian(&header[offset..offset + len]);
        let cluster_bits = field(20, 4);
        if field(0, 4) != MAGIC || !CLUSTER_BITS.contains(&cluster_bits) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "it has no qcow2 header"));
        }

        Ok(Self {
            file_bytes: file.size()?,
            file,
            cluster_bytes: 1 << cluster_bits,
            refcount_table_bytes: field(56, 4) << cluster_bits,
            has_zero_flag: field(4, 4) >= 3,
            l1_offset: field(40, 8) & OFFSET_MASK,
            l2_entry_bytes: if has_extended_entries { 16 } else { 8 },
            cached_table: None,
        })
    }

    pub(super) fn guest_bytes_per_table(&self) -> u64 {
        self.clusters_per_table() * self.cluster_bytes
    }

    pub(super) fn l1_entry_offset(&self, table: u64) -> u64 {
        self.l1_offset + table * 8
    }

    /// The file offset of an L2 table, unless it is absent or shared.
    pub(super) fn own_table(&self, table: u64) -> io::Result<Option<u64>> {
        let mut entry = [0; 8];
        self.file.read_exact_at(self.l1_entry_offset(table), &mut entry)?;
        Ok(own_offset(&entry))
    }

    /// The file offset of a guest's cluster, unless it is absent, shared or compressed.
    pub(super) fn own_cluster(&mut self, cluster: u64) -> io::Result<Option<u64>> {
        let table = cluster / self.clusters_per_table();
        let entries = match self.cached_table.take() {
            Some((number, entries)) if number == table => entries,
            _ => self.read_table(table)?,
        };

        let position = (cluster % self.clusters_per_table() * self.l2_entry_bytes) as usize;
        let offset = entries.get(position..position + 8).and_then(own_offset);
        self.cached_table = Some((table, entries));
        Ok(offset)
    }

    fn read_table(&self, table: u64) -> io::Result<Vec<u8>> {
        let Some(offset) = self.own_table(table)? else { return Ok(Vec::new()) };
        let mut entries = vec![0; self.cluster_bytes as usize];
        self.file.read_exact_at(offset, &mut entries)?;
        Ok(entries)
    }

    fn clusters_per_table(&self) -> u64 {
        self.cluster_bytes / self.l2_entry_bytes
    }
}

fn own_offset(entry: &[u8]) -> Option<u64> {
    let entry = big_endian(entry);
    Some(entry & OFFSET_MASK).filter(|offset| *offset != 0 && entry & COPIED != 0)
}

fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}
