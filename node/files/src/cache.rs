//! Caches chunks and pages of recovery points in memory, up to a limit in bytes. Each is fetched
//! only once, even if several threads request it at the same time. The key names the records, not
//! only the content, so that one place of a disk cannot hide the damage of another.

use std::collections::HashMap;
use std::sync::Arc;

use outrider_proto::page::ChunkRef;
use parking_lot::{Condvar, Mutex, MutexGuard};

/// A full cache frees this part of itself, as a divisor, because it looks at all entries for that.
const EVICTED_DIVISOR: usize = 16;

/// Bytes shared by several readers.
pub(crate) type SharedBytes = Arc<Vec<u8>>;

pub(crate) struct ChunkCache<T> {
    state: Mutex<CacheState<T>>,
    /// Signals that a fetch succeeded or failed.
    changed: Condvar,
    limit: usize,
}

struct CacheState<T> {
    slots: HashMap<ChunkRef, Slot<T>>,
    bytes: usize,
    clock: u64,
}

enum Slot<T> {
    /// A thread is fetching it.
    Coming,
    Here {
        bytes: Arc<Vec<T>>,
        used: u64,
    },
}

impl<T> ChunkCache<T> {
    /// Creates a cache of up to `limit` bytes, not counting bytes that readers still hold.
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(CacheState { slots: HashMap::new(), bytes: 0, clock: 0 }),
            changed: Condvar::new(),
            limit,
        })
    }

    /// Returns the bytes of `wanted`, in the same order. Fetches all missing chunks in one call, and
    /// each only once for all threads.
    pub(crate) fn get<E>(
        self: &Arc<Self>,
        wanted: &[ChunkRef],
        mut fetch: impl FnMut(&[ChunkRef]) -> Result<Vec<Arc<Vec<T>>>, E>,
    ) -> Result<Vec<Arc<Vec<T>>>, E> {
        let mut found: Vec<Option<Arc<Vec<T>>>> = vec![None; wanted.len()];
        let mut state = self.lock();
        loop {
            let (claimed, waits) = state.look(wanted, &mut found);
            if !claimed.is_empty() {
                drop(state);
                let claim = FetchClaim { cache: self.clone(), chunks: claimed };
                let fetched = fetch(&claim.chunks)?;
                for (chunk, bytes) in claim.chunks.iter().zip(&fetched) {
                    for (_, found) in wanted.iter().zip(&mut found).filter(|(w, _)| *w == chunk) {
                        *found = Some(bytes.clone());
                    }
                }
                claim.fill(fetched);
                state = self.lock();
            } else if waits {
                self.changed.wait(&mut state);
            } else {
                return Ok(found.into_iter().flatten().collect());
            }
        }
    }

    /// Claims those of `wanted` that are neither cached nor being fetched. Never waits.
    pub(crate) fn claim(self: &Arc<Self>, wanted: &[ChunkRef]) -> FetchClaim<T> {
        let (chunks, _) = self.lock().look(wanted, &mut vec![None; wanted.len()]);
        FetchClaim { cache: self.clone(), chunks }
    }

    fn lock(&self) -> MutexGuard<'_, CacheState<T>> {
        self.state.lock()
    }
}

impl<T> CacheState<T> {
    /// Takes the cached chunks and claims those that no thread is fetching. Returns the claimed chunks,
    /// and whether another thread is fetching some of the rest.
    fn look(
        &mut self,
        wanted: &[ChunkRef],
        found: &mut [Option<Arc<Vec<T>>>],
    ) -> (Vec<ChunkRef>, bool) {
        let (mut claimed, mut waits) = (Vec::new(), false);
        for (chunk, found) in wanted.iter().zip(found).filter(|(_, found)| found.is_none()) {
            self.clock += 1;
            match self.slots.get_mut(chunk) {
                Some(Slot::Here { bytes, used }) => {
                    *used = self.clock;
                    *found = Some(bytes.clone());
                }
                Some(Slot::Coming) => waits = true,
                None => {
                    self.slots.insert(*chunk, Slot::Coming);
                    claimed.push(*chunk);
                }
            }
        }
        (claimed, waits)
    }

    /// Adds bytes to the cache and evicts the least recently used entries.
    fn keep(&mut self, chunk: ChunkRef, bytes: Arc<Vec<T>>, limit: usize) {
        self.bytes += size_of_val(&bytes[..]);
        self.clock += 1;
        self.slots.insert(chunk, Slot::Here { bytes, used: self.clock });
        if self.bytes <= limit {
            return;
        }

        let mut entries = Vec::from_iter(self.slots.values().filter_map(|slot| match slot {
            Slot::Here { bytes, used } => Some((*used, size_of_val(&bytes[..]))),
            Slot::Coming => None,
        }));
        entries.sort_unstable();
        let mut last_evicted = 0;
        for (used, len) in entries {
            if self.bytes <= limit - limit / EVICTED_DIVISOR {
                break;
            }
            self.bytes -= len;
            last_evicted = used;
        }
        self.slots
            .retain(|_, slot| !matches!(slot, Slot::Here { used, .. } if *used <= last_evicted));
    }
}

/// Releases claimed slots if the fetch fails.
pub(crate) struct FetchClaim<T> {
    cache: Arc<ChunkCache<T>>,
    pub(crate) chunks: Vec<ChunkRef>,
}

impl<T> FetchClaim<T> {
    pub(crate) fn fill(mut self, fetched: Vec<Arc<Vec<T>>>) {
        let mut state = self.cache.lock();
        for (chunk, bytes) in self.chunks.drain(..).zip(fetched) {
            state.keep(chunk, bytes, self.cache.limit);
        }
    }
}

impl<T> Drop for FetchClaim<T> {
    fn drop(&mut self) {
        let mut state = self.cache.lock();
        for chunk in &self.chunks {
            state.slots.remove(chunk);
        }
        drop(state);
        self.cache.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    fn id(n: u8) -> ChunkRef {
        outrider_proto::ids::ChunkId([n; 32]).into()
    }

    fn content(ids: &[ChunkRef]) -> Vec<SharedBytes> {
        ids.iter().map(|chunk| Arc::new(chunk.id.0[..10].to_vec())).collect()
    }

    #[test]
    fn the_longest_unused_goes_first() {
        let cache = ChunkCache::new(25);
        let mut fetched = Vec::new();
        let mut ask = |ids: &[ChunkRef]| {
            let got = cache.get(ids, |missing| {
                fetched.push(missing.to_vec());
                Ok::<_, ()>(content(missing))
            });
            assert_eq!(got.expect("there"), content(ids));
        };
        ask(&[id(1), id(2)]);
        ask(&[id(1)]);
        ask(&[id(3)]);
        ask(&[id(1), id(3)]);
        ask(&[id(2), id(2)]);
        assert_eq!(fetched, [vec![id(1), id(2)], vec![id(3)], vec![id(2)]]);
    }

    #[test]
    fn a_cached_chunk_does_not_hide_a_lost_patch_with_the_same_content() {
        let cache = ChunkCache::new(100);
        cache.get(&[id(1)], |missing| Ok::<_, ()>(content(missing))).expect("there");
        let patch = Some(outrider_proto::page::Patch { base: id(2).id, blocks: id(3).id });
        cache.get(&[ChunkRef { patch, ..id(1) }], |_| Err(())).expect_err("it is fetched");
    }

    #[test]
    fn many_threads_fetch_a_piece_once_and_a_failure_leaves_nothing_behind() {
        let cache = ChunkCache::new(1 << 20);
        cache.get(&[id(1)], |_| Err::<Vec<SharedBytes>, _>(())).expect_err("it failed");
        let fetches = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    let got = cache.get(&[id(1), id(2)], |missing| {
                        fetches.fetch_add(missing.len(), Ordering::Relaxed);
                        Ok::<_, ()>(content(missing))
                    });
                    assert_eq!(got.expect("there"), content(&[id(1), id(2)]));
                });
            }
        });
        assert_eq!(fetches.into_inner(), 2);
    }
}
