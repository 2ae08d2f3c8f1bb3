//! Writes a tree of chunks to a sparse disk file. Several reads are in flight, every chunk is
//! checked against its id, and holes are not written.

mod writer;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, TryStreamExt};
use outrider_disk::DiskError;
use outrider_hypervisor::NewDisk;
use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::DiskManifest;
use outrider_proto::seal::SealError;
use outrider_repository::get_one;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use writer::{DiskExtent, write_all};

use super::old_disk::ChunkRequest;
use super::old_disk::OldDisk;
use super::{RestoreError, RestoreReader, remove_file};
use crate::pipeline::{
    DiskPlan, JobCounters, PipelineError, PoolError, SharedDownloads, TreeReader,
};

/// Leaf pages in flight.
const LEAVES_IN_FLIGHT: usize = 3;
/// Chunks per request.
const CHUNKS_PER_REQUEST: usize = 16;
/// Answers to such requests that are queued for the disk.
const WRITE_QUEUE_CAPACITY: usize = 1;

/// Fetches and decrypts one chunk.
pub(super) async fn open_chunk(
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
pub(super) struct WriteOptions {
    pub(super) marks: Option<DurabilityMarks>,
    /// The disk that is replaced.
    pub(super) old: Option<OldDisk>,
}

/// Sources of chunks that are cheaper than storage.
struct LocalSources {
    old: Option<OldDisk>,
    downloads: Arc<SharedDownloads>,
}

/// Reports how far a disk is durable, so that it can be continued after a crash.
pub(super) struct DurabilityMarks {
    /// Shortest time between two reports. Each waits for the disk.
    pub(super) every: Duration,
    /// All leaf pages below this number are durable.
    pub(super) durable: watch::Sender<u64>,
}

/// Writes a disk to the new file that `create` makes, and removes the file after a failure. For a
/// differencing disk, only chunks that differ from the tree `below` are written. Returns the number
/// of bytes written.
pub(super) async fn write(
    reader: &RestoreReader,
    disk: &DiskManifest,
    below: Option<ChunkId>,
    chunk_size: u32,
    path: &Path,
    create: impl FnOnce() -> Result<Box<dyn NewDisk>, DiskError> + Send + 'static,
) -> Result<u64, RestoreError> {
    let begin = move || Ok((create()?, 0));
    write_rest(reader, disk, below, chunk_size, path, begin, WriteOptions::default()).await
}

/// Like [`write`], but `begin` may also open a file that an earlier process has written up to a leaf
/// page, whose number it returns.
pub(super) async fn write_rest(
    reader: &RestoreReader,
    disk: &DiskManifest,
    below: Option<ChunkId>,
    chunk_size: u32,
    path: &Path,
    begin: impl FnOnce() -> Result<(Box<dyn NewDisk>, u64), DiskError> + Send + 'static,
    more: WriteOptions,
) -> Result<u64, RestoreError> {
    // The last layer is the whole disk at the point itself.
    let Some(layer) = disk.layers.last() else {
        return Err(RestoreError::NoLayers { slot: disk.slot.clone() });
    };
    let (begun, from) = reader.pool.run(begin).await??;
    let guard = PartialFileGuard { path: path.to_owned(), whole: false };
    let (sender, receiver) = mpsc::channel::<DiskExtent>(WRITE_QUEUE_CAPACITY);
    let file = path.to_owned();
    // Not on the pool: the writer waits for chunks that the pool decrypts, which could deadlock.
    let writing =
        tokio::task::spawn_blocking(move || write_all(begun, &file, receiver, more.marks));
    let mut leaves = LeafCursor::new(reader, disk.size, chunk_size, layer.root, below);
    let nearby = LocalSources { old: more.old, downloads: reader.pool.downloads.get() };
    let fetched = tokio::select! {
        fetched = fetch_all(reader, &mut leaves, &nearby, from, &sender) => fetched,
        () = sender.closed() => Ok(()),
    };
    drop(sender);
    let written = writing.await.map_err(|_| PoolError)?;
    // A failed write closes the channel, and the fetching side then ends without an error. So
    // report the write error first.
    let written = written?;
    fetched?;
    guard.keep();
    Ok(written)
}

/// Works, and finds out meanwhile how much of these disks there is to read, each with the tree of its
/// parent.
pub(super) async fn counted<T>(
    reader: &RestoreReader,
    disks: Vec<(DiskManifest, Option<ChunkId>)>,
    chunk_size: u32,
    work: impl Future<Output = T>,
) -> T {
    let counting = async {
        JobCounters::set(&reader.stats.changed_bytes, data_bytes(reader, &disks, chunk_size).await);
        std::future::pending::<Infallible>().await
    };
    tokio::select! {
        done = work => done,
        never = counting => match never {},
    }
}

/// How much of these disks there is to read, each with the tree of its parent.
pub(super) async fn data_bytes(
    reader: &RestoreReader,
    disks: &[(DiskManifest, Option<ChunkId>)],
    chunk_size: u32,
) -> u64 {
    let mut total = 0;
    for (disk, below) in disks {
        let Some(layer) = disk.layers.last() else { continue };
        let mut leaves = LeafCursor::new(reader, disk.size, chunk_size, layer.root, *below);
        // Writing meets the same error, and reports it.
        while let Ok(Some((leaf, _))) = leaves.next().await {
            total += leaves.bytes_of(leaf);
        }
    }
    total
}

/// The leaf pages of a disk that have to be read.
struct LeafCursor {
    plan: DiskPlan,
    tree: TreeReader,
    below: TreeReader,
    next: u64,
}

impl LeafCursor {
    fn new(
        reader: &RestoreReader,
        size: u64,
        chunk_size: u32,
        root: ChunkId,
        below: Option<ChunkId>,
    ) -> Self {
        // The plan of a full read over the whole disk lists every leaf once; only ranges with chunks
        // are fetched.
        let plan = DiskPlan::full(size, chunk_size, &outrider_disk::RangeSet::new());
        let tree = |root| {
            TreeReader::new(reader.store.clone(), reader.sealer.clone(), root, plan.root_level())
        };
        // Without a parent, every chunk that is not a hole differs.
        let (tree, below) = (tree(root), tree(below.unwrap_or(ChunkId::HOLE)));
        Self { plan, tree, below, next: 0 }
    }

    /// The next leaf page that differs from that of the parent, with both ids.
    async fn next(&mut self) -> Result<Option<(u64, (ChunkId, ChunkId))>, PipelineError> {
        while self.next < self.plan.leaf_count() {
            let leaf = self.next;
            let pages = (self.tree.page_id(1, leaf).await?, self.below.page_id(1, leaf).await?);
            self.next += 1;
            if pages.0 != pages.1 {
                return Ok(Some((leaf, pages)));
            }
        }
        Ok(None)
    }

    /// Length of the part of the disk that a leaf describes.
    fn bytes_of(&self, leaf: u64) -> u64 {
        let (start, _) = self.plan.chunk_range(leaf, 0);
        let (last, len) = self.plan.chunk_range(leaf, self.plan.leaf_len(leaf).saturating_sub(1));
        last + len as u64 - start
    }
}

async fn fetch_all(
    reader: &RestoreReader,
    leaves: &mut LeafCursor,
    nearby: &LocalSources,
    from: u64,
    sender: &mpsc::Sender<DiskExtent>,
) -> Result<(), RestoreError> {
    let mut wanted = Vec::new();
    loop {
        // Collected in batches, so that several leaf pages are fetched at once.
        wanted.clear();
        while wanted.len() < 64
            && let Some((leaf, pages)) = leaves.next().await?
        {
            match leaf < from {
                true => JobCounters::add(&reader.stats.read_bytes, leaves.bytes_of(leaf)),
                false => wanted.push((leaf, pages)),
            }
        }
        if wanted.is_empty() {
            return Ok(());
        }
        let open: Mutex<BTreeSet<u64>> = Mutex::new(wanted.iter().map(|(leaf, _)| *leaf).collect());
        let (open, next, leaves) = (&open, leaves.next, &*leaves);
        futures::stream::iter(wanted.drain(..).map(Ok::<_, RestoreError>))
            .try_for_each_concurrent(LEAVES_IN_FLIGHT, |(leaf, pages)| {
                let fetched = async move {
                    let present =
                        fetch_leaf(reader, &leaves.plan, nearby, leaf, pages, sender).await?;
                    let holes = leaves.bytes_of(leaf).saturating_sub(present);
                    JobCounters::add(&reader.stats.read_bytes, holes);
                    let up_to = {
                        let mut open = open.lock();
                        open.remove(&leaf);
                        open.first().copied().unwrap_or(next)
                    };
                    // If the writer has failed, it returns the error.
                    let _ = sender.send(DiskExtent::UpTo(up_to)).await;
                    Ok::<_, RestoreError>(())
                };
                fetched.boxed()
            })
            .await?;
    }
}

/// The children of a leaf page, exactly as many as the leaf has.
async fn children(
    reader: &RestoreReader,
    page: ChunkId,
    len: usize,
) -> Result<Vec<ChunkId>, PipelineError> {
    let mut children = match page.is_hole() {
        true => Vec::new(),
        false => crate::pipeline::fetch_page(&*reader.store, &reader.sealer, page, 1).await?,
    };
    children.resize(len, ChunkId::HOLE);
    Ok(children)
}

/// Returns the number of bytes that are not holes.
async fn fetch_leaf(
    reader: &RestoreReader,
    plan: &DiskPlan,
    nearby: &LocalSources,
    leaf: u64,
    (page, below): (ChunkId, ChunkId),
    sender: &mpsc::Sender<DiskExtent>,
) -> Result<u64, RestoreError> {
    let len = plan.leaf_len(leaf);
    let own = children(reader, page, len).await?;
    let below = children(reader, below, len).await?;
    let differ = own.iter().zip(&below).enumerate().filter(|(_, (own, below))| own != below);
    let (holes, present): (Vec<_>, Vec<_>) =
        differ.map(|(i, (own, _))| (i, *own)).partition(|(_, id)| id.is_hole());
    for (child, _) in holes {
        let (offset, length) = plan.chunk_range(leaf, child);
        if sender.send(DiskExtent::Zeros(offset, length as u64)).await.is_err() {
            // The writer has failed and returns the error.
            return Ok(0);
        }
    }
    let wanted: Vec<ChunkRequest> = present
        .into_iter()
        .map(|(child, id)| {
            let (offset, len) = plan.chunk_range(leaf, child);
            ChunkRequest { id, offset, len }
        })
        .collect();
    futures::stream::iter(wanted.chunks(CHUNKS_PER_REQUEST).map(Ok::<_, RestoreError>))
        .try_for_each_concurrent(2, |part| fetch_part(reader, nearby, part, sender))
        .await?;
    Ok(wanted.iter().map(|chunk| chunk.len as u64).sum())
}

async fn fetch_part(
    reader: &RestoreReader,
    nearby: &LocalSources,
    part: &[ChunkRequest],
    sender: &mpsc::Sender<DiskExtent>,
) -> Result<(), RestoreError> {
    let total: usize = part.iter().map(|chunk| chunk.len).sum();
    let _budget = reader.pool.reserve(total).await;
    let at_hand = match &nearby.old {
        Some(old) => {
            let (old, sealer, wanted) = (old.clone(), reader.sealer.clone(), part.to_vec());
            reader.pool.run(move || old.find(&sealer, &wanted)).await?
        }
        None => vec![None; part.len()],
    };
    let (mut chunks, mut missing) = (Vec::with_capacity(part.len()), Vec::new());
    for (chunk, bytes) in part.iter().zip(at_hand) {
        match bytes {
            Some(bytes) => {
                JobCounters::add(&reader.stats.known_bytes, bytes.len() as u64);
                chunks.push((chunk.offset, Bytes::from(bytes)));
            }
            None => missing.push(*chunk),
        }
    }
    let wanted: Vec<_> = missing.iter().map(|chunk| (chunk.id, chunk.len)).collect();
    let fetched = nearby.downloads.get(&wanted, |ids| fetch(reader, ids)).await?;
    for (ChunkRequest { id, offset, len }, bytes) in missing.into_iter().zip(fetched) {
        if bytes.len() != len {
            return Err(RestoreError::Length { id, found: bytes.len(), expected: len });
        }
        chunks.push((offset, bytes));
    }
    chunks.sort_unstable_by_key(|(offset, _)| *offset);
    if sender.send(DiskExtent::Chunks(chunks)).await.is_err() {
        // The writer has failed and returns the error.
        return Ok(());
    }
    JobCounters::add(&reader.stats.read_bytes, total as u64);
    Ok(())
}

/// Fetches chunks from storage, and decrypts them.
async fn fetch(reader: &RestoreReader, ids: Vec<ChunkId>) -> Result<Vec<Bytes>, RestoreError> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let records = reader.store.get(&ids).await?;
    let sealer = reader.sealer.clone();
    let open = move || {
        let opened = ids.iter().zip(&records).map(|(id, record)| match record.id() == *id {
            true => sealer.open(record).map(Bytes::from),
            false => Err(SealError::WrongContent { id: *id }),
        });
        opened.collect::<Result<Vec<_>, _>>()
    };
    Ok(reader.pool.run(open).await??)
}

/// Removes the file on drop, unless it is complete.
struct PartialFileGuard {
    path: PathBuf,
    whole: bool,
}

impl PartialFileGuard {
    fn keep(mut self) {
        self.whole = true;
    }
}

impl Drop for PartialFileGuard {
    fn drop(&mut self) {
        if !self.whole {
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

    #[tokio::test]
    async fn a_disk_continues_where_it_was_durable_when_the_process_died() {
        let store = MemoryStore::default();
        // Four leaf pages and a part of a fifth.
        let bytes = noise(7, 4 * 128 * CHUNK as usize + 12_800);
        let root = full(&store, &bytes).await;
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
        let dir = tempfile::tempdir().expect("a folder");
        let (path, crashed) = (dir.path().join("os.vhdx"), dir.path().join("crashed.vhdx"));

        let (durable, seen) = watch::channel(0);
        let begin = {
            let (path, crashed) = (path.clone(), crashed.clone());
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
            WriteOptions { marks: Some(marks), old: None },
        )
        .await;
        died.expect_err("the process died");
        assert!(!path.exists(), "a process that lives removes its own file");
        let from = *seen.borrow();
        assert!((1..5).contains(&from), "{from}");

        let file = crashed.clone();
        let begin = move || Ok((Box::new(DiskWriter::open(&file)?) as Box<dyn NewDisk>, from));
        let written =
            write_rest(&reader, &disk, None, CHUNK, &crashed, begin, WriteOptions::default()).await;
        let rest = disk.size - from * 128 * u64::from(CHUNK);
        assert_eq!(written.expect("written"), rest, "only what was not durable");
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
}
