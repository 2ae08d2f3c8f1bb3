//! Fetches, decrypts and verifies a chunk once when several restores of a host need it at about the
//! same time, as those of clones do.

use std::collections::{HashMap, VecDeque};
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use outrider_proto::ids::ChunkId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Size of the latest chunks that are kept, bytes: how far one restore may be ahead of another.
const CACHE_BYTES: usize = 64 << 20;
/// How long a restore waits for chunks that another one is fetching.
const SHARED_FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The id and the length of a chunk.
pub(crate) type SizedChunk = (ChunkId, usize);
type Slot = watch::Receiver<Option<PlainChunk>>;

/// The content of a chunk, in a buffer that it shares with the chunks that were fetched with it.
#[derive(Clone)]
pub(crate) struct PlainChunk {
    buffer: Bytes,
    range: Range<usize>,
}

impl PlainChunk {
    /// Cuts a buffer into chunks of these lengths.
    pub(crate) fn split(buffer: &Bytes, lengths: impl Iterator<Item = usize>) -> Vec<Self> {
        let mut end = 0;
        let chunk = |len| {
            end += len;
            Self { buffer: buffer.clone(), range: end - len..end }
        };
        lengths.map(chunk).collect()
    }

    /// The bytes of all chunks without a copy, if they follow each other in one buffer.
    pub(crate) fn adjacent<'a>(mut chunks: impl Iterator<Item = &'a Self>) -> Option<&'a [u8]> {
        let first = chunks.next()?;
        let end = chunks.try_fold(first.range.end, |end, next| {
            let follows = next.buffer.as_ptr() == first.buffer.as_ptr() && next.range.start == end;
            follows.then_some(next.range.end)
        })?;
        first.buffer.get(first.range.start..end)
    }
}

impl From<Vec<u8>> for PlainChunk {
    fn from(bytes: Vec<u8>) -> Self {
        Self { range: 0..bytes.len(), buffer: bytes.into() }
    }
}

impl Deref for PlainChunk {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.buffer[self.range.clone()]
    }
}

/// The chunks that the restores of a host are fetching, or have just fetched.
#[derive(Default)]
pub(crate) struct SharedDownloads(Mutex<RecentChunks>);

#[derive(Default)]
struct RecentChunks {
    slots: HashMap<ChunkId, Slot>,
    order: VecDeque<SizedChunk>,
    bytes: usize,
}

impl SharedDownloads {
    /// The total length of those chunks that no restore is fetching or has just fetched.
    pub(crate) fn bytes_to_fetch(&self, chunks: impl Iterator<Item = SizedChunk>) -> usize {
        let recent = self.0.lock();
        chunks.filter(|(id, _)| !recent.slots.contains_key(id)).map(|(_, len)| len).sum()
    }

    /// The content of the chunks with these ids and lengths. Calls `fetch` for those that no other
    /// restore delivers.
    pub(crate) async fn get<E, F: Future<Output = Result<Vec<PlainChunk>, E>>>(
        self: &Arc<Self>,
        wanted: &[SizedChunk],
        fetch: impl Fn(Vec<SizedChunk>) -> F,
    ) -> Result<Vec<PlainChunk>, E> {
        // A single restore is faster if it does not keep its chunks.
        if Arc::strong_count(self) == 1 {
            return fetch(wanted.to_vec()).await;
        }
        let mut own = Vec::new();
        let slots: Vec<Slot> = {
            let mut latest = self.0.lock();
            wanted.iter().map(|&(id, len)| latest.slot(id, len, &mut own)).collect()
        };
        let (ids, senders): (Vec<_>, Vec<_>) = own.into_iter().unzip();
        for (sender, bytes) in senders.into_iter().zip(fetch(ids).await?) {
            sender.send_replace(Some(bytes));
        }
        let deadline = Instant::now() + SHARED_FETCH_TIMEOUT;
        let mut found = Vec::with_capacity(wanted.len());
        for (mut slot, chunk) in slots.into_iter().zip(wanted) {
            let delivered = async { slot.wait_for(Option::is_some).await.ok()?.clone() };
            match timeout_at(deadline, delivered).await {
                Ok(Some(bytes)) => found.push(bytes),
                _ => found.extend(fetch(vec![*chunk]).await?),
            }
        }
        Ok(found)
    }
}

impl RecentChunks {
    /// The slot of a chunk. A new one is added to `own`, for the caller to fill.
    fn slot(
        &mut self,
        id: ChunkId,
        len: usize,
        own: &mut Vec<(SizedChunk, watch::Sender<Option<PlainChunk>>)>,
    ) -> Slot {
        if let Some(slot) = self.slots.get(&id) {
            return slot.clone();
        }
        let (sender, slot) = watch::channel(None);
        own.push(((id, len), sender));
        self.slots.insert(id, slot.clone());
        self.order.push_back((id, len));
        self.bytes += len;
        while self.bytes > CACHE_BYTES
            && let Some((oldest, len)) = self.order.pop_front()
        {
            self.slots.remove(&oldest);
            self.bytes -= len;
        }
        slot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_neighbours_in_one_buffer_are_adjacent() {
        let split = || PlainChunk::split(&Bytes::from(b"abbccc".to_vec()), [1, 2, 3].into_iter());
        let (one, other) = (split(), split());
        let adjacent =
            |pair: [&PlainChunk; 2]| PlainChunk::adjacent(pair.into_iter()).map(Vec::from);
        assert_eq!(adjacent([&one[1], &one[2]]), Some(b"bbccc".to_vec()));
        assert_eq!(adjacent([&one[0], &one[2]]), None);
        assert_eq!(adjacent([&one[1], &one[1]]), None);
        assert_eq!(adjacent([&one[1], &other[2]]), None);
    }

    #[tokio::test]
    async fn restores_share_chunks_within_a_bound_and_never_a_failure() {
        let downloads = Arc::<SharedDownloads>::default();
        let (other, fetched) = (Arc::clone(&downloads), &Mutex::new(Vec::new()));
        let fetch = |wanted: Vec<SizedChunk>| async move {
            let ids: Vec<ChunkId> = wanted.into_iter().map(|(id, _)| id).collect();
            tokio::task::yield_now().await;
            fetched.lock().extend(ids.iter().map(|id| id.0[0]));
            match ids.contains(&ChunkId([9; 32])) {
                true => Err("lost"),
                false => Ok(ids.iter().map(|id| vec![id.0[0]].into()).collect()),
            }
        };
        let get = async |numbers: [u8; 2]| {
            let wanted = numbers.map(|n| (ChunkId([n; 32]), CACHE_BYTES / 4));
            other
                .get(&wanted, fetch)
                .await
                .map(|chunks| chunks.iter().map(|c| c[0]).collect::<Vec<_>>())
        };
        assert_eq!(futures::join!(get([1, 2]), get([2, 3])), (Ok(vec![1, 2]), Ok(vec![2, 3])));
        assert_eq!(futures::join!(get([4, 9]), get([4, 3])), (Err("lost"), Ok(vec![4, 3])));
        assert_eq!(get([3, 1]).await, Ok(vec![3, 1]));
        assert_eq!(*fetched.lock(), [1, 2, 3, 4, 9, 4, 1]);
        let chunks = [(ChunkId([1; 32]), 10), (ChunkId([2; 32]), 20)];
        assert_eq!(downloads.bytes_to_fetch(chunks.into_iter()), 20, "only 2 was dropped");
    }
}
