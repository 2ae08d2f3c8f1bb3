//! The file of a virtual disk.

use std::io;
use std::path::Path;

use outrider_disk::{DiskInfo, DiskKind};
use outrider_proto::manifest::DiskManifest;
use serde::{Deserialize, Serialize};

use super::write_json;

/// What the file of a disk holds.
#[derive(Serialize, Deserialize)]
pub(in crate::world) struct Image {
    pub(in crate::world) layout: ImageLayout,
    /// A number for each block.
    pub(in crate::world) blocks: Vec<u64>,
}

/// How an image stores its blocks. A guest sees nothing of it.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(in crate::world) struct ImageLayout {
    pub(in crate::world) is_fixed: bool,
    pub(in crate::world) block_bytes: u32,
}

impl Image {
    pub(in crate::world) fn read(path: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&std::fs::read(path)?)?)
    }

    pub(in crate::world) fn write(&self, path: &Path) -> io::Result<()> {
        write_json(path, self)
    }
}

impl ImageLayout {
    pub(in crate::world) const FIXED: Self = Self { is_fixed: true, block_bytes: 1 << 20 };
    pub(in crate::world) const DYNAMIC: Self = Self { is_fixed: false, block_bytes: 32 << 20 };

    pub(in crate::world) fn of(disk: &DiskManifest) -> Self {
        Self { is_fixed: disk.fixed, block_bytes: disk.block_size }
    }

    pub(in crate::world) fn info(self, size_bytes: u64) -> DiskInfo {
        let kind = if self.is_fixed { DiskKind::Fixed } else { DiskKind::Dynamic };
        DiskInfo { kind, block_size: self.block_bytes, ..DiskInfo::raw(size_bytes) }
    }
}
