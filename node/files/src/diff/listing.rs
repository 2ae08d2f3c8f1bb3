//! Finds all names on a volume, level by level. The directories of a level are opened in the order of
//! their metadata, and their blocks are read in the order of the disk.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::collections::HashSet;
use std::sync::Arc;

use outrider_disk::ByteRange;
use outrider_disk::guest::{Entry, FileId, FileKind, GuestError, Name, path};
use serde::{Deserialize, Serialize};

use super::block_names::BlockKey;
use super::volumes::Tree;
use super::{DiffError, Step, blocks};
use crate::file_path::FilePath;
use crate::sorter::{Sortable, Sorter};

/// About what Windows allows. What lies deeper is unread.
const MAX_PATH_BYTES: usize = 32 << 10;
/// Each takes up to 20 bytes of memory, so that it is entered only once.
const MAX_DIRECTORIES: usize = 14_000_000;
/// No name takes less room on a volume, even beside its share of a block.
const MIN_NAME_BYTES: u64 = 4;
/// Number of blocks that are fetched ahead.
const BATCH_BLOCKS: usize = 48;

/// A name of a file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Listed {
    /// Sorts by the place of its metadata.
    pub(super) rank: u64,
    pub(super) id: FileId,
    pub(super) path: FilePath,
    /// According to its directory.
    pub(super) is_directory: bool,
}

/// A directory below which names may be missing.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct BlindSpot {
    pub(super) path: FilePath,
    /// `None` if it is reported under another path.
    pub(super) reason: Option<String>,
}

#[derive(Default)]
pub(super) struct Listing {
    /// With the start itself.
    pub(super) files: Sorter<Listed>,
    pub(super) blind_spots: Sorter<BlindSpot>,
    /// The directories at the blind spots.
    pub(super) damaged: HashSet<FileId>,
}

#[derive(Serialize, Deserialize)]
struct DirectoryBlock {
    range: ByteRange,
    directory: Listed,
}

/// A block whose names are taken next.
struct NextBlock {
    block: DirectoryBlock,
    key: Option<BlockKey>,
    known_names: Option<Arc<[u8]>>,
}

struct Lister<'a, 'p> {
    tree: Tree<'p>,
    step: &'a mut dyn FnMut() -> Step,
    listing: Listing,
    next_level: Sorter<Listed>,
    blocks: Sorter<DirectoryBlock>,
    entered: HashSet<FileId>,
    /// What the remaining directories can take on the volume. Damaged ones may share their blocks, and
    /// list them without end.
    room: u64,
}

/// Lists the file at `start`, and all below it.
pub(super) fn list(
    tree: Tree<'_>,
    start: &[Name],
    step: &mut dyn FnMut() -> Step,
) -> Step<Listing> {
    let mut lister = Lister {
        tree,
        step,
        listing: Listing::default(),
        next_level: Sorter::default(),
        blocks: Sorter::default(),
        entered: HashSet::new(),
        room: tree.volume.size.saturating_mul(2),
    };
    if let Some(start) = lister.find(start)? {
        lister.add(start)?;
    }

    while !lister.next_level.is_empty() {
        let mut level = std::mem::take(&mut lister.next_level).finish()?;
        while let Some(directory) = level.next()? {
            lister.open(&directory)?;
        }
        lister.read_blocks()?;
    }
    Ok(lister.listing)
}

impl Lister<'_, '_> {
    fn listed(&self, id: FileId, path: FilePath, is_directory: bool) -> Listed {
        Listed { rank: self.tree.fs.rank(id), id, path, is_directory }
    }

    fn find(&mut self, names: &[Name]) -> Step<Option<Listed>> {
        let mut found = self.listed(self.tree.fs.root(), FilePath::default(), true);
        for name in names {
            if !found.is_directory {
                return Ok(None);
            }

            self.tree.volume.renew();
            match path::child(self.tree.fs, found.id, name) {
                Ok(Some(Entry { name, id, kind })) => {
                    let path = found.path.join(name.as_bytes());
                    found = self.listed(id, path, kind == FileKind::Directory);
                }
                Ok(None) => return Ok(None),
                Err(error) => return self.note_damage(&found, &error).map(|()| None),
            }
        }
        Ok(Some(found))
    }

    fn add(&mut self, file: Listed) -> Step {
        if file.is_directory {
            if let Some(reason) = self.why_not_entered(&file) {
                let spot = BlindSpot { path: file.path.clone(), reason: Some(reason) };
                self.listing.blind_spots.push(spot)?;
            } else {
                self.next_level.push(file.clone())?;
            }
        }
        Ok(self.listing.files.push(file)?)
    }

    fn why_not_entered(&mut self, directory: &Listed) -> Option<String> {
        if directory.path.bytes() > MAX_PATH_BYTES {
            Some(format!("its path is longer than {MAX_PATH_BYTES} bytes"))
        } else if self.entered.len() >= MAX_DIRECTORIES {
            Some(format!("its volume has more than {MAX_DIRECTORIES} directories"))
        } else if self.entered.insert(directory.id) {
            None
        } else {
            Some(GuestError::damaged("a directory", "it is listed in two places").to_string())
        }
    }

    fn add_name(&mut self, directory: &Listed, id: FileId, kind: FileKind, name: &[u8]) -> Step {
        self.add(self.listed(id, directory.path.join(name), kind == FileKind::Directory))
    }

    fn note_damage(&mut self, directory: &Listed, error: &GuestError) -> Step {
        if self.listing.damaged.insert(directory.id) {
            let reason = Some(error.to_string());
            self.listing.blind_spots.push(BlindSpot { path: directory.path.clone(), reason })?;
        }
        Ok(())
    }

    fn take_room(&mut self, bytes: u64) -> Result<(), GuestError> {
        let too_large =
            || GuestError::damaged("the file system", "its directories exceed its volume");
        self.room = self.room.checked_sub(bytes).ok_or_else(too_large)?;
        Ok(())
    }

    /// Takes the names that are stored with a directory, and notes its blocks.
    fn open(&mut self, directory: &Listed) -> Step {
        (self.step)()?;
        self.tree.volume.renew();

        let fs = self.tree.fs;
        let state = RefCell::new((&mut *self, None::<DiffError<()>>));
        let work = |bytes, work: &mut dyn FnMut(&mut Self) -> Step| {
            let (lister, failure) = &mut *state.borrow_mut();
            lister.take_room(bytes)?;
            (lister.step)().and_then(|()| work(lister)).map_err(|error| {
                *failure = Some(error);
                GuestError::Limit { what: "the comparison has ended".to_owned() }
            })
        };
        let listed = fs.list_deferring(
            directory.id,
            &mut |Entry { name, id, kind }| {
                work(MIN_NAME_BYTES, &mut |lister| {
                    lister.add_name(directory, id, kind, name.as_bytes())
                })
            },
            &mut |range| {
                work(range.len, &mut |lister| {
                    Ok(lister
                        .blocks
                        .push(DirectoryBlock { range, directory: directory.clone() })?)
                })
            },
        );

        match (state.into_inner().1, listed) {
            (Some(failure), _) => Err(failure),
            (None, Err(error)) => self.note_damage(directory, &error),
            (None, Ok(())) => Ok(()),
        }
    }

    fn read_blocks(&mut self) -> Step {
        let mut blocks = std::mem::take(&mut self.blocks).finish()?;
        let mut batch = self.prepare(blocks.next_batch(BATCH_BLOCKS)?);
        while !batch.is_empty() {
            let next_batch = self.prepare(blocks.next_batch(BATCH_BLOCKS)?);
            for next in std::mem::replace(&mut batch, next_batch) {
                self.read_block(next)?;
            }
        }
        Ok(())
    }

    /// Looks blocks up among those that were read before, and begins to fetch the others.
    fn prepare(&self, batch: Vec<DirectoryBlock>) -> Vec<NextBlock> {
        let disk = self.tree.fs.disk();
        blocks::load_ids(disk, batch.iter().map(|block| block.range));

        let batch = Vec::from_iter(batch.into_iter().map(|block| {
            let stored = blocks::stored_bytes(disk, block.range);
            let stored = stored.filter(|bytes| bytes.stored.len == block.range.len);
            let key = stored.map(|stored| (stored, block.directory.id));
            let known_names = key.and_then(|key| self.tree.point.names.get(&key));
            NextBlock { block, key, known_names }
        }));

        let unknown = batch.iter().filter(|next| next.known_names.is_none());
        blocks::prefetch(disk, unknown.map(|next| next.block.range));
        batch
    }

    fn read_block(&mut self, NextBlock { block, key, known_names }: NextBlock) -> Step {
        (self.step)()?;

        let names = match known_names {
            Some(names) => names,
            None => {
                let (names, end) = self.parse(&block);
                match (end, key) {
                    (Err(error), _) => self.note_damage(&block.directory, &error)?,
                    (Ok(()), Some(key)) => self.tree.point.names.keep(key, names.clone()),
                    (Ok(()), None) => {}
                }
                names
            }
        };

        let mut rest = &names[..];
        while let Ok(((id, kind, name), tail)) = postcard::take_from_bytes(rest) {
            self.add_name(&block.directory, id, kind, name)?;
            rest = tail;
        }
        Ok(())
    }

    /// The entries of a block, encoded one after another, and the error that has ended them.
    fn parse(&self, block: &DirectoryBlock) -> (Arc<[u8]>, Result<(), GuestError>) {
        let fs = self.tree.fs;
        let mut bytes = vec![0; block.range.len as usize];
        let mut names = Vec::new();
        let mut each = |Entry { name, id, kind }| {
            postcard::to_extend(&(id, kind, name), &mut names).expect("a vector takes any entry");
            Ok(())
        };

        self.tree.volume.renew();
        let read = fs.disk().read_at(block.range.start, &mut bytes).map_err(GuestError::from);
        let end = read.and_then(|()| fs.list_block(block.directory.id, bytes, &mut each));
        (names.into(), end)
    }
}

impl Sortable for Listed {
    fn order(&self, other: &Self) -> Ordering {
        self.rank.cmp(&other.rank).then_with(|| self.path.cmp(&other.path))
    }

    fn heap_bytes(&self) -> usize {
        self.path.bytes()
    }
}

impl Sortable for BlindSpot {
    fn order(&self, other: &Self) -> Ordering {
        self.path.cmp(&other.path)
    }

    fn heap_bytes(&self) -> usize {
        self.path.bytes() + self.reason.as_ref().map_or(0, String::len)
    }
}

impl Sortable for DirectoryBlock {
    fn order(&self, other: &Self) -> Ordering {
        self.range.cmp(&other.range)
    }

    fn heap_bytes(&self) -> usize {
        self.directory.heap_bytes()
    }
}
