//! Writes a tree of chunks to a sparse disk file. Every chunk is checked against its id, and holes
//! are not written.
//!
//! Three stages run at once: `leaves` cuts the tree into parts, `fetch` decrypts several parts, each
//! into the buffer that is then written, and `writer` starts them in ascending order. Out of order,
//! a hard disk would seek, and NTFS would first fill each gap with zeros.

mod existing;
mod fetch;
mod leaves;
mod pause;
mod writer;

pub(crate) use self::existing::{DifferingRanges, ExistingDisk};
pub(crate) use self::pause::Pause;

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, future};
use outrider_disk::{DiskError, RangeSet};
use outrider_hypervisor::NewDisk;
use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::DiskManifest;
use outrider_proto::seal::SealError;
use outrider_repository::get_one;
use tokio::sync::{mpsc, watch};

use self::fetch::PartFetcher;
use self::leaves::LeafCursor;
use crate::pipeline::{JobCounters, PoolError};
use crate::restore::write::old_disk::OldDisk;
use crate::restore::{RestoreError, RestoreReader, remove_file};

/// Parts that are being fetched or wait for the disk, beside the one that is written next.
const PARTS_IN_FLIGHT: usize = 6;

/// Fetches and decrypts one chunk.
pub(crate) async fn open_chunk(
    reader: &RestoreReader,
    id: ChunkId,
) -> Result<Vec<u8>, RestoreError> {
    let record = get_one(&*reader.store, id).await?;
    if record.id() != id {
        return Err(SealError::WrongContent { id }.into());
    }

    let sealer = reader.sealer.clone();
    Ok(reader.pool.run(move || sealer.open(&record)).await??)
}

/// What a restore of a VM needs beyond an export of its disk.
#[derive(Default)]
pub(crate) struct WriteOptions {
    pub(crate) marks: Option<DurabilityMarks>,
    /// The disk that is replaced.
    pub(crate) old: Option<OldDisk>,
    /// Only the chunks that differ from this disk are written.
    pub(crate) existing: Option<ExistingDisk>,
    /// The caller owns the file or device, which stays after a failure.
    pub(crate) is_borrowed: bool,
    /// May end the writing early, without an error. The file then stays, and is durable.
    pub(crate) pause: Arc<Pause>,
}

/// Reports how far a disk is durable, so that it can be continued after a crash.
pub(crate) struct DurabilityMarks {
    /// Shortest time between two reports. Each waits for the disk.
    pub(crate) every: Duration,
    /// All leaf pages below this number are durable. Once it is above zero, the file also stays if the
    /// writing is dropped, as it is when the agent shuts down.
    pub(crate) durable: watch::Sender<u64>,
}

/// Writes a disk to the new file that `create` makes, and removes the file after a failure. For a
/// differencing disk, only chunks that differ from the tree `parent` are written. Returns the number
/// of bytes written.
pub(crate) async fn write(
    reader: &RestoreReader,
    disk: &DiskManifest,
    parent: Option<ChunkId>,
    chunk_size: u32,
    path: &Path,
    create: impl FnOnce() -> Result<Box<dyn NewDisk>, DiskError> + Send + 'static,
) -> Result<u64, RestoreError> {
    let begin = move || Ok((create()?, 0));
    write_rest(reader, disk, parent, chunk_size, path, begin, WriteOptions::default()).await
}

/// Like [`write`], but `begin` may also open a file that an earlier process has written up to a leaf
/// page, whose number it returns.
pub(crate) async fn write_rest(
    reader: &RestoreReader,
    disk: &DiskManifest,
    parent: Option<ChunkId>,
    chunk_size: u32,
    path: &Path,
    begin: impl FnOnce() -> Result<(Box<dyn NewDisk>, u64), DiskError> + Send + 'static,
    options: WriteOptions,
) -> Result<u64, RestoreError> {
    // The last layer is the whole disk at the point itself.
    let Some(layer) = disk.layers.last() else {
        return Err(RestoreError::NoLayers { slot: disk.slot.clone() });
    };

    let (output, first_leaf) = reader.pool.run(begin).await??;
    let mut partial_file = (!options.is_borrowed).then(|| PartialFileGuard::new(path));
    if let Some((guard, marks)) = partial_file.as_mut().zip(options.marks.as_ref()) {
        guard.durable_leaves = Some(marks.durable.subscribe());
    }

    let (sender, receiver) = mpsc::channel(PARTS_IN_FLIGHT);
    let writing =
        writer::start(output, path.to_owned(), receiver, options.marks, reader.pool.buffers.get());

    let all_leaves = || LeafCursor::new(reader, disk.size, chunk_size, layer.root, parent);
    let leaves = all_leaves().over(options.existing).until(options.pause);
    let fetcher = PartFetcher::new(reader, options.old);
    let fetching = fetcher.fetch_all(leaves, first_leaf, &sender);
    let counting = count_earlier_work(reader, all_leaves(), first_leaf).boxed();
    let fetched = tokio::select! {
        fetched = future::try_join(fetching, counting) => fetched.map(drop),
        () = sender.closed() => Ok(()),
    };
    drop(sender);

    let written = writing.await;
    if let Some(guard) = &mut partial_file {
        // Nothing continues a disk that has failed.
        guard.durable_leaves = None;
    }

    // A failed write also ends the fetching side, so its error comes first.
    let written_bytes = written.map_err(|_| PoolError)??;
    fetched?;
    let written_bytes = written_bytes.ok_or(PoolError)?;

    if let Some(partial_file) = partial_file {
        partial_file.keep();
    }
    Ok(written_bytes)
}

/// Counts the data below `first_leaf` as done. As bytes read, it would inflate the rate from which the
/// time left is estimated.
async fn count_earlier_work(
    reader: &RestoreReader,
    leaves: LeafCursor,
    first_leaf: u64,
) -> Result<(), RestoreError> {
    let written_bytes = leaves.counting().before(first_leaf).total_progress(reader).await?;
    JobCounters::add(&reader.stats.adopted_pages, first_leaf);
    JobCounters::add(&reader.stats.adopted_bytes, written_bytes);
    Ok(())
}

/// Runs `work`, and finds out meanwhile how much of these disks there is to read, each with the tree of its
/// parent.
pub(crate) async fn counted<T>(
    reader: &RestoreReader,
    disks: Vec<(DiskManifest, Option<ChunkId>)>,
    chunk_size: u32,
    work: impl Future<Output = T>,
) -> T {
    let counting = async {
        // Writing meets the same error, and reports it.
        if let Ok(total_bytes) = total_progress(reader, &disks, chunk_size).await {
            JobCounters::set(&reader.stats.changed_bytes, total_bytes);
        }
        std::future::pending::<Infallible>().await
    };
    tokio::select! {
        done = work => done,
        never = counting => match never {},
    }
}

async fn total_progress(
    reader: &RestoreReader,
    disks: &[(DiskManifest, Option<ChunkId>)],
    chunk_size: u32,
) -> Result<u64, RestoreError> {
    let mut total_bytes = 0;
    for leaves in leaf_cursors(reader, disks, chunk_size) {
        total_bytes += leaves.counting().total_progress(reader).await?;
    }
    Ok(total_bytes)
}

/// An upper bound of the data in these disks, each with the tree of its parent.
pub(crate) async fn data_bytes(
    reader: &RestoreReader,
    disks: &[(DiskManifest, Option<ChunkId>)],
    chunk_size: u32,
) -> u64 {
    let mut total = 0;
    for mut leaves in leaf_cursors(reader, disks, chunk_size) {
        // Writing meets the same error, and reports it.
        while let Ok(Some((leaf, _))) = leaves.next().await {
            total += leaves.bytes_of(leaf);
        }
    }
    total
}

/// Ranges that include all data of a disk. Like [`data_bytes`], it reads no leaf page.
pub(crate) async fn data_ranges(
    reader: &RestoreReader,
    disk: &DiskManifest,
    chunk_size: u32,
) -> RangeSet {
    let mut ranges = RangeSet::new();
    for mut leaves in leaf_cursors(reader, &[(disk.clone(), None)], chunk_size) {
        // Writing meets the same error, and reports it.
        while let Ok(Some((leaf, _))) = leaves.next().await {
            ranges.insert(leaves.start_of(leaf), leaves.bytes_of(leaf));
        }
    }
    ranges
}

/// How much space these disks take in files that allocate whole units of `unit_bytes`. Unlike
/// [`data_bytes`], it reads the leaf pages.
pub(crate) async fn allocated_bytes(
    reader: &RestoreReader,
    disks: &[(DiskManifest, Option<ChunkId>)],
    chunk_size: u32,
    unit_bytes: u64,
) -> u64 {
    let mut total_bytes = 0;

    for leaves in leaf_cursors(reader, disks, chunk_size) {
        let mut leaves = leaves.counting();
        let mut units = AllocatedUnits { unit_bytes, end: 0, total_bytes: 0 };

        // Writing meets the same error, and reports it.
        while let Ok(parts) = leaves.next_window(reader, 0).await
            && !parts.is_empty()
        {
            for chunk in parts.iter().flat_map(|part| &part.chunks) {
                units.add(chunk.offset, chunk.len as u64);
            }
        }
        total_bytes += units.total_bytes;
    }
    total_bytes
}

/// For each disk that has a tree, the leaf pages in which it differs from its parent.
fn leaf_cursors(
    reader: &RestoreReader,
    disks: &[(DiskManifest, Option<ChunkId>)],
    chunk_size: u32,
) -> Vec<LeafCursor> {
    let cursors = disks.iter().filter_map(|(disk, parent)| {
        Some(LeafCursor::new(reader, disk.size, chunk_size, disk.layers.last()?.root, *parent))
    });
    cursors.collect()
}

/// Sums the units that ascending ranges touch.
struct AllocatedUnits {
    unit_bytes: u64,
    /// The end of the last unit so far.
    end: u64,
    total_bytes: u64,
}

impl AllocatedUnits {
    fn add(&mut self, offset: u64, len: u64) {
        let start = self.end.max(offset - offset % self.unit_bytes);
        self.end = self.end.max((offset + len).next_multiple_of(self.unit_bytes));
        self.total_bytes += self.end - start;
    }
}

/// Removes the file on drop, unless it is complete or a later attempt can continue it.
pub(crate) struct PartialFileGuard {
    path: PathBuf,
    is_complete: bool,
    /// See [`DurabilityMarks::durable`].
    durable_leaves: Option<watch::Receiver<u64>>,
}

impl PartialFileGuard {
    pub(crate) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), is_complete: false, durable_leaves: None }
    }

    pub(crate) fn keep(mut self) {
        self.is_complete = true;
    }
}

impl Drop for PartialFileGuard {
    fn drop(&mut self) {
        let is_resumable = self.durable_leaves.as_ref().is_some_and(|leaves| *leaves.borrow() > 0);
        if !self.is_complete && !is_resumable {
            remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use outrider_disk::{
        DiskFormat, DiskKind, DiskWriter, NewDisk as Options, ReadDisk, open_disk,
    };
    use outrider_proto::ids::DiskId;
    use outrider_proto::manifest::{ImageFormat, Layer};

    use super::*;
    use crate::fakes::{MemoryStore, sealer};
    use crate::pipeline::WorkerPool;
    use crate::pipeline::tests::{CHUNK, full, noise};

    /// A disk whose process dies when it writes more after it has reported progress.
    struct Dies {
        disk: DiskWriter,
        crashed: PathBuf,
    }

    impl NewDisk for Dies {
        fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
            if self.crashed.exists() {
                let source = std::io::ErrorKind::Interrupted.into();
                return Err(DiskError::Io { path: self.crashed.clone(), op: "write", source });
            }
            self.disk.write_at(offset, bytes)
        }

        fn sync(&mut self) -> Result<bool, DiskError> {
            self.disk.flush()?;
            // As a crash would leave it: without the mark of a clean end.
            std::fs::copy(self.disk.path(), &self.crashed).expect("copied");
            Ok(true)
        }

        fn finish(self: Box<Self>) -> Result<(), DiskError> {
            self.disk.close()
        }
    }

    /// Sends the length of each write that suits direct I/O.
    struct CountingDisk(std::sync::mpsc::SyncSender<usize>);

    impl NewDisk for CountingDisk {
        fn write_at(&mut self, _: u64, bytes: &[u8]) -> Result<(), DiskError> {
            assert!(bytes.as_ptr().addr().is_multiple_of(4096));
            self.0.send(bytes.len()).expect("the test waits");
            Ok(())
        }

        fn finish(self: Box<Self>) -> Result<(), DiskError> {
            Ok(())
        }
    }

    async fn backed_up(bytes: &[u8]) -> (MemoryStore, RestoreReader, DiskManifest) {
        let store = MemoryStore::default();
        let root = full(&store, bytes).await;
        let pool = WorkerPool::new(2, 4 << 20);
        let reader = RestoreReader {
            store: Arc::new(store.clone()),
            sealer: sealer(),
            pool,
            stats: Default::default(),
        };
        let disk = DiskManifest {
            disk_id: DiskId::random(),
            slot: "0".into(),
            file_name: "os.vhdx".into(),
            size: bytes.len() as u64,
            logical_sector: 512,
            physical_sector: 4096,
            block_size: 1 << 20,
            fixed: false,
            layers: vec![Layer { root_level: root.level, root: root.id }],
            excluded: vec![],
            format: ImageFormat::default(),
        };
        (store, reader, disk)
    }

    /// Asks for a pause when it gets its first write.
    struct PausingDisk(DiskWriter, Arc<Pause>);

    impl NewDisk for PausingDisk {
        fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
            self.1.request("hv2".into());
            self.0.write_at(offset, bytes)
        }

        fn finish(self: Box<Self>) -> Result<(), DiskError> {
            self.0.close()
        }
    }

    #[tokio::test]
    async fn a_paused_disk_is_continued_and_no_byte_is_written_twice() {
        // More leaf pages than are read ahead, each with one chunk of data.
        const LEAVES: usize = 26;
        let leaf_bytes = outrider_proto::page::FANOUT * CHUNK as usize;
        let mut bytes = vec![0; LEAVES * leaf_bytes];
        for (seed, leaf) in (1..).zip(bytes.chunks_mut(leaf_bytes)) {
            leaf[..CHUNK as usize].copy_from_slice(&noise(seed, CHUNK as usize));
        }
        let (_store, reader, disk) = backed_up(&bytes).await;
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("os.vhdx");

        let pause = Arc::new(Pause::default());
        let options = Options::of(DiskFormat::Vhdx, DiskKind::Dynamic, disk.size);
        let file = PausingDisk(DiskWriter::create(&path, &options).expect("made"), pause.clone());
        let begin = move || Ok((Box::new(file) as Box<dyn NewDisk>, 0));
        let more = WriteOptions { pause: pause.clone(), ..WriteOptions::default() };
        let first = write_rest(&reader, &disk, None, CHUNK, &path, begin, more).await;
        let next_leaf = pause.next_leaf().expect("it has stopped inside the disk");

        let file = DiskWriter::open(&path).expect("it stays");
        let begin = move || Ok((Box::new(file) as Box<dyn NewDisk>, next_leaf));
        let more = WriteOptions::default();
        let second = write_rest(&reader, &disk, None, CHUNK, &path, begin, more).await;

        let written = first.expect("paused") + second.expect("completed");
        assert_eq!(written, LEAVES as u64 * u64::from(CHUNK));
        let mut restored = vec![0; bytes.len()];
        open_disk(&path).expect("a disk").read_at(0, &mut restored).expect("read");
        assert!(restored == bytes);
    }

    #[tokio::test]
    async fn the_progress_of_a_sparse_disk_counts_its_data_and_not_its_holes() {
        const LEAVES: usize = 12;
        const EARLIER_LEAVES: u64 = 9;
        let chunk_bytes = u64::from(CHUNK);
        let leaf_bytes = outrider_proto::page::FANOUT * CHUNK as usize;
        let mut bytes = vec![0; LEAVES * leaf_bytes];
        for (seed, leaf) in (1..).zip(bytes.chunks_mut(leaf_bytes)) {
            leaf[..CHUNK as usize].copy_from_slice(&noise(seed, CHUNK as usize));
        }
        let (_store, reader, disk) = backed_up(&bytes).await;

        let (sender, _writes) = std::sync::mpsc::sync_channel(LEAVES);
        let begin = || Ok((Box::new(CountingDisk(sender)) as Box<dyn NewDisk>, EARLIER_LEAVES));
        let options = WriteOptions { is_borrowed: true, ..WriteOptions::default() };
        let writing = write_rest(&reader, &disk, None, CHUNK, Path::new(""), begin, options);
        counted(&reader, vec![(disk.clone(), None)], CHUNK, writing).await.expect("written");

        let stats = reader.stats.snapshot();
        let unwritten_bytes = (LEAVES as u64 - EARLIER_LEAVES) * chunk_bytes;
        assert_eq!(stats.changed_bytes, LEAVES as u64 * chunk_bytes);
        assert_eq!(stats.read_bytes, unwritten_bytes);
        assert_eq!(reader.stats.total_bytes(), unwritten_bytes);
    }

    #[tokio::test]
    async fn each_record_is_read_once_and_each_part_is_one_write() {
        let (store, reader, disk) = backed_up(&noise(7, 128 * CHUNK as usize)).await;
        let (sender, writes) = std::sync::mpsc::sync_channel(128);
        let before = store.reads();
        let create = || Ok(Box::new(CountingDisk(sender)) as Box<dyn NewDisk>);
        write(&reader, &disk, None, CHUNK, Path::new(""), create).await.expect("written");
        assert_eq!(Vec::from_iter(writes), [32 * CHUNK as usize; 4]);
        assert_eq!(store.reads() - before, 128 + 1, "the chunks and their page");
    }

    #[tokio::test]
    async fn a_disk_continues_where_it_was_durable_when_the_process_died() {
        // Four leaf pages and a part of a fifth.
        let bytes = noise(7, 4 * 128 * CHUNK as usize + 12_800);
        let (store, reader, disk) = backed_up(&bytes).await;
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("os.vhdx");
        let crashed = dir.path().join("crashed.vhdx");

        let (durable, seen) = watch::channel(0);
        let begin = {
            let path = path.clone();
            let crashed = crashed.clone();
            let new = Options::of(DiskFormat::Vhdx, DiskKind::Dynamic, disk.size);
            move || {
                let disk = DiskWriter::create(&path, &new)?;
                Ok((Box::new(Dies { disk, crashed }) as Box<dyn NewDisk>, 0))
            }
        };
        let marks = DurabilityMarks { every: Duration::ZERO, durable };
        let died = write_rest(
            &reader,
            &disk,
            None,
            CHUNK,
            &path,
            begin,
            WriteOptions {
                marks: Some(marks),
                old: None,
                is_borrowed: false,
                ..Default::default()
            },
        )
        .await;
        died.expect_err("the process died");
        assert!(!path.exists(), "a process that lives removes its own file");
        let from = *seen.borrow();
        assert!((1..5).contains(&from), "{from}");

        let before = reader.stats.snapshot();
        let file = crashed.clone();
        let begin = move || Ok((Box::new(DiskWriter::open(&file)?) as Box<dyn NewDisk>, from));
        let written =
            write_rest(&reader, &disk, None, CHUNK, &crashed, begin, WriteOptions::default()).await;
        let rest = disk.size - from * 128 * u64::from(CHUNK);
        assert_eq!(written.expect("written"), rest, "only what was not durable");

        let after = reader.stats.snapshot();
        assert_eq!(after.read_bytes - before.read_bytes, rest, "the rate is that of this attempt");
        assert_eq!(after.adopted_pages, from);

        let restored = open_disk(&crashed).expect("opens");
        let mut found = vec![0; bytes.len()];
        restored.read_at(0, &mut found).expect("reads");
        assert!(found == bytes, "every byte is that of the recovery point");

        // A target that fails at its first write.
        let new = Options::of(DiskFormat::Vhdx, DiskKind::Dynamic, disk.size);
        let failing = Dies { disk: DiskWriter::create(&path, &new).expect("created"), crashed };
        let before = store.reads();
        write(&reader, &disk, None, CHUNK, &path, || Ok(Box::new(failing)))
            .await
            .expect_err("it fails");
        assert!(store.reads() - before < 4 * 128, "the rest is not fetched");
    }

    #[test]
    fn a_file_that_is_not_sparse_takes_each_block_that_it_touches_once() {
        let allocated = |unit_bytes| {
            let mut units = AllocatedUnits { unit_bytes, end: 0, total_bytes: 0 };
            for (offset, len) in [(0, 1), (5, 1), (31, 2), (200, 1)] {
                units.add(offset, len);
            }
            units.total_bytes
        };
        assert_eq!((allocated(1), allocated(32)), (5, 96));
    }
}
