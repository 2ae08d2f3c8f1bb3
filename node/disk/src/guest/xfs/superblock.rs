//! The superblock, at the start of the volume.

use uuid::Uuid;

use super::super::GuestError;
use super::super::bytes::{array, slice, u8_at};
use super::super::window::Window;
use super::{be16, be32, be64, is_sound};

/// Features of version 5 that affect how the file system must be read. Volumes with any other
/// feature are refused.
mod incompat {
    pub(super) const FILE_TYPES: u32 = 0x1;
    pub(super) const NEEDS_REPAIR: u32 = 0x10;
    /// FTYPE, SPINODES, META_UUID, BIGTIME, NEEDSREPAIR, NREXT64, EXCHRANGE, PARENT.
    pub(super) const KNOWN: u32 = 0xff;
}

/// The decoded superblock.
#[derive(Debug, Clone)]
pub(super) struct Superblock {
    /// Block size in bytes.
    pub(super) block: u64,
    pub(super) blocks: u64,
    pub(super) root: u64,
    pub(super) label: Vec<u8>,
    pub(super) id: Uuid,
    pub(super) version5: bool,
    /// Directory entries record the file type.
    pub(super) file_types: bool,
    pub(super) needs_repair: bool,
    /// Inode size in bytes.
    pub(super) inode: u64,
    /// Directory block size in bytes.
    pub(super) directory_block: u64,
    /// Offset and length of the log in bytes; `None` if it is on another device.
    pub(super) log: Option<(u64, u64)>,
    /// Sector size in bytes.
    pub(super) sector: usize,
    pub(super) group_blocks: u64,
    pub(super) groups: u64,
    /// Number of bits of a block number within its allocation group, and of an inode number within
    /// its block.
    group_bits: u32,
    inode_bits: u32,
}

impl Superblock {
    pub(super) fn read(window: &Window) -> Result<Self, GuestError> {
        let bad = |detail: &str| GuestError::damaged("the superblock of the XFS volume", detail);
        let bytes = window.bytes(0, 512)?;
        let (version, block, inode) =
            (be16(&bytes, 100), u64::from(be32(&bytes, 4)), u64::from(be16(&bytes, 104)));
        let number = version & 15;
        if !matches!(number, 4 | 5) || version & 0x2000 == 0 {
            let detail = format!("it has version {number}; 4 and 5 are read");
            return Err(GuestError::unsupported("the XFS volume", detail));
        }
        let sector = usize::from(be16(&bytes, 102));
        let version5 = number == 5;
        let features = if version5 { be32(&bytes, 216) } else { 0 };
        if version5 {
            if !(512..=32768).contains(&sector) || !is_sound(&window.bytes(0, sector)?, 224) {
                return Err(bad("its checksum is wrong"));
            }
            let unknown = features & !incompat::KNOWN;
            if unknown != 0 {
                let detail =
                    format!("it uses features ({unknown:#x}) that this release does not know");
                return Err(GuestError::unsupported("the XFS volume", detail));
            }
        }
        let (blocks, group_blocks, groups) =
            (be64(&bytes, 8), u64::from(be32(&bytes, 84)), u64::from(be32(&bytes, 88)));
        let (group_bits, inode_bits, directory_bits) =
            (u8_at(&bytes, 124), u8_at(&bytes, 123), u8_at(&bytes, 192));
        let sane = block.is_power_of_two()
            && (512..=65536).contains(&block)
            && inode.is_power_of_two()
            && (256..=2048).contains(&inode)
            && inode << inode_bits.min(16) == block
            && group_blocks > 0
            && group_bits < 32
            && group_blocks <= 1 << group_bits
            && group_blocks.checked_mul(groups).is_some_and(|all| all >= blocks)
            && directory_bits < 8
            && block << directory_bits <= 65536;
        if !sane {
            return Err(bad("its sizes are impossible"));
        }
        if blocks.checked_mul(block).is_none_or(|size| size > window.len()) {
            return Err(bad(&format!(
                "it claims {blocks} blocks of {block} bytes, more than its partition has"
            )));
        }
        let label = slice(&bytes, 108, 12).unwrap_or_default();
        let mut superblock = Self {
            block,
            blocks,
            root: be64(&bytes, 56),
            label: label.split(|b| *b == 0).next().unwrap_or_default().to_vec(),
            id: Uuid::from_bytes(array(&bytes, 32)),
            version5,
            file_types: features & incompat::FILE_TYPES != 0
                || (!version5 && be32(&bytes, 200) & 0x200 != 0),
            needs_repair: features & incompat::NEEDS_REPAIR != 0,
            inode,
            directory_block: block << directory_bits,
            log: None,
            sector,
            group_blocks,
            groups,
            group_bits: group_bits.into(),
            inode_bits: inode_bits.into(),
        };
        let (start, length) = (be64(&bytes, 48), u64::from(be32(&bytes, 96)));
        if start != 0 {
            superblock.log = Some((superblock.place(start, length)?, length * block));
        }
        Ok(superblock)
    }

    /// The volume offset of `count` blocks from a block, in bytes. The upper bits of a block number
    /// select the allocation group.
    pub(super) fn place(&self, number: u64, count: u64) -> Result<u64, GuestError> {
        let (group, within) = (number >> self.group_bits, number & ((1 << self.group_bits) - 1));
        let linear =
            group.checked_mul(self.group_blocks).and_then(|first| first.checked_add(within));
        let fits = |first: &u64| {
            group < self.groups
                && within.saturating_add(count) <= self.group_blocks
                && first.saturating_add(count) <= self.blocks
        };
        linear.filter(fits).map(|first| first * self.block).ok_or_else(|| {
            GuestError::damaged(
                "the XFS volume",
                format!("it refers to {count} blocks at {number}, which are not on the volume"),
            )
        })
    }

    /// The volume offset of an inode, in bytes.
    pub(super) fn place_of_inode(&self, number: u64) -> Result<u64, GuestError> {
        let within = number & ((1 << self.inode_bits) - 1);
        Ok(self.place(number >> self.inode_bits, 1)? + within * self.inode)
    }
}
