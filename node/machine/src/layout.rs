//! Saves where the volumes lie on their disks, and what else the machine needs to boot. Blocks.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use outrider_disk::RangeSet;
use outrider_disk::block_file::ByteSource;
use outrider_hypervisor::layout::{
    DiskLayout, Extent, LAYOUT_FILE, METADATA_FILE, MachineLayout, RaidArray, RaidGeometry,
};

use crate::frozen::FrozenVolume;

/// Partition tables and boot loaders lie this close to an end of the space that no partition has.
const EDGE_BYTES: u64 = 2 << 20;
const READ_BYTES: u64 = 1 << 20;

/// A disk or an array that is in use.
pub(crate) struct LiveDisk {
    /// With the extents of the volumes.
    pub(crate) layout: DiskLayout,
    pub(crate) device: Box<dyn ByteSource>,
    /// All that has an owner: the partitions, or a disk without a table.
    pub(crate) assigned: RangeSet,
    /// What is needed of that besides the volumes.
    pub(crate) metadata: RangeSet,
    pub(crate) raid: Option<RaidGeometry>,
}

impl LiveDisk {
    fn ranges_to_save(&self) -> RangeSet {
        let (mut ranges, mut volumes) = (self.metadata.clone(), RangeSet::new());
        for gap in RangeSet::single(0, self.layout.size_bytes).subtract(&self.assigned) {
            let len = gap.len.min(EDGE_BYTES);
            ranges.insert(gap.start, len);
            ranges.insert(gap.end() - len, len);
        }
        self.layout.extents.iter().for_each(|it| volumes.insert(it.disk_offset, it.len));
        ranges.subtract(&volumes)
    }

    /// Returns a hash of these bytes, and of the places of the disk's volumes.
    fn read(&self, ranges: &RangeSet, to: &mut impl Write) -> io::Result<blake3::Hash> {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&serde_json::to_vec(&self.layout)?);

        for range in ranges.iter() {
            for offset in (range.start..range.end()).step_by(READ_BYTES as usize) {
                let mut bytes = vec![0; (range.end() - offset).min(READ_BYTES) as usize];
                self.device.read_exact_at(offset, &mut bytes)?;
                hasher.update(&bytes);
                to.write_all(&bytes)?;
            }
        }
        Ok(hasher.finalize())
    }
}

/// The files of a layout in the scratch folder. They are removed with it, or overwritten after a crash.
pub(crate) struct SavedLayout {
    layout: MachineLayout,
    metadata_bytes: u64,
    /// One for each disk, as it was read.
    hashes: Vec<blake3::Hash>,
    folder: PathBuf,
}

impl SavedLayout {
    /// Adds the disks to `layout`. Their metadata cannot be frozen, so a second read has to give the same bytes.
    pub(crate) fn save(
        layout: MachineLayout,
        disks: Vec<LiveDisk>,
        scratch: &Path,
    ) -> io::Result<Self> {
        fs::create_dir_all(scratch)?;
        let processors = std::thread::available_parallelism()?.get() as u32;
        let mut saved = Self {
            layout: MachineLayout { processors, ..layout },
            metadata_bytes: 0,
            hashes: Vec::new(),
            folder: scratch.to_owned(),
        };
        let mut file = File::create(scratch.join(METADATA_FILE))?;
        for mut disk in disks {
            let ranges = disk.ranges_to_save();
            let hash = disk.read(&ranges, &mut file)?;
            if hash != disk.read(&ranges, &mut io::sink())? {
                return Err(io::Error::other(format!(
                    "{} changed while it was read",
                    disk.layout.name
                )));
            }

            saved.hashes.push(hash);
            for range in ranges {
                disk.layout.extents.push(Extent {
                    volume: None,
                    source_offset: saved.metadata_bytes,
                    disk_offset: range.start,
                    len: range.len,
                });
                saved.metadata_bytes += range.len;
            }
            disk.layout.extents.sort_by_key(|it| it.disk_offset);
            match (disk.layout, disk.raid) {
                (device, Some(geometry)) => {
                    saved.layout.arrays.push(RaidArray { device, geometry });
                }
                (device, None) => saved.layout.disks.push(device),
            }
        }
        // Written back later, it would fill the snapshot of its volume.
        file.sync_all()?;
        fs::write(scratch.join(LAYOUT_FILE), serde_json::to_vec(&saved.layout)?)?;
        Ok(saved)
    }

    /// Whether these disks still are as they were saved. One that cannot be read is not.
    #[cfg(target_os = "linux")]
    pub(crate) fn matches(&self, disks: &[LiveDisk]) -> bool {
        let hash = |disk: &LiveDisk| disk.read(&disk.ranges_to_save(), &mut io::sink()).ok();
        disks.iter().map(hash).eq(self.hashes.iter().copied().map(Some))
    }

    /// The names and paths of its files, unless a volume was resized before it was frozen.
    pub(crate) fn files(&self, volumes: &[FrozenVolume]) -> io::Result<Vec<(String, PathBuf)>> {
        let size_of = |source: Option<&str>| match source {
            Some(slot) => {
                Some(volumes.iter().find(|it| it.name.to_string_lossy() == slot)?.info.size)
            }
            None => Some(self.metadata_bytes),
        };
        self.layout.check(size_of).map_err(io::Error::other)?;
        Ok([LAYOUT_FILE, METADATA_FILE]
            .map(|name| (name.to_owned(), self.folder.join(name)))
            .into())
    }
}

impl Drop for SavedLayout {
    fn drop(&mut self) {
        for name in [LAYOUT_FILE, METADATA_FILE] {
            let _ = fs::remove_file(self.folder.join(name));
        }
    }
}
