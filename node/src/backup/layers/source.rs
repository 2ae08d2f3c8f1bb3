//! A frozen disk that is open only while it is read: a VM may have fifty checkpoints of many disks,
//! each with all files below it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use outrider_disk::{DiskError, DiskInfo, RangeSet, ReadDisk};
use outrider_proto::journal::FileStamp;
use parking_lot::Mutex;

use crate::job::sources::{SourceDisk, SourceSet};

/// A disk as a checkpoint froze it. When it is opened again, its files must be unchanged; otherwise
/// reads fail.
pub(super) struct LayerDisk {
    sources: SourceSet,
    leaf: PathBuf,
    info: DiskInfo,
    stamps: Vec<FileStamp>,
    open: Mutex<Option<Arc<SourceDisk>>>,
}

impl LayerDisk {
    /// Creates the layer for the disk `opened`, without keeping it open.
    pub(super) fn of(sources: SourceSet, leaf: PathBuf, opened: &SourceDisk) -> Self {
        let (info, stamps) = (opened.info().clone(), opened.stamps());
        Self { sources, leaf, info, stamps, open: Mutex::new(None) }
    }

    pub(super) fn leaf(&self) -> &std::path::Path {
        &self.leaf
    }

    /// The stamps of its files when it was first opened, leaf first.
    pub(super) fn stamps(&self) -> &[FileStamp] {
        &self.stamps
    }

    /// Closes it until it is read again.
    pub(super) fn close(&self) {
        self.open.lock().take();
    }

    /// The ranges whose contents come from its first `count` files. Blocks.
    pub(super) fn decided(&self, count: usize) -> Result<RangeSet, DiskError> {
        self.opened()?.decided(count)
    }

    fn opened(&self) -> Result<Arc<SourceDisk>, DiskError> {
        let mut open = self.open.lock();
        if let Some(disk) = &*open {
            return Ok(disk.clone());
        }
        let disk = Arc::new(self.sources.open(&self.leaf)?);
        if disk.stamps() != self.stamps || disk.info() != &self.info {
            return Err(DiskError::Io {
                path: self.leaf.clone(),
                op: "read",
                source: io::Error::other(
                    "a file of the frozen chain was modified during the backup",
                ),
            });
        }
        *open = Some(disk.clone());
        Ok(disk)
    }
}

impl ReadDisk for LayerDisk {
    fn info(&self) -> &DiskInfo {
        &self.info
    }
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.opened()?.read_at(offset, buf)
    }
    fn allocated(&self) -> Result<RangeSet, DiskError> {
        self.opened()?.allocated()
    }
}
