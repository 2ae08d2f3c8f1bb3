//! Buffers that are used again, so that the system need not map and clear memory for each read or
//! write. Their addresses suit direct I/O.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::uncached::{ALIGNMENT, padding};

/// Content of new buffers. With zeros, a source that skips its holes would look correct until a
/// buffer is used for the second time.
const FILL_BYTE: u8 = 0xa5;
/// No more buffers wait for their next use once they have this size together, bytes.
const MAX_SPARE_BYTES: usize = 32 << 20;

/// The buffers that are not in use.
#[derive(Default)]
pub struct BufferPool(Mutex<Vec<Vec<u8>>>);

impl BufferPool {
    /// Returns the `len` bytes that `fill` writes. Those that it skips hold earlier content.
    pub fn filled<E>(
        self: &Arc<Self>,
        len: usize,
        fill: impl FnOnce(&mut [u8]) -> Result<(), E>,
    ) -> Result<Bytes, E> {
        // The budget counts `len`, so a short read must not hold a long buffer.
        let fits = |bytes: &Vec<u8>| (len..=len * 2).contains(&(bytes.len() - ALIGNMENT));
        let spare = {
            let mut free = self.lock();
            // One that does not fit is dropped, so that the new one takes its place.
            let chosen = free.iter().rposition(fits).or((!free.is_empty()).then_some(0));
            chosen.map(|at| free.remove(at)).filter(fits)
        };
        let mut bytes = spare.unwrap_or_else(|| vec![FILL_BYTE; len + ALIGNMENT]);
        let used = padding(&bytes)..padding(&bytes) + len;
        fill(&mut bytes[used.clone()])?;
        Ok(Bytes::from_owner(PooledBuffer { bytes, home: Arc::clone(self) }).slice(used))
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Vec<u8>>> {
        self.0.lock()
    }
}

impl std::fmt::Debug for BufferPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BufferPool").finish_non_exhaustive()
    }
}

struct PooledBuffer {
    bytes: Vec<u8>,
    home: Arc<BufferPool>,
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let mut free = self.home.lock();
        if free.iter().map(Vec::len).sum::<usize>() < MAX_SPARE_BYTES {
            free.push(std::mem::take(&mut self.bytes));
        }
    }
}
