//! Sets of pages in limited memory. Pages are added in any order and read in the order of their
//! ids, without duplicates.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_format::ReadAt;
use outrider_proto::ids::ChunkId;
use outrider_proto::rpc::Claim;

use super::census::RecordOwner;

/// Number of entries kept in memory: 17 MiB. Further entries are written to an unnamed file.
const IN_MEMORY: usize = 400_000;
/// Number of entries read from a file at once.
const READ_BATCH: usize = 4096;
/// Length of an entry in a file, bytes.
const ENTRY_LEN: usize = 39;

/// A page, the number of the first tree that refers to it, and the group to which all of its trees
/// belong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PageEntry {
    pub(super) id: ChunkId,
    pub(super) tree: u32,
    pub(super) owner: RecordOwner,
}

/// A set to which pages can be added.
#[derive(Debug)]
pub(super) struct PageSetBuilder {
    dir: PathBuf,
    limit: usize,
    buffer: Vec<PageEntry>,
    runs: Vec<Arc<SortedRun>>,
}

/// A complete set, which can only be read.
#[derive(Debug, Clone, Default)]
pub(super) struct PageSet {
    runs: Vec<Arc<SortedRun>>,
}

/// A sorted sequence of entries.
#[derive(Debug)]
enum SortedRun {
    Memory(Vec<PageEntry>),
    File { file: File, count: u64 },
}

impl PageSetBuilder {
    /// Creates an empty set. Its unnamed files are stored in `dir`.
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), limit: IN_MEMORY, buffer: Vec::new(), runs: Vec::new() }
    }

    /// Adds a page.
    ///
    /// # Errors
    /// The operating system's error for the temporary file.
    pub(super) fn add(&mut self, entry: PageEntry) -> io::Result<()> {
        if self.buffer.len() >= self.limit {
            self.tidy();
            if self.buffer.len() > self.limit / 2 {
                let run = SortedRun::write(&self.dir, &self.buffer)?;
                self.runs.push(Arc::new(run));
                self.buffer.clear();
            }
        }
        self.buffer.push(entry);
        Ok(())
    }

    /// Sorts the entries in memory and keeps each id once, with its lowest tree.
    fn tidy(&mut self) {
        self.buffer.sort_unstable();
        self.buffer.dedup_by(|other, first| {
            let same = other.id == first.id;
            if same {
                first.owner = first.owner.and(other.owner);
            }
            same
        });
    }

    /// Completes the set.
    pub(super) fn finish(mut self) -> PageSet {
        self.tidy();
        self.buffer.shrink_to_fit();
        if !self.buffer.is_empty() {
            self.runs.push(Arc::new(SortedRun::Memory(self.buffer)));
        }
        PageSet { runs: self.runs }
    }
}

impl SortedRun {
    fn write(dir: &Path, entries: &[PageEntry]) -> io::Result<Self> {
        let mut file = tempfile::tempfile_in(dir)?;
        for part in entries.chunks(READ_BATCH) {
            let mut bytes = Vec::with_capacity(part.len() * ENTRY_LEN);
            for entry in part {
                bytes.extend_from_slice(&entry.id.0);
                bytes.extend_from_slice(&entry.tree.to_le_bytes());
                bytes.extend_from_slice(&entry.owner.0.to_le_bytes());
                bytes.push(entry.owner.1 as u8);
            }
            file.write_all(&bytes)?;
        }
        Ok(Self::File { file, count: entries.len() as u64 })
    }

    fn read(&self, from: u64) -> io::Result<Vec<PageEntry>> {
        match self {
            Self::Memory(entries) => {
                let from = usize::try_from(from).unwrap_or(usize::MAX).min(entries.len());
                Ok(entries[from..entries.len().min(from + READ_BATCH)].to_vec())
            }
            Self::File { file, count } => {
                let left = usize::try_from(count.saturating_sub(from)).unwrap_or(usize::MAX);
                let mut bytes = vec![0; left.min(READ_BATCH) * ENTRY_LEN];
                file.read_exact_at(&mut bytes, from * ENTRY_LEN as u64)?;
                let entry = |bytes: &[u8; ENTRY_LEN]| {
                    let (mut id, mut tree, mut owner) = ([0; 32], [0; 4], [0; 2]);
                    id.copy_from_slice(&bytes[..32]);
                    tree.copy_from_slice(&bytes[32..36]);
                    owner.copy_from_slice(&bytes[36..38]);
                    let claim = Claim::try_from(i32::from(bytes[38])).unwrap_or_default();
                    let owner = RecordOwner(u16::from_le_bytes(owner), claim);
                    PageEntry { id: ChunkId(id), tree: u32::from_le_bytes(tree), owner }
                };
                Ok(bytes.as_chunks::<ENTRY_LEN>().0.iter().map(entry).collect())
            }
        }
    }
}

impl PageSet {
    /// Reads the set from the start.
    pub(super) fn reader(&self) -> PageSetReader {
        let sources = self.runs.iter().map(|run| RunCursor {
            run: Arc::clone(run),
            read: 0,
            buffer: Vec::new().into_iter(),
        });
        PageSetReader { sources: sources.collect(), next: BinaryHeap::new(), begun: false }
    }
}

struct RunCursor {
    run: Arc<SortedRun>,
    read: u64,
    buffer: std::vec::IntoIter<PageEntry>,
}

impl RunCursor {
    fn next(&mut self) -> io::Result<Option<PageEntry>> {
        if let Some(entry) = self.buffer.next() {
            return Ok(Some(entry));
        }
        let entries = self.run.read(self.read)?;
        self.read += entries.len() as u64;
        self.buffer = entries.into_iter();
        Ok(self.buffer.next())
    }
}

/// Merges the sorted sequences of a set. It reads from files as needed, some hundred kilobytes at a
/// time.
pub(super) struct PageSetReader {
    sources: Vec<RunCursor>,
    next: BinaryHeap<Reverse<(PageEntry, usize)>>,
    begun: bool,
}

impl PageSetReader {
    /// The next page; `None` at the end.
    ///
    /// # Errors
    /// The operating system's error.
    pub(super) fn next(&mut self) -> io::Result<Option<PageEntry>> {
        if !self.begun {
            self.begun = true;
            for number in 0..self.sources.len() {
                self.refill(number)?;
            }
        }
        let Some(Reverse((mut entry, number))) = self.next.pop() else { return Ok(None) };
        self.refill(number)?;
        while let Some(Reverse((other, number))) = self.next.peek().copied()
            && other.id == entry.id
        {
            self.next.pop();
            self.refill(number)?;
            entry.owner = entry.owner.and(other.owner);
        }
        Ok(Some(entry))
    }

    fn refill(&mut self, number: usize) -> io::Result<()> {
        if let Some(entry) = self.sources[number].next()? {
            self.next.push(Reverse((entry, number)));
        }
        Ok(())
    }
}

/// The pages of one set that are not in another one.
pub(super) struct PageSetDifference {
    of: PageSetReader,
    without: PageSetReader,
    at: Option<PageEntry>,
    begun: bool,
}

impl PageSetDifference {
    /// Creates the difference: `of` without the pages in `without`.
    pub(super) fn new(of: &PageSet, without: &PageSet) -> Self {
        Self { of: of.reader(), without: without.reader(), at: None, begun: false }
    }

    /// The next page; `None` at the end.
    ///
    /// # Errors
    /// The operating system's error.
    pub(super) fn next(&mut self) -> io::Result<Option<PageEntry>> {
        if !self.begun {
            self.begun = true;
            self.at = self.without.next()?;
        }
        while let Some(entry) = self.of.next()? {
            while self.at.is_some_and(|other| other.id < entry.id) {
                self.at = self.without.next()?;
            }
            if self.at.is_none_or(|other| other.id != entry.id) {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::gc::census::SEVERAL_GROUPS;

    fn gathered(dir: &Path, limit: usize, entries: &[(u8, u32)]) -> PageSet {
        let mut set = PageSetBuilder { limit, ..PageSetBuilder::new(dir) };
        for (id, tree) in entries {
            // Two trees belong to each group.
            let owner = RecordOwner(u16::try_from(*tree / 2).expect("few trees"), Claim::Locked);
            set.add(PageEntry { id: ChunkId([*id; 32]), tree: *tree, owner }).expect("written");
        }
        set.finish()
    }

    /// The first tree of each page, and whether all of its trees belong to one group.
    fn model(entries: &[(u8, u32)]) -> BTreeMap<u8, (u32, bool)> {
        let mut model = BTreeMap::new();
        for (id, tree) in entries {
            let (first, one_group) = model.entry(*id).or_insert((*tree, true));
            *one_group &= *first / 2 == *tree / 2;
            *first = (*first).min(*tree);
        }
        model
    }

    proptest! {
        #[test]
        fn however_small_the_memory_each_page_is_read_once_in_order(
            one in prop::collection::vec((any::<u8>(), 0u32..9), 0..300),
            other in prop::collection::vec((any::<u8>(), 0u32..9), 0..300),
            limit in 1usize..50,
        ) {
            let dir = tempfile::tempdir().expect("a folder");
            let (first, second) = (gathered(dir.path(), limit, &one), gathered(dir.path(), 7, &other));
            let (mut reader, mut read) = (first.reader(), Vec::new());
            while let Some(entry) = reader.next().expect("read") {
                prop_assert_eq!(entry.owner.1, Claim::Locked);
                read.push((entry.id.0[0], (entry.tree, entry.owner.0 != SEVERAL_GROUPS)));
            }
            let expected: Vec<_> = model(&one).into_iter().collect();
            prop_assert_eq!(read, expected);
            let (mut difference, mut left) = (PageSetDifference::new(&first, &second), Vec::new());
            while let Some(entry) = difference.next().expect("read") {
                left.push(entry.id.0[0]);
            }
            let gone = model(&other);
            let expected: Vec<u8> = model(&one).into_keys().filter(|id| !gone.contains_key(id)).collect();
            prop_assert_eq!(left, expected);
        }
    }
}
