//! Extended attributes: in the inode, or in a chain of leaves below an index.

use super::super::GuestError;
use super::super::bytes::u8_at;
use super::super::xattr::{
    ACCESS_ACL, DEFAULT_ACL, ExtendedAttributes, MAX_VALUE_BYTES, damaged, field,
};
use super::extents::Run;
use super::inode::{Format, Inode};
use super::{Block, Xfs, be16, be32};

/// Flags of an attribute: its value is in the leaf; its namespace.
const LOCAL: u8 = 1;
const TRUSTED: u8 = 2;
const SECURITY: u8 = 4;
const MAX_BLOCKS: usize = 1024;
/// Of each block of a long value in version 5.
const VALUE_HEADER_BYTES: usize = 56;

impl Xfs {
    pub(super) fn attributes(&self, inode: &Inode) -> Result<ExtendedAttributes, GuestError> {
        let mut all = ExtendedAttributes::default();
        match inode.attribute_fork() {
            Some(inode) if inode.format == Format::Local => {
                let (fork, mut at) = (inode.fork(), 4);
                for _ in 0..u8_at(fork, 2) {
                    let name = field(fork, at + 3, u8_at(fork, at).into())?;
                    let value = field(fork, at + 3 + name.len(), u8_at(fork, at + 1).into())?;
                    add(&mut all, u8_at(fork, at + 2), name, value)?;
                    at += 3 + name.len() + value.len();
                }
            }
            Some(inode) if inode.extents > 0 => {
                self.add_leaves(&self.extents(&inode)?, &mut all)?;
            }
            _ => {}
        }
        Ok(all)
    }

    fn add_leaves(&self, runs: &[Run], all: &mut ExtendedAttributes) -> Result<(), GuestError> {
        let (first_child, count, entries) =
            if self.superblock.version5 { (68, 56, 80) } else { (20, 12, 32) };
        let mut next = 0;
        for _ in 0..MAX_BLOCKS {
            let block = self.attribute_block(runs, next)?;
            next = match be16(&block, 8) {
                0xfebe | 0x3ebe => be32(&block, first_child).into(),
                0xfbee | 0x3bee => {
                    let entries = field(&block, entries, usize::from(be16(&block, count)) * 8)?;
                    entries.chunks(8).try_for_each(|it| self.add_entry(runs, &block, it, all))?;
                    be32(&block, 0).into()
                }
                _ => return Err(damaged("a block has a wrong signature")),
            };
            if next == 0 {
                return Ok(());
            }
        }
        Err(damaged("there are too many"))
    }

    fn add_entry(
        &self,
        runs: &[Run],
        leaf: &[u8],
        entry: &[u8],
        all: &mut ExtendedAttributes,
    ) -> Result<(), GuestError> {
        let (at, flags) = (usize::from(be16(entry, 4)), u8_at(entry, 6));
        if flags & LOCAL != 0 {
            let name = field(leaf, at + 3, u8_at(leaf, at + 2).into())?;
            return add(all, flags, name, field(leaf, at + 3 + name.len(), be16(leaf, at).into())?);
        }
        let (mut next, len) = (u64::from(be32(leaf, at)), be32(leaf, at + 4) as usize);
        let (header, mut value) =
            (if self.superblock.version5 { VALUE_HEADER_BYTES } else { 0 }, Vec::new());
        while value.len() < len.min(MAX_VALUE_BYTES) {
            value.extend(self.attribute_block(runs, next)?.into_iter().skip(header));
            next += 1;
        }
        add(all, flags, field(leaf, at + 9, u8_at(leaf, at + 8).into())?, field(&value, 0, len)?)
    }

    fn attribute_block(&self, runs: &[Run], number: u64) -> Result<Vec<u8>, GuestError> {
        let run = runs.get(runs.partition_point(|it| it.offset + it.count <= number));
        let run =
            run.filter(|it| it.offset <= number).ok_or_else(|| damaged("a block is missing"))?;
        let mut block = Block::default();
        self.append_block(run.place + (number - run.offset) * self.superblock.block, &mut block)?;
        if self.superblock.version5 && !block.is_sound(12) {
            return Err(damaged("a block has a wrong checksum"));
        }
        Ok(block.bytes)
    }
}

fn add(
    all: &mut ExtendedAttributes,
    flags: u8,
    name: &[u8],
    value: &[u8],
) -> Result<(), GuestError> {
    let acl = value.get(4..).unwrap_or_default().chunks(12);
    let acl = acl.map(|entry| (be16(entry, 2), be16(entry, 8), be32(entry, 4)));
    match (flags & !LOCAL, name) {
        (TRUSTED, b"SGI_ACL_FILE") => all.add_acl(ACCESS_ACL, acl),
        (TRUSTED, b"SGI_ACL_DEFAULT") => all.add_acl(DEFAULT_ACL, acl),
        (TRUSTED, _) => all.add([b"trusted.", name], value),
        (SECURITY, _) => all.add([b"security.", name], value),
        (0, _) => all.add([b"user.", name], value),
        // Pointers to parents, and attributes that were being set.
        _ => Ok(()),
    }
}
