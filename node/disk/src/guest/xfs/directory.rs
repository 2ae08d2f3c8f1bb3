//! Directories: small ones are stored in their inode, others in blocks of entries. Everything
//! beyond offset 32 GiB is an index, which is not needed for listing all names.

use super::super::bytes::{slice, u8_at};
use super::super::file_system::DeferBlock;
use super::super::{Entry, FileId, FileKind, GuestError, Name};
use super::inode::{Format, Inode};
use super::{Block, Xfs, be16, be32, be64};

/// Offset of the index in bytes.
const INDEX: u64 = 32 << 30;
/// Marks an unused entry.
const FREE: u16 = 0xffff;

fn bad(detail: &str) -> GuestError {
    GuestError::damaged("a directory", detail)
}

type EntryVisitor<'a> = &'a mut dyn FnMut(Entry) -> Result<(), GuestError>;

impl Xfs {
    pub(super) fn entries(
        &self,
        inode: &Inode,
        each: EntryVisitor<'_>,
        mut defer: Option<&mut DeferBlock<'_>>,
    ) -> Result<(), GuestError> {
        if inode.kind() != FileKind::Directory {
            return Err(bad(&format!("inode {} is not one of a directory", inode.number)));
        }
        if inode.format == Format::Local {
            return self.short(inode.fork(), each);
        }
        let size = self.superblock.directory_block;
        let blocks = size / self.superblock.block;
        // A directory block may span several runs.
        let (mut block, mut next) = (Block::default(), 0);
        for run in self.runs(inode)?.iter().filter(|r| r.offset * self.superblock.block < INDEX) {
            let mut number = 0;
            while number < run.count {
                let offset = run.offset + number;
                let follows = if block.bytes.is_empty() {
                    offset.is_multiple_of(blocks)
                } else {
                    offset == next
                };
                if !follows {
                    return Err(bad("a part of one of its blocks is missing"));
                }

                let place = run.place + number * self.superblock.block;
                let is_in_one_piece = block.bytes.is_empty() && number + blocks <= run.count;
                if let Some(defer) = &mut defer
                    && is_in_one_piece
                    && !self.replay.changes(place, size)
                {
                    defer(self.window.range_on_disk(place, size)?)?;
                    number += blocks;
                    continue;
                }

                self.append_block(place, &mut block)?;
                next = offset + 1;
                number += 1;
                if block.bytes.len() as u64 == size {
                    self.block(inode.number, &std::mem::take(&mut block), each)?;
                }
            }
        }
        Ok(())
    }

    /// Reads entries stored in the inode: the parent's number, then length, offset, name, type and
    /// inode of each entry.
    fn short(&self, fork: &[u8], each: EntryVisitor<'_>) -> Result<(), GuestError> {
        let (count, wide) = (usize::from(u8_at(fork, 0)), u8_at(fork, 1) > 0);
        let width = if wide { 8 } else { 4 };
        let kind_len = usize::from(self.superblock.file_types);
        let mut at = 2 + width;
        for _ in 0..count {
            let len = usize::from(u8_at(fork, at));
            let name = slice(fork, at + 3, len).ok_or_else(|| bad("a name is cut off"))?;
            let behind = at + 3 + len;
            let number =
                slice(fork, behind + kind_len, width).ok_or_else(|| bad("an entry is cut off"))?;
            let number = if wide { be64(number, 0) } else { be32(number, 0).into() };
            self.give(name, number, u8_at(fork, behind), each)?;
            at = behind + kind_len + width;
        }
        Ok(())
    }

    pub(super) fn block(
        &self,
        directory: u64,
        whole: &Block,
        each: EntryVisitor<'_>,
    ) -> Result<(), GuestError> {
        let block = &whole.bytes[..];
        let (header, alone) = match block.get(..4).unwrap_or_default() {
            b"XD2B" => (16, true),
            b"XD2D" => (16, false),
            b"XDB3" => (64, true),
            b"XDD3" => (64, false),
            _ => return Err(bad("a block of it does not begin as one")),
        };
        if header == 64 && (!whole.is_sound(4) || be64(block, 40) != directory) {
            return Err(bad("a block of it has a wrong checksum or is another directory's"));
        }
        // The only block of a small directory ends with its index.
        let end = match alone {
            true => (be32(block, block.len() - 8) as usize)
                .checked_mul(8)
                .and_then(|index| (block.len() - 8).checked_sub(index))
                .ok_or_else(|| bad("its index is longer than its block"))?,
            false => block.len(),
        };
        let kind_len = usize::from(self.superblock.file_types);
        let mut at = header;
        while at < end {
            if be16(block, at) == FREE {
                let len = usize::from(be16(block, at + 2));
                if len < 8 || !len.is_multiple_of(8) {
                    return Err(bad("a gap in it has an impossible length"));
                }
                at += len;
                continue;
            }
            let len = usize::from(u8_at(block, at + 8));
            let name = slice(&block[..end], at + 9, len).ok_or_else(|| bad("a name is cut off"))?;
            self.give(name, be64(block, at), u8_at(block, at + 9 + len), each)?;
            // Inode number, length, name, type, and the entry's own offset.
            at += (8 + 1 + len + kind_len + 2).next_multiple_of(8);
        }
        Ok(())
    }

    fn give(
        &self,
        name: &[u8],
        number: u64,
        kind: u8,
        each: EntryVisitor<'_>,
    ) -> Result<(), GuestError> {
        if name == b"." || name == b".." {
            return Ok(());
        }
        if name.is_empty() || name.contains(&b'/') || name.contains(&0) {
            return Err(bad("a name is impossible"));
        }
        let kind = match kind {
            _ if !self.superblock.file_types => self.inode(number)?.kind(),
            1 => FileKind::File,
            2 => FileKind::Directory,
            7 => FileKind::Symlink,
            0 => self.inode(number)?.kind(),
            _ => FileKind::Other,
        };
        each(Entry { name: Name::from_bytes(name), id: FileId(number), kind })
    }
}
