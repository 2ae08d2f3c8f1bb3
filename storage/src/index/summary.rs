//! What the chunk index keeps in memory about the ids with one first byte.

use outrider_proto::digest::Digest;
use outrider_proto::ids::ChunkId;

/// Memory for an id, with room to grow, bytes.
pub(super) const BYTES_PER_ID: u64 = 14;

/// Bytes 2 to 13 of an id; its list stands for the first two. Ids are keyed hashes, so the chance that
/// a new one shares 112 bits with any of a billion others is 2^-82.
type ShortId = [u32; 3];

/// Digests and ids, both by the second byte. Their vectors end after the highest such byte so far.
pub(super) struct Summary {
    total: Digest,
    digests: Vec<Digest>,
    /// Sorted lists. `None` if there is no memory for them.
    ids: Option<Vec<Vec<ShortId>>>,
}

impl Summary {
    pub(super) fn new(with_ids: bool) -> Self {
        Self { total: Digest::default(), digests: Vec::new(), ids: with_ids.then(Vec::new) }
    }

    /// The digest of the ids whose second byte is in `from..=to`.
    pub(super) fn digest(&self, from: usize, to: usize) -> Digest {
        if (from, to) == (0, 255) {
            return self.total;
        }
        self.digests.iter().take(to + 1).skip(from).fold(Digest::default(), Digest::union)
    }

    /// Whether the index has an id. `None`: only its table knows.
    pub(super) fn contains(&self, id: &ChunkId) -> Option<bool> {
        let list = self.ids.as_ref()?.get(usize::from(id.0[1]));
        Some(list.is_some_and(|list| list.binary_search(&short(id)).is_ok()))
    }

    pub(super) fn add(&mut self, id: &ChunkId) {
        self.total.add(id);
        slot(&mut self.digests, id).add(id);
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
        self.total.remove(id);
        slot(&mut self.digests, id).remove(id);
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
        Some(slot(self.ids.as_mut()?, id))
    }
}

fn slot<'a, T: Default>(slots: &'a mut Vec<T>, id: &ChunkId) -> &'a mut T {
    let place = usize::from(id.0[1]);
    if slots.len() <= place {
        slots.reserve_exact(256 - slots.len());
        slots.resize_with(place + 1, T::default);
    }
    &mut slots[place]
}

fn short(id: &ChunkId) -> ShortId {
    let (words, _) = id.0[2..].as_chunks();
    std::array::from_fn(|n| u32::from_be_bytes(words[n]))
}
