//! Data that is erased behind change tracking. The oracle compares the bytes before and after.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::pipeline::compare::Comparer;
use crate::pipeline::erased::{ErasedData, LeafPages};

const CHUNK_BYTES: usize = CHUNK as usize;
/// Three leaves, and a short last chunk.
const SIZE: usize = 260 * CHUNK_BYTES + 1536;

/// A disk with data at its start, across the first boundary between leaves, and at its end.
fn sparse_disk() -> Vec<u8> {
    let mut bytes = vec![0; SIZE];
    for chunk in [0, 124, 253] {
        let part = &mut bytes[chunk * CHUNK_BYTES..SIZE.min((chunk + 8) * CHUNK_BYTES)];
        part.copy_from_slice(&noise(chunk as u64, part.len()));
    }
    bytes
}

async fn search(
    store: &MemoryStore,
    (root, newer): (ChunkId, &LeafPages),
    disk: &Arc<MemoryDisk>,
    tracked: &RangeSet,
    is_preallocated: bool,
) -> ErasedData {
    let plan = DiskPlan::incremental(SIZE as u64, CHUNK, tracked, root);
    let mut allocated = RangeSet::new();
    for (i, chunk) in disk.bytes.chunks(CHUNK_BYTES).enumerate() {
        if is_preallocated || chunk != vec![0; chunk.len()] {
            allocated.insert((i * CHUNK_BYTES) as u64, chunk.len() as u64);
        }
    }
    let mut comparer = Comparer {
        source: disk.clone(),
        plan: &plan,
        allocated: &allocated,
        parent: TreeReader::new(Arc::new(store.clone()), sealer(), root, plan.root_level()),
        sealer: &sealer(),
        pool: &WorkerPool::new(2, 4 << 20),
        lease: &lease(),
        stats: &JobCounters::default(),
        rate: 0,
    };
    comparer.find_erased(newer).await.expect("searched")
}

#[tokio::test]
async fn every_chunk_that_a_cut_or_a_hole_has_changed_is_found() {
    let (store, before) = (MemoryStore::new(), sparse_disk());
    let root = full(&store, &before).await;
    let mut tree = TreeReader::new(Arc::new(store.clone()), sealer(), root.id, root.level);
    let (none, mut journalled) = (LeafPages::new(), LeafPages::new());
    for leaf in 0..3 {
        journalled.insert(leaf, tree.page_id(1, leaf).await.expect("stored"));
    }
    for seed in 0..60 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut place = || {
            let start = [0, 124, 253, 259][random.random_range(0..4)] * CHUNK_BYTES;
            (start + 512 * random.random_range(0..1024)).min(SIZE - 512)
        };
        let (mut after, mut tracked, is_preallocated) =
            (before.clone(), RangeSet::new(), seed % 2 == 0);
        let mut erase = |start, end| after[start..end].copy_from_slice(&vec![0; end - start]);
        erase(place(), SIZE);
        if !is_preallocated {
            erase(CHUNK_BYTES + 4096, 4 * CHUNK_BYTES + 512);
        }
        for _ in 0..seed % 5 {
            let offset = place().max(6 * CHUNK_BYTES);
            after[offset..offset + 512].fill(7);
            tracked.insert(offset as u64, 512);
        }
        let parent = if seed % 3 == 0 { (ChunkId::HOLE, &journalled) } else { (root.id, &none) };
        let disk = MemoryDisk::new(after);
        let found = search(&store, parent, &disk, &tracked, is_preallocated).await;
        assert_eq!(found.mismatch, None, "seed {seed}");
        let read = found.ranges.union(&tracked);
        for (i, (old, new)) in
            before.chunks(CHUNK_BYTES).zip(disk.bytes.chunks(CHUNK_BYTES)).enumerate()
        {
            let is_read = read.overlaps((i * CHUNK_BYTES) as u64, CHUNK.into());
            assert!(old == new || is_read, "seed {seed}, chunk {i}");
        }
    }
}

#[tokio::test]
async fn an_intact_disk_costs_one_chunk_and_a_missed_write_is_not_taken_for_a_cut() {
    let (store, mut bytes) = (MemoryStore::new(), sparse_disk());
    let parent = (full(&store, &bytes).await.id, &LeafPages::new());
    let disk = MemoryDisk::new(bytes.clone());
    assert_eq!(search(&store, parent, &disk, &RangeSet::new(), false).await, ErasedData::default());
    assert_eq!(disk.read.load(Ordering::Relaxed), 1536);

    bytes[SIZE - 1000] ^= 1;
    let found = search(&store, parent, &MemoryDisk::new(bytes), &RangeSet::new(), false).await;
    assert_eq!(found.mismatch, Some(260 * u64::from(CHUNK)));
}
