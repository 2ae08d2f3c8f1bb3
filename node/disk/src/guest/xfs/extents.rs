//! Finds the blocks of a file: a list of extents in its inode, or a tree whose root is there.

use super::super::GuestError;
use super::super::bytes::slice;
use super::inode::{Format, Inode};
use super::{Block, Xfs, be16, be32, be64};

/// Maximum depth of a tree on XFS.
const MAX_DEPTH: u16 = 9;
/// Maximum number of runs of a file that are kept in memory.
const MAX_RUNS: usize = 4 << 20;
/// Maximum file size in bytes.
const MAX_SIZE: u64 = i64::MAX as u64;
/// Size in bytes of an extent, and of a key with its pointer.
const RECORD: usize = 16;

/// A run of blocks of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Run {
    /// First block in the file.
    pub(super) offset: u64,
    pub(super) count: u64,
    /// Its offset on the volume, in bytes.
    pub(super) place: u64,
    /// Allocated, but never written: reads as zeros.
    pub(super) unwritten: bool,
}

fn bad(detail: &str) -> GuestError {
    GuestError::damaged("the extents of a file", detail)
}

impl Xfs {
    /// The runs of a file, in file order, without holes.
    pub(super) fn extents(&self, inode: &Inode) -> Result<Vec<Run>, GuestError> {
        let fork = inode.fork();
        let mut out = Vec::new();
        match inode.format {
            Format::None | Format::Local => return Err(bad("it has none")),
            Format::List => {
                let count = usize::try_from(inode.extents).ok().and_then(|n| n.checked_mul(RECORD));
                let list = count.and_then(|len| slice(fork, 0, len));
                self.records(
                    list.ok_or_else(|| bad("their list is longer than its inode"))?,
                    &mut out,
                )?;
            }
            Format::Tree => {
                let (level, count) = (be16(fork, 0), usize::from(be16(fork, 2)));
                let room = fork.len().saturating_sub(4) / RECORD;
                if level == 0 || level > MAX_DEPTH || count > room {
                    return Err(bad("the root of their tree is impossible"));
                }
                self.below(inode, fork.get(4 + room * 8..), count, level - 1, &mut out)?;
            }
        }
        Ok(out)
    }

    /// Reads the nodes that a list of pointers refers to.
    fn below(
        &self,
        inode: &Inode,
        pointers: Option<&[u8]>,
        count: usize,
        level: u16,
        out: &mut Vec<Run>,
    ) -> Result<(), GuestError> {
        let pointers = pointers.and_then(|p| slice(p, 0, count * 8));
        for pointer in
            pointers.ok_or_else(|| bad("a node of their tree is cut off"))?.as_chunks::<8>().0
        {
            self.node(inode, be64(pointer, 0), level, out)?;
        }
        Ok(())
    }

    fn node(
        &self,
        inode: &Inode,
        number: u64,
        level: u16,
        out: &mut Vec<Run>,
    ) -> Result<(), GuestError> {
        let mut node = Block::default();
        self.append_block(self.superblock.place(number, 1)?, &mut node)?;
        let block = &node.bytes;
        let (magic, header) =
            if self.superblock.version5 { (0x424d_4133, 72) } else { (0x424d_4150, 24) };
        if be32(block, 0) != magic || be16(block, 4) != level {
            return Err(bad("a node of their tree is none"));
        }
        if self.superblock.version5 && (!node.is_sound(64) || be64(block, 56) != inode.number) {
            return Err(bad("a node of their tree has a wrong checksum or is another file's"));
        }
        let (count, body) = (usize::from(be16(block, 6)), &block[header..]);
        if level == 0 {
            let records = slice(body, 0, count * RECORD);
            return self
                .records(records.ok_or_else(|| bad("a leaf of their tree is cut off"))?, out);
        }
        let room = body.len() / RECORD;
        self.below(inode, body.get(room * 8..), count, level - 1, out)
    }

    /// Decodes extents: one bit "unwritten", 54 bits of offset, 52 bits of the first block, 21 bits
    /// of the number of blocks.
    fn records(&self, records: &[u8], out: &mut Vec<Run>) -> Result<(), GuestError> {
        for record in records.as_chunks::<RECORD>().0 {
            let (high, low) = (be64(record, 0), be64(record, 8));
            let (offset, count) = (high << 1 >> 10, low & 0x1f_ffff);
            let first = (high & 0x1ff) << 43 | low >> 21;
            let behind = out.last().is_none_or(|last: &Run| last.offset + last.count <= offset);
            let end = (offset + count).checked_mul(self.superblock.block);
            if count == 0 || !behind || end.is_none_or(|end| end > MAX_SIZE) {
                return Err(bad("they overlap or are empty"));
            }
            if out.len() >= MAX_RUNS {
                return Err(bad("there are more than can be kept"));
            }
            let place = self.superblock.place(first, count)?;
            out.push(Run { offset, count, place, unwritten: high >> 63 != 0 });
        }
        Ok(())
    }
}
