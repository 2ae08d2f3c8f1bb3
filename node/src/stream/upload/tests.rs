use outrider_proto::ids::DiskId;
use outrider_proto::manifest::StreamManifest;
use outrider_repository::{read_stream, read_stream_into};

use super::*;
use crate::fakes::{MemoryStore, sealer};
use crate::pipeline::tests::noise;

/// Stores `content` in pieces, and reads it back.
async fn round_trip(store: &MemoryStore, content: &[u8], piece: usize) -> Layer {
    let pieces = Vec::from_iter(content.chunks(piece).map(|it| Ok(Bytes::copy_from_slice(it))));
    let (sealer, pool, stats) = (sealer(), WorkerPool::new(2, 1 << 20), JobCounters::default());
    let upload = StreamUpload::new(store, &sealer, &pool, &stats);
    let tree =
        upload.run(futures::stream::iter(pieces).boxed(), &mut |_| ()).await.expect("stored");
    upload.confirm(Vec::new()).await.expect("durable");
    assert!(store.settled());
    let (size, mut read) = (content.len() as u64, Vec::new());
    let stream = StreamManifest::new(DiskId::random(), String::new(), size, tree);
    read_stream(store, &sealer, &stream, &mut read).await.expect("read");
    assert!(read == content, "{} bytes", content.len());
    tree
}

#[tokio::test]
async fn a_stream_has_one_tree_however_it_arrives() {
    for content in [
        noise(0, 1),
        noise(0, BLOCK_BYTES),
        noise(0, 2 * BLOCK_BYTES + 1),
        vec![0; 2 * BLOCK_BYTES],
    ] {
        let store = MemoryStore::new();
        assert_eq!(
            round_trip(&store, &content, 4099).await,
            round_trip(&store, &content, 1 << 20).await
        );
    }
}

#[tokio::test]
async fn lost_records_are_sent_again_and_an_insertion_costs_little() {
    let (store, mut content) = (MemoryStore::new(), noise(0, (MAX_BLOCKS + 2) * BLOCK_BYTES));
    [usize::MAX, 7, 0, 100].into_iter().for_each(|count| store.lose_at_next_barrier(count));
    assert_eq!(round_trip(&store, &content, 1 << 18).await.root_level, 2);
    let before = store.puts().0;
    content.insert(1000, 7);
    round_trip(&store, &content, 1 << 18).await;
    assert_eq!(store.puts().0 - before, 3, "a chunk, its leaf and the root");
}

#[tokio::test]
async fn fixed_pieces_come_back_into_a_file_with_their_repetitions_and_after_losses() {
    let content = [noise(0, 70_000), vec![7; 3000], vec![0; 60_000], noise(0, 1500)].concat();
    let pieces = Vec::from_iter(content.chunks(1000).map(|it| Ok(Bytes::copy_from_slice(it))));
    let (sealer, pool, stats) = (sealer(), WorkerPool::new(2, 1 << 20), JobCounters::default());
    let store = MemoryStore::new();
    [usize::MAX, 0, 3].into_iter().for_each(|count| store.lose_at_next_barrier(count));
    let (upload, input) =
        (StreamUpload::new(&store, &sealer, &pool, &stats), futures::stream::iter(pieces));
    let tree = upload.run_fixed(input.boxed(), &mut |_| ()).await.expect("stored");
    upload.confirm(Vec::new()).await.expect("durable");
    assert!(store.settled());
    let stream = StreamManifest::new(DiskId::random(), String::new(), content.len() as u64, tree);
    let (file, path) = tempfile::NamedTempFile::new().expect("a file").into_parts();
    read_stream_into(&store, &sealer, &stream, file).await.expect("read");
    assert!(std::fs::read(&path).expect("written") == content);
}
