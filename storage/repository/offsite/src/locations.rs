//! Finds the packs that hold a record, with memory that hardly grows with the number of records.
//!
//! Entries of 32 bytes lie in sorted runs in temporary files. Memory holds the newest entries, and
//! 8 bytes for each block of 128. The table is rebuilt from the packs' indexes, so it needs no
//! durability.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;

use outrider_format::ReadAt;
use outrider_proto::ids::ChunkId;

const ENTRY_LEN: usize = 32;
/// Ids are keyed hashes, so half of one is as unique as garbage collection at home assumes.
const KEY_LEN: usize = 16;
const BLOCK_ENTRIES: usize = 128;
const BLOCK_LEN: usize = BLOCK_ENTRIES * ENTRY_LEN;
const MAX_BUFFERED_ENTRIES: usize = 1 << 18;
/// Number of runs of one size that are merged into one.
const MERGE_WIDTH: usize = 4;
/// Size of reads and writes during a merge.
const MERGE_BUFFER_LEN: usize = 256 << 10;

type Entry = [u8; ENTRY_LEN];

/// The place of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// The caller's number of the pack.
    pub pack: u32,
    /// Position among the records of the pack.
    pub ordinal: u32,
    /// Offset in the pack, bytes.
    pub offset: u32,
    /// Length of the record, bytes.
    pub len: u32,
}

/// Maps ids to locations. All methods block.
#[derive(Debug)]
pub struct LocationTable {
    dir: PathBuf,
    max_buffered: usize,
    buffer: BTreeSet<Entry>,
    /// The largest first.
    runs: Vec<Run>,
}

#[derive(Debug)]
struct Run {
    file: File,
    len: u64,
    /// Number of merges that made it.
    level: u8,
    /// The first 8 bytes of each block.
    fences: Vec<u64>,
}

impl LocationTable {
    /// An empty table whose files will be in `dir`.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, max_buffered: MAX_BUFFERED_ENTRIES, buffer: BTreeSet::new(), runs: Vec::new() }
    }

    /// Adds a location; an id may have several.
    ///
    /// # Errors
    /// The operating system's error. Earlier entries are still found.
    pub fn insert(&mut self, id: ChunkId, location: Location) -> io::Result<()> {
        let Location { pack, ordinal, offset, len } = location;
        let mut entry = id.0;
        entry[KEY_LEN..]
            .copy_from_slice([pack, ordinal, offset, len].map(u32::to_be_bytes).as_flattened());
        self.buffer.insert(entry);
        if self.buffer.len() < self.max_buffered {
            return Ok(());
        }
        self.runs.push(self.write_run(0, self.buffer.iter().copied().map(Ok))?);
        self.buffer.clear();
        while let Some(last) = self.runs.last_chunk::<MERGE_WIDTH>()
            && last.iter().all(|run| run.level == last[0].level)
        {
            let merged = self.write_run(last[0].level + 1, merge(last))?;
            self.runs.truncate(self.runs.len() - MERGE_WIDTH);
            self.runs.push(merged);
        }
        Ok(())
    }

    /// All locations of an id.
    ///
    /// # Errors
    /// The operating system's error.
    pub fn get(&self, id: ChunkId) -> io::Result<Vec<Location>> {
        let (mut first, mut last) = (id.0, id.0);
        first[KEY_LEN..].fill(0);
        last[KEY_LEN..].fill(u8::MAX);
        let mut found: Vec<_> = self.buffer.range(first..=last).map(location).collect();
        for run in &self.runs {
            let start = run.fences.partition_point(|it| *it < fence(&first)).saturating_sub(1);
            let end = run.fences.partition_point(|it| *it <= fence(&first));
            let blocks = run.read((start * BLOCK_LEN) as u64, (end - start) * BLOCK_LEN)?;
            let entries: &[Entry] = blocks.as_chunks().0;
            let from = &entries[entries.partition_point(|entry| *entry < first)..];
            found.extend(from.iter().take_while(|entry| **entry <= last).map(location));
        }
        Ok(found)
    }

    fn write_run(
        &self,
        level: u8,
        entries: impl Iterator<Item = io::Result<Entry>>,
    ) -> io::Result<Run> {
        let mut out = BufWriter::with_capacity(MERGE_BUFFER_LEN, tempfile::tempfile_in(&self.dir)?);
        let (mut fences, mut len) = (Vec::new(), 0);
        for entry in entries {
            let entry = entry?;
            if len % BLOCK_LEN as u64 == 0 {
                fences.push(fence(&entry));
            }
            out.write_all(&entry)?;
            len += ENTRY_LEN as u64;
        }
        fences.shrink_to_fit();
        Ok(Run { file: out.into_inner()?, len, level, fences })
    }
}

impl Run {
    /// Reads up to `len` bytes.
    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (self.len - offset).min(len as u64) as usize];
        self.file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    fn entries(&self) -> impl Iterator<Item = io::Result<Entry>> {
        (0..self.len).step_by(MERGE_BUFFER_LEN).flat_map(|offset| {
            match self.read(offset, MERGE_BUFFER_LEN) {
                Ok(bytes) => bytes.as_chunks().0.iter().copied().map(Ok).collect(),
                Err(error) => vec![Err(error)],
            }
        })
    }
}

fn merge(runs: &[Run]) -> impl Iterator<Item = io::Result<Entry>> {
    let mut sources: Vec<_> = runs.iter().map(|run| run.entries().peekable()).collect();
    std::iter::from_fn(move || {
        // An error sorts before all entries.
        let heads = sources.iter_mut().enumerate();
        let heads = heads.filter_map(|(at, source)| Some((source.peek()?.as_ref().ok(), at)));
        let (_, smallest) = heads.min()?;
        sources[smallest].next()
    })
}

fn fence(entry: &Entry) -> u64 {
    u64::from_be_bytes(entry.as_chunks().0[0])
}

fn location(entry: &Entry) -> Location {
    let field = |at: usize| u32::from_be_bytes(entry[KEY_LEN..].as_chunks().0[at]);
    Location { pack: field(0), ordinal: field(1), offset: field(2), len: field(3) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_location_is_found_across_runs_and_merges() {
        let dir = tempfile::tempdir().unwrap();
        let mut table =
            LocationTable { max_buffered: 200, ..LocationTable::new(dir.path().into()) };
        let id = |number: u32| ChunkId(*blake3::hash(&number.to_le_bytes()).as_bytes());
        let at = |pack| Location { pack, ordinal: 1, offset: 2, len: 3 };
        for number in 0..5000 {
            table.insert(id(number % 4000), at(number)).unwrap();
            // One id fills several blocks.
            if number % 10 == 0 {
                table.insert(id(u32::MAX), at(number)).unwrap();
            }
        }
        assert_eq!(table.runs.iter().map(|run| run.level).collect::<Vec<_>>(), [2, 1, 1, 0, 0, 0]);
        for number in 0..4100 {
            let mut found = table.get(id(number)).unwrap();
            found.sort();
            let expected = (0..5000).filter(|_| number < 4000).skip(number as usize).step_by(4000);
            assert_eq!(found, expected.map(at).collect::<Vec<_>>());
        }
        assert_eq!(table.get(id(u32::MAX)).unwrap().len(), 500);
    }
}
