//! A disk file that is written from a recovery point while a guest uses it.
//!
//! A map beside the file has one bit for each block that the file holds. Other blocks are read from the
//! recovery point. A bit becomes durable only after its block, and a guest's write returns only after
//! both: the guest outlives a crash of the agent, so it must lose nothing that was confirmed.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_disk::{DiskError, DiskWriter, ReadDisk};
use outrider_files::PointDisk;
use parking_lot::Mutex;

use super::iscsi::LogicalUnit;

/// Bytes that one bit stands for.
const BLOCK_BYTES: u64 = 1 << 20;
/// Blocks that are fetched together.
const BLOCKS_PER_STEP: u64 = 4;
/// Bytes that are copied between two flushes. A guest's write waits for those before it.
const FLUSH_INTERVAL_BYTES: u64 = 32 << 20;

/// The disk at the recovery point.
pub trait HydrationSource: ReadDisk {
    /// Whether a range is known to hold only zeros.
    fn is_hole(&self, range: Range<u64>) -> bool;
}

impl HydrationSource for PointDisk {
    fn is_hole(&self, range: Range<u64>) -> bool {
        let len = range.end - range.start;
        self.extent(range.start, len).is_ok_and(|extent| extent == (len, false))
    }
}

/// The path of an image's map.
pub fn map_path(image: &Path) -> PathBuf {
    image.with_added_extension("copied")
}

/// A disk that is being hydrated. All its calls block.
pub struct HydratingDisk {
    image: PathBuf,
    size: u64,
    source: Mutex<Arc<dyn HydrationSource>>,
    state: Mutex<State>,
}

struct State {
    map: Vec<u8>,
    /// The bytes of the map that are not durable, and the bytes of the disk that they stand for.
    unsaved: Option<Range<usize>>,
    unflushed: u64,
    /// Opened at the first use: the hypervisor opens the image, too, while it defines the VM.
    writer: Option<DiskWriter>,
    closed: bool,
}

impl State {
    fn has(&self, block: u64) -> bool {
        self.map[(block / 8) as usize] & 1 << (block % 8) != 0
    }

    fn mark(&mut self, block: u64) {
        let at = (block / 8) as usize;
        self.map[at] |= 1 << (block % 8);
        let known = self.unsaved.take().unwrap_or(at..at);
        self.unsaved = Some(known.start.min(at)..known.end.max(at + 1));
    }
}

impl HydratingDisk {
    /// Creates the map of an empty image.
    pub fn begin(image: &Path, size: u64) -> Result<(), DiskError> {
        let path = map_path(image);
        let empty = vec![0; size.div_ceil(BLOCK_BYTES * 8) as usize];
        let written =
            outrider_process::io::fs::write_atomic(&path, &empty).map_err(io::Error::other);
        written.map_err(failed("write", &path))
    }

    /// Opens an image and its map.
    pub fn open(image: &Path, source: Arc<dyn HydrationSource>) -> Result<Self, DiskError> {
        let size = source.info().size;
        let map = load(image, size)?;
        let state = State { map, unsaved: None, unflushed: 0, writer: None, closed: false };
        Ok(Self { image: image.to_owned(), size, source: source.into(), state: state.into() })
    }

    /// Continues with the access to storage of another attempt.
    pub fn read_from(&self, source: Arc<dyn HydrationSource>) {
        *self.source.lock() = source;
    }

    /// The number of bytes that are not copied yet.
    pub fn remaining_bytes(&self) -> u64 {
        let copied: u64 = self.state.lock().map.iter().map(|b| u64::from(b.count_ones())).sum();
        self.size.min(self.size.div_ceil(BLOCK_BYTES).saturating_sub(copied) * BLOCK_BYTES)
    }

    /// The arguments for [`Self::copy`] that cover the disk.
    pub fn steps(&self) -> Range<u64> {
        0..self.size.div_ceil(BLOCK_BYTES * BLOCKS_PER_STEP)
    }

    /// Copies what the file lacks of one part of the disk.
    pub fn copy(&self, step: u64) -> Result<(), DiskError> {
        let blocks = step * BLOCKS_PER_STEP
            ..((step + 1) * BLOCKS_PER_STEP).min(self.size.div_ceil(BLOCK_BYTES));
        let state = self.state.lock();
        if blocks.clone().all(|block| state.has(block)) {
            return Ok(());
        }
        drop(state);
        let range = self.bytes_of(blocks.start).start..self.bytes_of(blocks.end - 1).end;
        let is_hole = self.source().is_hole(range.clone());
        let bytes = if is_hole { Vec::new() } else { self.fetch(range)? };
        self.change(|state| {
            let mut parts = bytes.chunks(BLOCK_BYTES as usize);
            for block in blocks {
                self.put(state, block, parts.next().unwrap_or_default())?;
            }
            if state.unflushed >= FLUSH_INTERVAL_BYTES { self.commit(state) } else { Ok(()) }
        })
    }

    /// Makes everything durable that was copied.
    pub fn flush(&self) -> Result<(), DiskError> {
        if self.state.lock().closed {
            return Ok(());
        }
        self.change(|state| self.commit(state))
    }

    /// Closes a file that was flushed, and fails all further reads and writes.
    pub fn close(&self) -> Result<(), DiskError> {
        let mut state = self.state.lock();
        state.closed = true;
        state.writer.take().map_or(Ok(()), DiskWriter::close)
    }

    fn source(&self) -> Arc<dyn HydrationSource> {
        self.source.lock().clone()
    }

    fn bytes_of(&self, block: u64) -> Range<u64> {
        block * BLOCK_BYTES..((block + 1) * BLOCK_BYTES).min(self.size)
    }

    /// Never called under the lock: it waits while storage is unavailable.
    fn fetch(&self, range: Range<u64>) -> Result<Vec<u8>, DiskError> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.source().read_at(range.start, &mut bytes).map(|()| bytes)
    }

    /// Stores a block of the recovery point, unless the file has that block. Empty bytes are zeros.
    fn put(&self, state: &mut State, block: u64, bytes: &[u8]) -> Result<(), DiskError> {
        if state.has(block) {
            return Ok(());
        }
        let (range, writer) = (self.bytes_of(block), self.writer(state)?);
        // A write that was never confirmed may have left bytes here.
        match outrider_proto::seal::is_zero(bytes) {
            true => writer.write_zeroes(range.start, range.end - range.start)?,
            false => writer.write_at(range.start, bytes)?,
        }
        state.unflushed += bytes.len() as u64;
        state.mark(block);
        Ok(())
    }

    fn commit(&self, state: &mut State) -> Result<(), DiskError> {
        self.writer(state)?.flush()?;
        state.unflushed = 0;
        let Some(unsaved) = state.unsaved.clone() else { return Ok(()) };
        let path = map_path(&self.image);
        let save = || {
            let mut file = File::options().write(true).open(&path)?;
            file.seek(SeekFrom::Start(unsaved.start as u64))?;
            file.write_all(&state.map[unsaved])?;
            file.sync_data()
        };
        save().map_err(failed("write", &path))?;
        state.unsaved = None;
        Ok(())
    }

    /// Runs an operation on the file. After a failure, only what was durable counts.
    fn change<T>(
        &self,
        operation: impl FnOnce(&mut State) -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(failed("use", &self.image)(io::Error::other("it is no longer exported")));
        }
        if state.writer.is_none() && state.unsaved.is_some() {
            (state.map, state.unsaved) = (load(&self.image, self.size)?, None);
        }
        operation(&mut state).inspect_err(|_| state.writer = None)
    }

    fn writer<'s>(&self, state: &'s mut State) -> Result<&'s mut DiskWriter, DiskError> {
        let writer = state.writer.take().map_or_else(|| DiskWriter::open(&self.image), Ok)?;
        Ok(state.writer.insert(writer))
    }
}

impl LogicalUnit for HydratingDisk {
    fn size(&self) -> u64 {
        self.size
    }

    fn sectors(&self) -> (u32, u32) {
        let source = self.source();
        (source.info().logical_sector, source.info().physical_sector)
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let end = offset + buf.len() as u64;
        let within =
            |range: &Range<u64>| (range.start - offset) as usize..(range.end - offset) as usize;
        let mut missing = Vec::new();
        self.change(|state| {
            for block in offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES) {
                let part = (block * BLOCK_BYTES).max(offset)..((block + 1) * BLOCK_BYTES).min(end);
                match state.has(block) {
                    true => self.writer(state)?.read_at(part.start, &mut buf[within(&part)])?,
                    false => missing.push(part),
                }
            }
            Ok(())
        })?;
        missing
            .iter()
            .try_for_each(|part| self.source().read_at(part.start, &mut buf[within(part)]))
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let end = offset + bytes.len() as u64;
        let blocks = offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES);
        // A block that the write covers only in part is copied first.
        let is_part =
            |block: u64| self.bytes_of(block).start < offset || self.bytes_of(block).end > end;
        let mut fetched: Option<(u64, Vec<u8>)> = None;
        loop {
            let lacking = self.change(|state| {
                if let Some((block, bytes)) = &fetched {
                    self.put(state, *block, bytes)?;
                }
                let lacking = blocks.clone().find(|block| is_part(*block) && !state.has(*block));
                if lacking.is_none() {
                    self.writer(state)?.write_at(offset, bytes)?;
                    for block in blocks.clone() {
                        if !state.has(block) {
                            state.mark(block);
                        }
                    }
                    self.commit(state)?;
                }
                Ok(lacking)
            })?;
            let Some(block) = lacking else { return Ok(()) };
            fetched = Some((block, self.fetch(self.bytes_of(block))?));
        }
    }
}

fn load(image: &Path, size: u64) -> Result<Vec<u8>, DiskError> {
    let path = map_path(image);
    let fits = |map: Vec<u8>| match map.len() as u64 == size.div_ceil(BLOCK_BYTES * 8) {
        true => Ok(map),
        false => Err(io::Error::other("its length does not fit the disk")),
    };
    std::fs::read(&path).and_then(fits).map_err(failed("read", &path))
}

fn failed(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DiskError + use<> {
    let path = path.to_owned();
    move |source| DiskError::Io { path, op, source }
}

#[cfg(test)]
mod tests {
    use outrider_disk::{DiskFormat, DiskInfo, DiskKind, NewDisk, RangeSet};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    struct Bytes(DiskInfo, Vec<u8>);

    impl ReadDisk for Bytes {
        fn info(&self) -> &DiskInfo {
            &self.0
        }

        fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
            buf.copy_from_slice(&self.1[offset as usize..][..buf.len()]);
            Ok(())
        }

        fn allocated(&self) -> Result<RangeSet, DiskError> {
            Ok(RangeSet::single(0, self.0.size))
        }
    }

    impl HydrationSource for Bytes {
        fn is_hole(&self, range: Range<u64>) -> bool {
            outrider_proto::seal::is_zero(&self.1[range.start as usize..range.end as usize])
        }
    }

    #[test]
    fn a_guest_keeps_every_confirmed_write_through_copies_and_crashes() {
        const SIZE: usize = (13 << 20) + 1536;
        let mut expected = vec![0; SIZE];
        blake3::Hasher::new().finalize_xof().fill(&mut expected);
        expected[3 << 20..9 << 20].fill(0);
        let point = Arc::new(Bytes(DiskInfo::raw(SIZE as u64), expected));
        for seed in 0..6 {
            let (mut random, mut expected) = (StdRng::seed_from_u64(seed), point.1.clone());
            let dir = tempfile::tempdir().expect("a folder");
            let image = dir.path().join("os.vhdx");
            let new = NewDisk::of(DiskFormat::Vhdx, DiskKind::Dynamic, SIZE as u64);
            let mut writer = DiskWriter::create(&image, &new).expect("created");
            // As a write that was never confirmed leaves it.
            writer.write_at(5 << 20, &[7; 512]).and_then(|()| writer.close()).expect("written");
            HydratingDisk::begin(&image, SIZE as u64).expect("created");
            let open = || HydratingDisk::open(&image, point.clone()).expect("opened");
            let mut disk = open();
            for round in 1..=30 {
                let at = random.random_range(0..SIZE / 512) * 512;
                let len = (512 << random.random_range(0..13)).min(SIZE - at);
                match random.random_range(0..8) {
                    0 => disk.copy(random.random_range(disk.steps())).expect("copied"),
                    // Dropping the writer is a crash.
                    1 => disk = open(),
                    2 => assert!(disk.change(|_| load(&image, 0)).is_err(), "a failure"),
                    3..=5 => {
                        expected[at..at + len].fill(round);
                        disk.write(at as u64, &expected[at..at + len]).expect("written");
                    }
                    _ => {
                        let mut read = vec![1; len];
                        disk.read(at as u64, &mut read).expect("read");
                        assert!(read == expected[at..at + len], "seed {seed}, round {round}");
                    }
                }
            }
            disk.steps().try_for_each(|step| disk.copy(step)).expect("copied");
            disk.flush().and_then(|()| disk.close()).expect("closed");
            assert_eq!((open().remaining_bytes(), disk.write(0, &[0; 512]).is_err()), (0, true));
            let mut whole = vec![1; SIZE];
            outrider_disk::open_disk(&image).and_then(|d| d.read_at(0, &mut whole)).expect("read");
            assert!(whole == expected, "seed {seed}");
        }
    }
}
