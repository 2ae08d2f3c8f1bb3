use outrider_proto::page::{ChunkRef, records_of};
use outrider_repository::ReadBackend;

use super::*;

const SIZE: usize = 4 * CHUNK as usize;

/// Without `tracked`, it reads everything.
async fn patched(
    store: &MemoryStore,
    bytes: &[u8],
    earlier: TreeRoot,
    tracked: Option<RangeSet>,
) -> (TreeRoot, StatsSnapshot) {
    let size = bytes.len() as u64;
    let plan = match tracked {
        Some(tracked) => DiskPlan::incremental(size, CHUNK, &tracked, earlier.id),
        None => DiskPlan::full(size, CHUNK, &RangeSet::single(0, size)),
    };
    let pipeline =
        pipeline(store, &MemoryDisk::new(bytes.to_vec()), plan).with_patches([(0, earlier)]);
    let root = pipeline.capture().await.unwrap()[0];
    assert!(restored(store, root, size).await == bytes);
    (root, pipeline.stats().snapshot())
}

async fn first_chunk(store: &MemoryStore, root: TreeRoot) -> ChunkRef {
    TreeReader::new(Arc::new(store.clone()), sealer(), root.id, root.level)
        .chunks(0, 1)
        .await
        .unwrap()[0]
}

#[tokio::test(flavor = "multi_thread")]
async fn patches_refer_to_one_base_until_half_of_it_has_changed_whatever_tracking_says() {
    let (store, mut bytes) = (MemoryStore::new(), noise(1, SIZE));
    let mut root = full(&store, &bytes).await;
    let base = first_chunk(&store, root).await.id;
    let first = root;
    for day in 1..=9 {
        // A larger patch that follows another one may become a new base.
        let earlier = if day <= 2 { root } else { first };
        bytes[day * 4096] ^= 1;
        let stats;
        (root, stats) = patched(&store, &bytes, earlier, Some(RangeSet::single(0, 1))).await;
        let patch = first_chunk(&store, root).await.patch;
        assert_eq!(patch.map(|it| it.base), (day <= 8).then_some(base));
        let saved = if day <= 8 { CHUNK as usize - day * 4096 - 2 } else { 0 };
        assert_eq!(stats.patch_saved_bytes, saved as u64);
        store.forget(|record| patch.is_some_and(|it| it.blocks == record.id()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_read_sends_no_patched_chunk_again() {
    let (store, mut bytes) = (MemoryStore::new(), noise(1, SIZE));
    let first = full(&store, &bytes).await;
    bytes[0] ^= 1;
    store.lose_at_next_barrier(2);
    let (second, _) = patched(&store, &bytes, first, None).await;
    let (third, stats) = patched(&store, &bytes, second, None).await;
    assert!(first_chunk(&store, third).await.patch.is_some());
    assert_eq!((third, stats.sent_bytes, stats.known_bytes), (second, 0, SIZE as u64));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_backup_repairs_lost_blocks_and_does_without_a_lost_base() {
    for loses_base in [false, true] {
        let (store, mut bytes) = (MemoryStore::new(), noise(1, SIZE));
        let first = full(&store, &bytes).await;
        bytes[0] ^= 1;
        let (second, _) = patched(&store, &bytes, first, None).await;
        let patch = first_chunk(&store, second).await.patch.unwrap();
        store.forget(|it| it.id() == if loses_base { patch.base } else { patch.blocks });
        let other_chunk = apply(&mut bytes, &[(300, 1, 7)]);
        let (third, _) = patched(&store, &bytes, second, Some(other_chunk)).await;
        assert_eq!(first_chunk(&store, third).await.patch, (!loses_base).then_some(patch));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_earlier_tree_of_another_size_or_without_its_pages_is_harmless() {
    let (store, mut bytes) = (MemoryStore::new(), noise(1, SIZE - 8192));
    let first = full(&store, &bytes).await;
    bytes.resize(130 * CHUNK as usize + 512, 1);
    bytes[0] ^= 1;
    assert!(patched(&store, &bytes, first, None).await.1.patch_saved_bytes > 0);
    store.forget(|it| it.id() == first.id);
    assert_eq!(patched(&store, &bytes, first, None).await.1.patch_saved_bytes, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn sixty_backups_with_scattered_change_stay_cheap_to_store_and_to_read() {
    const DEFAULT_CHUNK: u32 = 256 << 10;
    const DISK: u64 = 16 << 20;
    let (store, mut bytes) = (MemoryStore::new(), noise(1, DISK as usize));
    let (mut root, mut sent) = (None, Vec::new());
    for day in 0..=60 {
        // One block in a hundred.
        for random in noise(day + 2, 2 * 41).as_chunks().0 {
            bytes[usize::from(u16::from_le_bytes(*random)) % 4096 * 4096 + day as usize] ^= 1;
        }
        let plan = DiskPlan::full(DISK, DEFAULT_CHUNK, &RangeSet::single(0, DISK));
        let pipeline = pipeline(&store, &MemoryDisk::new(bytes.clone()), plan)
            .with_patches(root.map(|root| (0, root)));
        root = Some(pipeline.capture().await.unwrap()[0]);
        sent.push(pipeline.stats().snapshot().sent_bytes);
    }
    let TreeRoot { id, level } = root.unwrap();
    let chunks = TreeReader::new(Arc::new(store.clone()), sealer(), id, level).chunks(0, 64).await;
    let records = store.get(&records_of(&chunks.unwrap())).await.unwrap();
    let read: u64 = records.iter().map(|it| it.bytes().len() as u64).sum();
    let [stored, read] = [sent.iter().sum(), read].map(|bytes| bytes * 100 / sent[0]);
    println!("of the first backup: {stored}% stored, {read}% read by a restore");
    assert!(stored <= 700 && read <= 120);
}
