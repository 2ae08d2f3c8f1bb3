//! A stream in a recovery point: chunks of varying length, in the order of their tree.

use serde::{Deserialize, Serialize};

use super::Layer;
use crate::ids::{ChunkId, DiskId};
use crate::page::FANOUT;
use crate::record::Record;
use crate::seal::{SealError, Sealer};

/// With this many children of each page, a tree of the greatest height holds more than 64 TiB.
const MIN_CHILDREN: usize = 32;
/// Beyond those, one child in this many ends its page.
const PAGE_END_ODDS: u8 = 32;

/// The content of a point that has no disks. Its tree has no holes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamManifest {
    /// For a WAL file, the beginning of its BLAKE3 hash; otherwise the stream's GUID.
    pub id: DiskId,
    /// The name of the stream or the WAL file.
    pub file_name: String,
    /// Length, bytes.
    pub size: u64,
    /// The root of its chunks.
    pub tree: Layer,
    /// What the point holds of a database, as JSON (section 20).
    #[serde(skip)]
    pub log: String,
    /// The WAL files before this one that the point holds, too (section 21).
    #[serde(skip)]
    pub earlier: Vec<StreamManifest>,
}

impl StreamManifest {
    /// A stream that stands alone.
    #[must_use]
    pub fn new(id: DiskId, file_name: String, size: u64, tree: Layer) -> Self {
        Self { id, file_name, size, tree, log: String::new(), earlier: Vec::new() }
    }

    /// All files of the point, oldest first.
    pub fn files(&self) -> impl Iterator<Item = Self> {
        let last = Self::new(self.id, self.file_name.clone(), self.size, self.tree);
        self.earlier.iter().cloned().chain([last])
    }

    /// The file of this name; without a name, the last one.
    #[must_use]
    pub fn file(&self, name: &str) -> Option<Self> {
        self.files().filter(|file| name.is_empty() || file.file_name == name).last()
    }
}

/// Builds the tree of a stream. Pages end where their children's ids say so, and not after a fixed
/// number, so an insertion changes only the pages above it.
#[derive(Debug)]
pub struct StreamTreeBuilder {
    sealer: Sealer,
    /// The children of the unfinished page of each level, from the leaves up.
    open: Vec<Vec<ChunkId>>,
    pages: Vec<Record>,
}

impl StreamTreeBuilder {
    /// An empty tree.
    #[must_use]
    pub fn new(sealer: Sealer) -> Self {
        Self { sealer, open: Vec::new(), pages: Vec::new() }
    }

    /// Appends a chunk.
    ///
    /// # Errors
    /// [`SealError`].
    pub fn push(&mut self, chunk: ChunkId) -> Result<(), SealError> {
        self.add(0, chunk)
    }

    /// The pages that were finished since the last call.
    pub fn take_pages(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.pages)
    }

    /// Finishes all pages. Returns the root, or `None` without a chunk.
    ///
    /// # Errors
    /// [`SealError`].
    pub fn finish(&mut self) -> Result<Option<Layer>, SealError> {
        let mut level = 0;
        while let Some(children) = self.open.get(usize::from(level)) {
            match children[..] {
                [root] if level > 0 && usize::from(level) + 1 == self.open.len() => {
                    return Ok(Some(Layer { root_level: level, root }));
                }
                [] => {}
                _ => self.close(level)?,
            }
            level += 1;
        }
        Ok(None)
    }

    fn add(&mut self, level: u8, child: ChunkId) -> Result<(), SealError> {
        self.open.resize(self.open.len().max(usize::from(level) + 1), Vec::new());
        let children = &mut self.open[usize::from(level)];
        children.push(child);
        let may_end = children.len() >= MIN_CHILDREN && child.0[31].is_multiple_of(PAGE_END_ODDS);
        if may_end || children.len() == FANOUT { self.close(level) } else { Ok(()) }
    }

    fn close(&mut self, level: u8) -> Result<(), SealError> {
        let children = std::mem::take(&mut self.open[usize::from(level)]);
        let page = self.sealer.seal_page(level + 1, children)?;
        let id = page.id();
        self.pages.push(page);
        self.add(level + 1, id)
    }
}
