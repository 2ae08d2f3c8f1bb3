//! Remembers the ids that chunks have under the keys of the fabric, so that each is read once.

use std::collections::HashMap;

use outrider_proto::ids::ChunkId;
use outrider_proto::record::Kind;
use outrider_proto::seal::Sealer;

/// Where an import keeps these ids. It may forget or garble any entry, which costs only a read.
pub trait IdCache: Send + Sync {
    /// The value that was inserted last.
    fn get(&self, key: &[u8]) -> Option<Vec<u8>>;

    /// Adds or replaces an entry.
    fn insert(&mut self, key: &[u8], value: Vec<u8>);
}

impl IdCache for HashMap<Vec<u8>, Vec<u8>> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        Self::get(self, key).cloned()
    }

    fn insert(&mut self, key: &[u8], value: Vec<u8>) {
        Self::insert(self, key.to_vec(), value);
    }
}

/// Maps the ids of the source to those under the keys `to`, which also authenticate each entry: a
/// wrong one would put other data into a disk.
pub(super) struct IdMap<'a> {
    pub(super) cache: &'a mut dyn IdCache,
    pub(super) to: &'a Sealer,
}

impl IdMap<'_> {
    pub(super) fn get(&self, old: ChunkId) -> Option<ChunkId> {
        let value = self.cache.get(&self.tag(old, &[]))?;
        let (new, tag) = value.split_first_chunk()?;
        (tag == self.tag(old, new)).then_some(ChunkId(*new))
    }

    pub(super) fn insert(&mut self, old: ChunkId, new: ChunkId) {
        let (key, tag) = (self.tag(old, &[]), self.tag(old, &new.0));
        self.cache.insert(&key, [&new.0[..], &tag].concat());
    }

    fn tag(&self, old: ChunkId, new: &[u8]) -> [u8; 16] {
        let hash = self.to.id_of(Kind::State, b"imported id", &[&old.0, new].concat());
        *hash.0.first_chunk().expect("an id has 32 bytes")
    }
}
