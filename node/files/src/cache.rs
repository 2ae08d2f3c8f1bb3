//! Caches chunks and pages of recovery points in memory, up to a limit in bytes. Each is fetched
//! only once, even if several threads request it at the same time.

use std::collections::HashMap;
use std::sync::Arc;

use outrider_proto::ids::ChunkId;
use parking_lot::{Condvar, Mutex, MutexGuard};

/// Bytes shared by several readers.
pub(crate) type SharedBytes = Arc<Vec<u8>>;

pub(crate) struct ChunkCache<T> {
    state: Mutex<CacheState<T>>,
    /// Signals that a fetch succeeded or failed.
    changed: Condvar,
    limit: usize,
}

struct CacheState<T> {
    slots: HashMap<ChunkId, Slot<T>>,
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

    /// Returns the bytes of `wanted`, in the same order. Fetches all missing ids in one call, and
    /// each only once for all threads.
    pub(crate) fn get<E>(
        self: &Arc<Self>,
        wanted: &[ChunkId],
        mut fetch: impl FnMut(&[ChunkId]) -> Result<Vec<Arc<Vec<T>>>, E>,
    ) -> Result<Vec<Arc<Vec<T>>>, E> {
        let mut found: Vec<Option<Arc<Vec<T>>>> = vec![None; wanted.len()];
        let mut state = self.lock();
        loop {
            let (claimed, waits) = state.look(wanted, &mut found);
            if !claimed.is_empty() {
                drop(state);
                let claim = FetchClaim { cache: self.clone(), ids: claimed };
                let fetched = fetch(&claim.ids)?;
                for (id, bytes) in claim.ids.iter().zip(&fetched) {
                    for (_, found) in wanted.iter().zip(&mut found).filter(|(w, _)| *w == id) {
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
    pub(crate) fn claim(self: &Arc<Self>, wanted: &[ChunkId]) -> FetchClaim<T> {
        let (ids, _) = self.lock().look(wanted, &mut vec![None; wanted.len()]);
        FetchClaim { cache: self.clone(), ids }
    }

    fn lock(&self) -> MutexGuard<'_, CacheState<T>> {
        self.state.lock()
    }
}

impl<T> CacheState<T> {
    /// Takes the cached ids and claims those that no thread is fetching. Returns the claimed ids,
    /// and whether another thread is fetching some of the rest.
    fn look(
        &mut self,
        wanted: &[ChunkId],
        found: &mut [Option<Arc<Vec<T>>>],
    ) -> (Vec<ChunkId>, bool) {
        let (mut claimed, mut waits) = (Vec::new(), false);
        for (id, found) in wanted.iter().zip(found).filter(|(_, found)| found.is_none()) {
            self.clock += 1;
            match self.slots.get_mut(id) {
                Some(Slot::Here { bytes, used }) => {
                    *used = self.clock;
                    *found = Some(bytes.clone());
                }
                Some(Slot::Coming) => waits = true,
                None => {
                    self.slots.insert(*id, Slot::Coming);
                    claimed.push(*id);
                }
            }
        }
        (claimed, waits)
    }

    /// Adds bytes to the cache and evicts the least recently used entries.
    fn keep(&mut self, id: ChunkId, bytes: Arc<Vec<T>>, limit: usize) {
        self.bytes += size_of_val(&bytes[..]);
        self.clock += 1;
        self.slots.insert(id, Slot::Here { bytes, used: self.clock });
        while self.bytes > limit {
            let here = self.slots.iter().filter_map(|(id, slot)| match slot {
                Slot::Here { bytes, used } => Some((*used, *id, size_of_val(&bytes[..]))),
                Slot::Coming => None,
            });
            let Some((_, oldest, len)) = here.min() else { return };
            self.slots.remove(&oldest);
            self.bytes -= len;
        }
    }
}

/// Releases claimed slots if the fetch fails.
pub(crate) struct FetchClaim<T> {
    cache: Arc<ChunkCache<T>>,
    pub(crate) ids: Vec<ChunkId>,
}

impl<T> FetchClaim<T> {
    pub(crate) fn fill(mut self, fetched: Vec<Arc<Vec<T>>>) {
        let mut state = self.cache.lock();
        for (id, bytes) in self.ids.drain(..).zip(fetched) {
            state.keep(id, bytes, self.cache.limit);
        }
    }
}

impl<T> Drop for FetchClaim<T> {
    fn drop(&mut self) {
        let mut state = self.cache.lock();
        for id in &self.ids {
            state.slots.remove(id);
        }
        drop(state);
        self.cache.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    fn id(n: u8) -> ChunkId {
        ChunkId([n; 32])
    }

    fn content(ids: &[ChunkId]) -> Vec<SharedBytes> {
        ids.iter().map(|id| Arc::new(id.0[..10].to_vec())).collect()
    }

    #[test]
    fn the_longest_unused_goes_first() {
        let cache = ChunkCache::new(25);
        let mut fetched = Vec::new();
        let mut ask = |ids: &[ChunkId]| {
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
