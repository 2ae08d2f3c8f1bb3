//! Finds the share that has lost the most documents.
//!
//! A backup does not say which folders are shared. So any folder near the root counts that has a
//! good part of its volume's documents.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use outrider_disk::guest::FileKind;

use super::documents::{folders_of, is_in_recycle_bin, is_named_share};
use super::fate::is_copy;
use super::sample::Sample;
use super::{Comparison, Stopped};
use crate::diff::{DiffFile, Difference};

/// A smaller folder is no share.
const MIN_SHARE_FILES: u64 = 32;
/// Nor is one with a smaller part of its volume's documents, unless its place says so.
const MIN_SHARE_PERCENT: u64 = 10;
/// Smaller losses are not worth counting the files that are left.
const MIN_LOST_FILES: u64 = 4;
/// Bounds the memory. Further folders count only as parts of those above them.
const MAX_FOLDERS: usize = 200_000;
/// Number of deleted files that are searched for elsewhere.
const MAX_SEARCHED_FILES: usize = 512;
/// Number of files of its name and size with which each of those is compared.
const MAX_NAMESAKES: u8 = 4;

/// A hash of a folder's file system and path.
type FolderKey = u64;

pub(super) struct Deletions<'p> {
    folders: HashMap<FolderKey, FolderTally>,
    deleted: Sample<DiffFile<'p>>,
}

/// The documents at any depth below a folder.
#[derive(Default)]
struct FolderTally {
    root: FolderKey,
    is_named_share: bool,
    deleted: u64,
    added: u64,
    /// By how much their number has grown, also through renames.
    growth: i64,
    remaining: u64,
    /// How many of the deleted ones were searched for elsewhere, and how many of these in vain.
    searched: u64,
    not_found: u64,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FolderLoss {
    pub(super) deleted_files: u64,
    pub(super) folder_files: u64,
}

/// A deleted file that may have been moved by a copy, perhaps before the earlier point.
struct Search<'s, 'p> {
    file: &'s DiffFile<'p>,
    namesakes: u8,
    is_found: bool,
}

impl<'p> Deletions<'p> {
    pub(super) fn new() -> Self {
        Self { folders: HashMap::new(), deleted: Sample::new(MAX_SEARCHED_FILES, 1) }
    }

    pub(super) fn note(&mut self, difference: &Difference<'p>, comparison: &Comparison<'p>) {
        match difference {
            Difference::Added(later) => self.add(later),
            Difference::Deleted(earlier) if comparison.has_disk_of(earlier) => self.delete(earlier),
            Difference::Changed { earlier, later } | Difference::Renamed { earlier, later, .. }
                if earlier.size > 0 && later.size == 0 =>
            {
                self.delete(earlier);
                self.update(later, |folder| folder.growth += 1);
            }
            Difference::Renamed { earlier, later, .. } => {
                if is_in_recycle_bin(&lower_case_names(later)) {
                    self.delete(earlier);
                    self.add(later);
                } else {
                    self.update(earlier, |folder| folder.growth -= 1);
                    self.update(later, |folder| folder.growth += 1);
                }
            }
            _ => {}
        }
    }

    fn add(&mut self, file: &DiffFile<'p>) {
        self.update(file, |folder| {
            folder.added += 1;
            folder.growth += 1;
        });
    }

    fn delete(&mut self, file: &DiffFile<'p>) {
        let is_document = self.update(file, |folder| {
            folder.deleted += 1;
            folder.growth -= 1;
        });
        self.deleted.offer(file, is_document.into());
    }

    /// Returns whether the file is a document.
    fn update(&mut self, file: &DiffFile<'p>, change: impl Fn(&mut FolderTally)) -> bool {
        let folders = folder_keys(file);
        for (key, is_named_share) in folders.iter().copied() {
            if self.folders.len() < MAX_FOLDERS || self.folders.contains_key(&key) {
                let new = FolderTally { root: folders[0].0, is_named_share, ..Default::default() };
                change(self.folders.entry(key).or_insert(new));
            }
        }
        !folders.is_empty()
    }

    /// Lists the later point if a folder may have lost files.
    pub(super) fn worst_loss(self, comparison: &Comparison<'p>) -> Result<FolderLoss, Stopped> {
        let Self { mut folders, deleted } = self;
        if folders.values().all(|folder| folder.deleted < folder.added + MIN_LOST_FILES) {
            return Ok(FolderLoss::default());
        }

        let mut searches = HashMap::<u64, Vec<Search<'_, 'p>>>::new();
        for (file, _) in deleted.places() {
            let search = Search { file, namesakes: 0, is_found: false };
            searches.entry(file.size).or_default().push(search);
        }
        comparison.each_added(None, |file| {
            for (key, _) in folder_keys(file) {
                folders.entry(key).and_modify(|folder| folder.remaining += 1);
            }
            for search in searches.get_mut(&file.size).into_iter().flatten() {
                search.examine(file);
            }
        })?;

        for search in searches.values().flatten() {
            for (key, _) in folder_keys(search.file) {
                folders.entry(key).and_modify(|folder| {
                    folder.searched += 1;
                    folder.not_found += u64::from(!search.is_found);
                });
            }
        }
        let losses = folders.values().filter_map(|folder| folder.loss(folders.get(&folder.root)?));
        Ok(losses.max_by_key(FolderLoss::rank).unwrap_or_default())
    }
}

impl FolderTally {
    fn earlier_files(&self) -> u64 {
        self.remaining.saturating_sub_signed(self.growth)
    }

    /// New files make up for deleted ones, as when files are rotated.
    fn loss(&self, root: &Self) -> Option<FolderLoss> {
        let folder_files = self.earlier_files();
        let is_large = folder_files * 100 >= root.earlier_files() * MIN_SHARE_PERCENT;
        let is_share = folder_files >= MIN_SHARE_FILES && (is_large || self.is_named_share);

        let gone =
            (self.deleted * self.not_found).checked_div(self.searched).unwrap_or(self.deleted);
        let deleted_files = gone.min(self.deleted.saturating_sub(self.added));
        (is_share && deleted_files >= MIN_LOST_FILES)
            .then_some(FolderLoss { deleted_files, folder_files })
    }
}

impl FolderLoss {
    /// A folder that has lost most of its files goes first, and of equal losses the innermost.
    fn rank(&self) -> impl Ord + use<> {
        let Self { deleted_files, folder_files } = *self;
        (deleted_files > folder_files / 2, deleted_files, std::cmp::Reverse(folder_files))
    }
}

impl Search<'_, '_> {
    fn examine(&mut self, other: &DiffFile<'_>) {
        if self.is_found
            || self.namesakes >= MAX_NAMESAKES
            || self.file.name() != other.name()
            || is_in_recycle_bin(&lower_case_names(other))
        {
            return;
        }

        self.namesakes += 1;
        // A deduplicated file cannot be read, but copies keep its time.
        self.is_found =
            if other.size == 0 || self.file.unreadable.is_some() || other.unreadable.is_some() {
                self.file.stat.modified == other.stat.modified
            } else {
                is_copy(self.file, other, 0)
            };
    }
}

/// Those of [`folders_of`], each with whether its place makes it a share.
fn folder_keys(file: &DiffFile<'_>) -> Vec<(FolderKey, bool)> {
    if file.stat.kind != FileKind::File || file.stream.is_some() {
        return Vec::new();
    }

    let file_system = file.volume.file_system().ok().map(|fs| &fs.facts().id);
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let names = lower_case_names(file);
    let folders = folders_of(&names).into_iter();
    folders.map(|folder| (hasher.hash_one((file_system, folder)), is_named_share(folder))).collect()
}

fn lower_case_names(file: &DiffFile<'_>) -> Vec<String> {
    file.names()
        .iter()
        .map(|name| String::from_utf8_lossy(name.as_bytes()).to_lowercase())
        .collect()
}
