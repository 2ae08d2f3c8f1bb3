//! The superblock, at offset 1024 of the volume.

use uuid::Uuid;

use super::super::bytes::{array, slice, u16_at, u32_at};
use super::super::window::Window;
use super::super::{FileSystemKind, GuestError};

/// Features that affect how the file system must be read.
pub(super) mod incompat {
    pub(in super::super) const FILE_TYPES: u32 = 0x2;
    pub(in super::super) const RECOVER: u32 = 0x4;
    pub(in super::super) const META_BG: u32 = 0x10;
    pub(in super::super) const EXTENTS: u32 = 0x40;
    pub(in super::super) const BIT64: u32 = 0x80;
    pub(in super::super) const CSUM_SEED: u32 = 0x2000;
    /// FILETYPE, EXTENTS, MMP, FLEX_BG, EA_INODE, LARGEDIR, INLINE_DATA, ENCRYPT, CASEFOLD, and
    /// those above.
    pub(in super::super) const KNOWN: u32 = 0x2
        | RECOVER
        | META_BG
        | EXTENTS
        | BIT64
        | 0x100
        | 0x200
        | 0x400
        | CSUM_SEED
        | 0x4000
        | 0x8000
        | 0x10000
        | 0x20000;
}
const HAS_JOURNAL: u32 = 0x4;
const SPARSE_SUPER2: u32 = 0x200;
const SPARSE_SUPER: u32 = 0x1;
const METADATA_CSUM: u32 = 0x400;

/// The decoded superblock.
#[derive(Debug, Clone)]
pub(super) struct Superblock {
    /// Block size in bytes.
    pub(super) block: u64,
    pub(super) blocks: u64,
    pub(super) inodes: u32,
    pub(super) inodes_per_group: u32,
    pub(super) inode_size: u16,
    pub(super) label: Vec<u8>,
    pub(super) id: Uuid,
    /// The directory on which it was last mounted; may be empty.
    pub(super) last_mounted: Vec<u8>,
    /// Initial value of all metadata checksums; `None` if there are none.
    pub(super) seed: Option<u32>,
    /// Inode of the journal; zero if this volume has none.
    pub(super) journal: u32,
    compat: u32,
    ro_compat: u32,
    /// With `SPARSE_SUPER2`, the only groups that have a copy of the superblock.
    backup_groups: [u64; 2],
    incompat: u32,
    state: u16,
    errors: u32,
    pub(super) first_data_block: u64,
    pub(super) blocks_per_group: u64,
    first_meta_bg: u64,
    descriptor: u64,
}

/// CRC-32C in ext4's variant, which inverts neither the initial nor the final value.
pub(in super::super) fn checksum(seed: u32, bytes: &[u8]) -> u32 {
    !crc32c::crc32c_append(!seed, bytes)
}

impl Superblock {
    pub(super) fn read(window: &Window) -> Result<Self, GuestError> {
        let bad =
            |detail: String| GuestError::damaged("the superblock of the ext file system", detail);
        let bytes = window.bytes(1024, 1024)?;
        let incompat = u32_at(&bytes, 0x60);
        let unknown = incompat & !incompat::KNOWN;
        if unknown != 0 {
            return Err(GuestError::unsupported(
                "the ext file system",
                format!("it uses features ({unknown:#x}) that this release does not know"),
            ));
        }
        let id = Uuid::from_bytes(array(&bytes, 0x68));
        let summed = u32_at(&bytes, 0x64) & METADATA_CSUM != 0;
        if summed && checksum(!0, &bytes[..1020]) != u32_at(&bytes, 1020) {
            return Err(bad("its checksum is wrong".into()));
        }
        let seed = summed.then(|| {
            if incompat & incompat::CSUM_SEED != 0 {
                u32_at(&bytes, 0x270)
            } else {
                checksum(!0, id.as_bytes())
            }
        });
        let log = u32_at(&bytes, 0x18);
        if log > 6 {
            return Err(bad(format!("it claims blocks of 2^{log} KiB")));
        }
        let block = 1024_u64 << log;
        let wide = incompat & incompat::BIT64 != 0;
        let high = if wide { u64::from(u32_at(&bytes, 0x150)) << 32 } else { 0 };
        let blocks = high | u64::from(u32_at(&bytes, 4));
        if blocks.checked_mul(block).is_none_or(|size| size > window.len()) {
            return Err(bad(format!(
                "it claims {blocks} blocks of {block} bytes, more than its partition has"
            )));
        }
        let inode_size = if u32_at(&bytes, 0x4c) == 0 { 128 } else { u16_at(&bytes, 0x58) };
        let (per_group, blocks_per_group) = (u32_at(&bytes, 0x28), u64::from(u32_at(&bytes, 0x20)));
        let descriptor = if wide { u64::from(u16_at(&bytes, 0xfe)) } else { 32 };
        let sane = (128..=4096).contains(&inode_size)
            && inode_size.is_power_of_two()
            && u64::from(inode_size) <= block
            && per_group > 0
            && blocks_per_group > 0
            && (32..=1024).contains(&descriptor)
            && descriptor.is_power_of_two();
        if !sane {
            return Err(bad("its sizes are impossible".into()));
        }
        let text = |at, len| {
            let field = slice(&bytes, at, len).unwrap_or_default();
            field.split(|b| *b == 0).next().unwrap_or_default().to_vec()
        };
        Ok(Self {
            block,
            blocks,
            inodes: u32_at(&bytes, 0),
            inodes_per_group: per_group,
            inode_size,
            label: text(0x78, 16),
            id,
            last_mounted: text(0x88, 64),
            seed,
            journal: u32_at(&bytes, 0xe0),
            compat: u32_at(&bytes, 0x5c),
            ro_compat: u32_at(&bytes, 0x64),
            backup_groups: [0x24c, 0x250].map(|at| u32_at(&bytes, at).into()),
            incompat,
            state: u16_at(&bytes, 0x3a),
            errors: u32_at(&bytes, 0x194),
            first_data_block: u32_at(&bytes, 0x14).into(),
            blocks_per_group,
            first_meta_bg: u32_at(&bytes, 0x104).into(),
            descriptor,
        })
    }

    pub(super) fn kind(&self) -> FileSystemKind {
        if self.incompat & (incompat::EXTENTS | incompat::BIT64 | 0x200) != 0 {
            FileSystemKind::Ext4
        } else if self.compat & HAS_JOURNAL != 0 {
            FileSystemKind::Ext3
        } else {
            FileSystemKind::Ext2
        }
    }

    /// Whether a bit of a block bitmap is known to stand for one block.
    pub(super) fn has_plain_bitmaps(&self) -> bool {
        // SPARSE_SUPER to EXTRA_ISIZE, QUOTA, METADATA_CSUM, PROJECT, VERITY, ORPHAN_PRESENT.
        const KNOWN: u32 = 0x7f | 0x100 | METADATA_CSUM | 0x2000 | 0x8000 | 0x10000;
        self.ro_compat & !KNOWN == 0 && self.blocks_per_group <= self.block * 8
    }

    pub(super) fn needs_replay(&self) -> bool {
        self.incompat & incompat::RECOVER != 0
    }

    /// Whether directory entries have the types of their files.
    pub(super) fn has_file_types(&self) -> bool {
        self.incompat & incompat::FILE_TYPES != 0
    }

    pub(super) fn errors(&self) -> Option<&'static str> {
        const ERROR: u16 = 2;
        (self.state & ERROR != 0 || self.errors != 0).then_some("the guest found errors in it")
    }

    pub(super) fn doubt(&self) -> Option<&'static str> {
        const VALID: u16 = 1;
        const ORPHANS: u16 = 4;
        if self.needs_replay() {
            Some(
                "its journal has to be replayed: the guest has it in use, or did not unmount it in order",
            )
        } else if let Some(errors) = self.errors() {
            Some(errors)
        } else if self.state & VALID == 0 || self.state & ORPHANS != 0 {
            Some("the guest has it in use, or did not unmount it in order")
        } else {
            None
        }
    }

    /// The bytes of a group descriptor that hold the block number of its inode table: (offset on
    /// the volume, length).
    pub(super) fn descriptor_of(&self, group: u64) -> (u64, usize) {
        let per_block = self.block / self.descriptor;
        let (block, within) = (group / per_block, group % per_block * self.descriptor);
        let is_meta = self.incompat & incompat::META_BG != 0 && block >= self.first_meta_bg.max(1);
        let place = if is_meta {
            // A meta group stores its own descriptors, at the start of its first group.
            let first_group = block * per_block;
            let start = self
                .first_data_block
                .saturating_add(first_group.saturating_mul(self.blocks_per_group));
            start.saturating_add(self.has_backup(first_group).into())
        } else {
            // They follow the superblock, which with bigalloc need not be in the first data block.
            1024 / self.block + 1 + block
        };
        (place.saturating_mul(self.block).saturating_add(within), self.descriptor as usize)
    }

    /// Whether a group begins with a copy of the superblock. Only called for meta groups beyond the
    /// first.
    fn has_backup(&self, group: u64) -> bool {
        let power_of = |base: u64| {
            let mut n = group;
            while n > 1 && n.is_multiple_of(base) {
                n /= base;
            }
            n == 1
        };
        if self.compat & SPARSE_SUPER2 != 0 {
            return self.backup_groups.contains(&group);
        }
        self.ro_compat & SPARSE_SUPER == 0 || power_of(3) || power_of(5) || power_of(7)
    }
}
