//! Notices sequential readers of a disk, and decides what to fetch for them. Counts in chunks. Pure.

use std::ops::Range;

/// What one request fetches, and what a reader has to read in a row before anything is fetched for it.
const BATCH_BYTES: u64 = 1 << 20;
const MAX_WINDOW_BYTES: u64 = 16 << 20;
/// A file's data, its metadata and a hydration may all go on at once.
const MAX_STREAMS: usize = 8;

pub(crate) struct ReadAhead {
    batch: u64,
    max_window: u64,
    /// The last one was used last.
    streams: Vec<Stream>,
}

struct Stream {
    /// What has followed its first read.
    read: Range<u64>,
    fetched_to: u64,
}

impl ReadAhead {
    pub(crate) fn new(chunk_bytes: u64, cache_bytes: u64) -> Self {
        Self {
            batch: BATCH_BYTES.div_ceil(chunk_bytes),
            max_window: MAX_WINDOW_BYTES.min(cache_bytes / 4) / chunk_bytes,
            streams: Vec::new(),
        }
    }

    /// The batches to fetch after this read. The window is never longer than the stretch that the reader
    /// has passed.
    pub(crate) fn after(&mut self, chunks: Range<u64>) -> Vec<Range<u64>> {
        // Concurrent requests arrive a little out of order.
        let continues = |it: &Stream| {
            (it.read.start.max(it.read.end.saturating_sub(self.max_window)).saturating_sub(1)
                ..=it.fetched_to)
                .contains(&chunks.start)
        };
        let mut stream = match self.streams.iter().rposition(continues) {
            Some(at) => self.streams.remove(at),
            None => Stream { read: chunks.end..chunks.end, fetched_to: 0 },
        };
        stream.read.end = stream.read.end.max(chunks.end);
        stream.fetched_to = stream.fetched_to.max(chunks.end);
        let (limit, mut batches) = (
            stream.read.end + self.max_window.min(stream.read.end - stream.read.start),
            Vec::new(),
        );
        while stream.fetched_to + self.batch <= limit {
            batches.push(stream.fetched_to..stream.fetched_to + self.batch);
            stream.fetched_to += self.batch;
        }
        if self.streams.len() == MAX_STREAMS {
            self.streams.remove(0);
        }
        self.streams.push(stream);
        batches
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequential_readers_find_their_chunks_fetched_once_and_scattered_reads_fetch_nothing() {
        let (mut ahead, mut fetched) = (ReadAhead::new(256 << 10, 64 << 20), Vec::new());
        for step in 0..200 {
            for chunk in [step, 1000 + step] {
                assert!(step < 5 || fetched.contains(&chunk), "{chunk}");
                fetched.extend(ahead.after(chunk..chunk + 1).into_iter().flatten());
            }
            let scattered = 5000 + step * 100;
            assert_eq!(ahead.after(scattered..scattered + 8), []);
        }
        assert!((2 * 250..=2 * (200 + 64)).contains(&fetched.len()), "{}", fetched.len());
    }
}
