//! Opens the chunk index and the table of names. Both are caches of the segments, so one that does
//! not open is replaced by an empty one, which the recovery then fills.

use std::path::{Path, PathBuf};

use outrider_process::io::fs::FsError;

use super::{IndexKind, StoreConfig};
use crate::error::OpenError;
use crate::index::{ChunkIndex, IndexError, LsmTable, MemoryTable, OverlayTable};
use crate::named::NamedTable;
use crate::set_aside::set_aside;

/// The database of the names, in the data folder.
const FOLDER: &str = "tables";

pub(super) fn open(
    dir: &Path,
    index: &Path,
    config: &StoreConfig,
) -> Result<(ChunkIndex, NamedTable, sled::Db), OpenError> {
    let cache = config.table_cache / 2;
    let mut is_stale = false;
    let (named, db) = open_or_replace(&dir.join(FOLDER), |dir| {
        let db = sled::Config::new().path(dir).cache_capacity(cache).open()?;
        // A data folder of 0.1 has its chunk index here. Any other index beside it is stale.
        is_stale = db.drop_tree("chunks")?;
        Ok((NamedTable::open(&db)?, db))
    })?;
    if is_stale {
        remove(index)?;
    }
    let index = open_or_replace(index, |dir| match config.index {
        IndexKind::Memory => ChunkIndex::open(MemoryTable::default()),
        IndexKind::Disk => ChunkIndex::open(LsmTable::open(dir, cache)?),
    })?;
    Ok((index.with_memory(config.index_memory), named, db))
}

/// Opens the tables on a disk that accepts no writes. What the recovery adds stays in memory.
pub(super) fn open_frozen(
    dir: &Path,
    index: Option<PathBuf>,
    config: &StoreConfig,
) -> Result<(ChunkIndex, NamedTable), OpenError> {
    let stored = index.filter(|_| config.index == IndexKind::Disk).map(|path| {
        ChunkIndex::open(OverlayTable::new(LsmTable::open(&path, config.table_cache / 2)?))
    });
    let index = match stored {
        Some(Ok(index)) => Ok(index),
        Some(Err(error)) => {
            tracing::warn!(%error, "the index needs writes to open; it is rebuilt in memory");
            ChunkIndex::open(MemoryTable::default())
        }
        None => ChunkIndex::open(MemoryTable::default()),
    };
    let index = index.map_err(|source| OpenError::Tables { path: dir.to_owned(), source })?;
    Ok((
        index.with_memory(config.index_memory),
        NamedTable::in_tables(&|_| Box::<MemoryTable>::default()),
    ))
}

/// Removes the table of names.
pub(super) fn discard(dir: &Path) -> Result<(), FsError> {
    remove(&dir.join(FOLDER))
}

fn open_or_replace<T>(
    dir: &Path,
    mut open: impl FnMut(&Path) -> Result<T, IndexError>,
) -> Result<T, OpenError> {
    open(dir).or_else(|error| {
        tracing::warn!(%error, path = %dir.display(), "the tables do not open; they are rebuilt from the segments");
        remove(dir)?;
        open(dir).map_err(|source| OpenError::Tables { path: dir.to_owned(), source })
    })
}

/// Removes a folder whose content can be rebuilt. One with a bad sector can only be renamed.
pub(super) fn remove(dir: &Path) -> Result<(), FsError> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            Err(FsError::io("remove", dir)(error))
        }
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(%error, path = %dir.display(), "setting aside what cannot be removed");
            set_aside(dir)
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::FabricId;

    use super::*;

    #[test]
    fn tables_that_can_be_neither_opened_nor_removed_are_set_aside_each_time() {
        let dir = tempfile::tempdir().expect("a folder");
        let index = dir.path().join("index");
        let folders = [index.clone(), dir.path().join(FOLDER)];
        let config =
            StoreConfig { index: IndexKind::Disk, ..StoreConfig::new(FabricId::random(), "s1") };

        // A file cannot be listed either, not even by root.
        for folder in &folders {
            std::fs::write(folder, "first").expect("written");
            remove(folder).expect("set aside");
            std::fs::write(folder, "second").expect("written");
        }
        let _tables = open(dir.path(), &index, &config).expect("they are replaced");

        for folder in &folders {
            let kept = |extension: &str| std::fs::read_to_string(folder.with_extension(extension));
            assert!(folder.is_dir());
            assert_eq!(kept("unreadable-1").expect("kept"), "first");
            assert_eq!(kept("unreadable-2").expect("kept"), "second");
        }
    }
}
