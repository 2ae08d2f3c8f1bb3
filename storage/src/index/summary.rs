//! What the chunk index keeps in memory about the ids with one first byte.

use outrider_proto::digest::Digest;
use outrider_proto::ids::ChunkId;

/// Memory for an id, with room to grow, bytes.
pub(super) const BYTES_PER_ID: u64 = 14;

/// Bytes 2 to 13 of an id; its list stands for the first two. Ids are keyed hashes, so the chance that
/// a new one shares 112 bits with any of a billion others is 2^-82.
type ShortId = [u32; 3];

/// Digests and ids, both by the second byte.
pub(super) struct Summary {
    pub(super) digests: Vec<Digest>,
    /// Sorted lists. `None` if there is no memory for them.
    ids: Option<Vec<Vec<ShortId>>>,
}

impl Summary {
    pub(super) fn new(with_ids: bool) -> Self {
        Self { digests: vec![Digest::default(); 256], ids: with_ids.then(|| vec![Vec::new(); 256]) }
    }

    /// Whether the index has an id. `None`: only its table knows.
    pub(super) fn contains(&self, id: &ChunkId) -> Option<bool> {
        Some(self.ids.as_ref()?[usize::from(id.0[1])].binary_search(&short(id)).is_ok())
    }

    pub(super) fn add(&mut self, id: &ChunkId) {
        self.digests[usize::from(id.0[1])].add(id);
        if let Some(list) = self.list(id) {
            if list.len() == list.capacity() {
                // Doubling would leave up to half of the memory unused.
                list.reserve_exact(list.len() / 8 + 2);
            }
            let short = short(id);
            list.insert(list.partition_point(|other| *other < short), short);
        }
    }

    pub(super) fn remove(&mut self, id: &ChunkId) {
        self.digests[usize::from(id.0[1])].remove(id);
        if let Some(list) = self.list(id)
            && let Ok(place) = list.binary_search(&short(id))
        {
            list.remove(place);
        }
    }

    pub(super) fn drop_ids(&mut self) {
        self.ids = None;
    }

    fn list(&mut self, id: &ChunkId) -> Option<&mut Vec<ShortId>> {
        Some(&mut self.ids.as_mut()?[usize::from(id.0[1])])
    }
}

fn short(id: &ChunkId) -> ShortId {
    let (words, _) = id.0[2..].as_chunks();
    std::array::from_fn(|n| u32::from_be_bytes(words[n]))
}
