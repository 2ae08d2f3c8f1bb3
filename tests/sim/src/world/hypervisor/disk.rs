//! Virtual disks. Each block is one chunk. The disk is sparse, so that a few blocks need several leaf pages.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_disk::{ByteRange, DiskError, DiskInfo, DiskKind, RangeSet, ReadDisk};
use outrider_hypervisor::{FrozenSource, NewDisk};
use outrider_proto::ids::CheckpointId;
use outrider_proto::page::FANOUT;

use crate::storage::backup::{CHUNK_SIZE, CHUNKS_PER_LEAF, chunk_of, content_of};
use crate::world::vms::{Image, LARGE_BLOCKS, Vms};

const BLOCK_BYTES: u64 = CHUNK_SIZE as u64;
/// With two reads at a time, a large disk takes a little more than three days.
const LARGE_READ_TIME: Duration = Duration::from_secs(73 * 60);
/// Hyper-V gives the file of every checkpoint this block size.
const DIFFERENCING_BLOCK_BYTES: u32 = 2 << 20;
pub(super) const LARGE_MERGE_TIME: Duration = Duration::from_secs(2 * 3600);

pub(super) fn offset_of(block: usize) -> u64 {
    (block / CHUNKS_PER_LEAF * FANOUT + block % CHUNKS_PER_LEAF) as u64 * BLOCK_BYTES
}

/// Size of a disk with so many blocks, bytes.
pub(in crate::world) fn size(blocks: usize) -> u64 {
    offset_of(blocks - 1) + BLOCK_BYTES
}

pub(super) fn ranges(blocks: impl Iterator<Item = usize>) -> RangeSet {
    blocks.map(|block| ByteRange::new(offset_of(block), BLOCK_BYTES)).collect()
}

pub(super) fn missing(path: &Path) -> DiskError {
    DiskError::Io { path: path.to_owned(), op: "read", source: io::ErrorKind::NotFound.into() }
}

/// A disk that is open for reading.
pub(super) struct OpenDisk {
    /// Its files with their properties, leaf first.
    chain: Vec<(PathBuf, DiskInfo)>,
    blocks: Vec<u64>,
    /// Reads fail once this checkpoint is gone.
    pub(super) checkpoint: Option<(Arc<Vms>, CheckpointId)>,
}

impl OpenDisk {
    pub(super) fn new(image: PathBuf, info: DiskInfo, blocks: Vec<u64>) -> Self {
        Self { chain: vec![(image, info)], blocks, checkpoint: None }
    }

    /// Puts the file of an administrator's checkpoint on top.
    pub(super) fn add_child(&mut self, file: PathBuf) {
        let info = DiskInfo {
            kind: DiskKind::Differencing,
            block_size: DIFFERENCING_BLOCK_BYTES,
            ..self.info().clone()
        };
        self.chain.insert(0, (file, info));
    }
}

impl ReadDisk for OpenDisk {
    fn info(&self) -> &DiskInfo {
        &self.chain[0].1
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        if let Some((vms, id)) = &self.checkpoint
            && !vms.instances.lock().iter().any(|vm| vm.checkpoints.contains_key(id))
        {
            return Err(missing(&self.chain[0].0));
        }
        assert_eq!(offset % BLOCK_BYTES, 0, "reads begin at a chunk");
        buf.fill(0);
        for (block, content) in self.blocks.iter().enumerate() {
            let start =
                offset_of(block).checked_sub(offset).and_then(|at| usize::try_from(at).ok());
            if let Some(chunk) =
                start.and_then(|start| buf.get_mut(start..start + CHUNK_SIZE as usize))
            {
                chunk.copy_from_slice(&chunk_of(*content));
            }
        }
        Ok(())
    }

    fn wait_before(&self, _bytes: u64) -> Duration {
        if self.blocks.len() == LARGE_BLOCKS { LARGE_READ_TIME } else { Duration::ZERO }
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        Ok(ranges(0..self.blocks.len()))
    }
}

impl FrozenSource for OpenDisk {
    fn files(&self) -> Vec<PathBuf> {
        self.chain.iter().map(|(file, _)| file.clone()).collect()
    }

    fn own_file(&self) -> Option<(PathBuf, DiskInfo)> {
        self.chain.last().cloned()
    }
}

/// A disk that a restore writes. Its file is empty until it is finished.
pub(super) struct RestoredDisk {
    pub(super) path: PathBuf,
    pub(super) image: Image,
}

impl NewDisk for RestoredDisk {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        assert_eq!(
            offset,
            offset_of(self.image.blocks.len()),
            "blocks are restored in order, to their places"
        );
        self.image.blocks.extend(bytes.chunks(CHUNK_SIZE as usize).map(content_of));
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), DiskError> {
        let Self { path, image } = *self;
        // Writing to an open file that was removed does not bring it back.
        if !path.exists() {
            return Ok(());
        }
        image.write(&path).map_err(|source| DiskError::Io { path, op: "write", source })
    }
}
