//! Jobs of one host that read the same chunks at the same time.

use super::*;

const CHUNKS: usize = 140;

fn on_host(
    host: &WorkerPool,
    store: &MemoryStore,
    bytes: &[u8],
    barrier_interval: Duration,
) -> Pipeline {
    let size = bytes.len() as u64;
    let plan = DiskPlan::full(size, CHUNK, &RangeSet::single(0, size));
    let bounds = PipelineLimits { barrier_bytes: u64::MAX, barrier_interval, ..bounds() };
    let pipeline = bounded(store, MemoryDisk::new(bytes.to_vec()), plan, bounds);
    Pipeline { uploads: host.uploads.get(), ..pipeline }
}

#[tokio::test]
async fn clones_that_are_backed_up_together_send_each_chunk_once() {
    let (host, store) = (WorkerPool::new(2, 4 << 20), MemoryStore::new());
    let bytes = noise(1, CHUNKS * CHUNK as usize);
    let jobs = [(); 3].map(|()| on_host(&host, &store, &bytes, LONG));
    let roots = futures::future::try_join_all(jobs.iter().map(Pipeline::capture)).await;
    assert_eq!(store.puts().2, CHUNKS as u64);
    assert!(store.settled());
    for roots in roots.expect("captured") {
        assert!(restored(&store, roots[0], bytes.len() as u64).await == bytes);
    }
}

#[tokio::test]
async fn a_job_sends_what_another_job_announced_and_never_stored() {
    for other_fails in [true, false] {
        let (host, store) = (WorkerPool::new(2, 4 << 20), MemoryStore::new());
        let bytes = noise(2, CHUNKS * CHUNK as usize);
        let chunks = bytes.chunks(CHUNK as usize).step_by(3);
        let mut chunks = chunks.map(|c| (sealer().chunk_id(c), bytes::Bytes::new())).collect();
        let upload = on_host(&host, &store, &bytes, LONG).begin_upload(&mut chunks);
        let other = async {
            while !upload.is_awaited() {
                tokio::task::yield_now().await;
            }
            // Otherwise it hangs, until the end of the test.
            (!other_fails).then_some(upload)
        };
        let timeout = if other_fails { LONG } else { Duration::from_millis(20) };
        let job = on_host(&host, &store, &bytes, timeout);
        let (roots, _upload) = tokio::join!(job.capture(), other);
        assert!(store.settled());
        assert!(restored(&store, roots.expect("captured")[0], bytes.len() as u64).await == bytes);
    }
}
