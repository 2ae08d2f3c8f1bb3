//! The table of the chunk index on disk: an LSM tree (fjall).
//!
//! Its filters and block indexes stay in memory. So an unknown id costs almost no disk reads, and a
//! known one costs one.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use fjall::compaction::Leveled;
use fjall::config::{BlockSizePolicy, PartitioningPolicy, PinningPolicy, RestartIntervalPolicy};
use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode};

use super::IndexError;
use super::table::{Batch, Row, RowVisitor, Table};

/// Size of the changes in memory, and of each file, bytes. With small files, merging them needs
/// little free space.
const FILE_SIZE: u64 = 16 << 20;
/// The lowest limit for the journal that fjall accepts, bytes.
const MIN_JOURNAL_BYTES: u64 = 64 << 20;
/// Bytes that one lookup reads.
const BLOCK_BYTES: u32 = 2 << 10;
/// Leaves room for segments and sockets within the usual limit of 1024 open files.
const OPEN_FILES: usize = 512;
/// A file of this name in the folder says that the table has failed.
const DAMAGE_MARKER: &str = "damaged";

/// A table in a folder.
pub struct LsmTable {
    rows: Keyspace,
    db: Database,
    dir: PathBuf,
}

impl LsmTable {
    /// Opens or creates the table, with a cache of this many bytes. Fails if the last process found
    /// it damaged.
    pub fn open(dir: &Path, cache: u64) -> Result<Self, IndexError> {
        if let Ok(why) = std::fs::read_to_string(dir.join(DAMAGE_MARKER)) {
            return Err(IndexError(why));
        }
        let failed = |error: fjall::Error| IndexError(error.to_string());
        let db = Database::builder(dir)
            .cache_size(cache)
            .max_journaling_size(MIN_JOURNAL_BYTES)
            .max_cached_files(Some(OPEN_FILES))
            .worker_threads(1)
            .open()
            .map_err(failed)?;
        let rows = db.keyspace("chunks", options).map_err(failed)?;
        Ok(Self { rows, db, dir: dir.to_owned() })
    }

    /// Has the next start rebuild the table. It may open well, and then fail in the same place.
    fn failed(&self, error: &fjall::Error) -> IndexError {
        let why = error.to_string();
        // A full disk damages nothing, and has no room for a rebuild.
        if !crate::store::reserve::has_room(&self.dir) {
            return IndexError(why);
        }
        if let Err(error) = std::fs::write(self.dir.join(DAMAGE_MARKER), &why) {
            tracing::warn!(%error, path = %self.dir.display(), "the index cannot be marked as damaged; if it fails again, stop the node and remove this folder");
        }
        IndexError(why)
    }
}

fn options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .max_memtable_size(FILE_SIZE)
        .compaction_strategy(Arc::new(Leveled::default().with_table_target_size(FILE_SIZE)))
        .data_block_size_policy(BlockSizePolicy::all(BLOCK_BYTES))
        .data_block_restart_interval_policy(RestartIntervalPolicy::all(4))
        .filter_block_partitioning_policy(PartitioningPolicy::all(false))
        .index_block_partitioning_policy(PartitioningPolicy::all(false))
        .filter_block_pinning_policy(PinningPolicy::all(true))
        .index_block_pinning_policy(PinningPolicy::all(true))
}

impl Table for LsmTable {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, IndexError> {
        let value = self.rows.get(key).map_err(|e| self.failed(&e))?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn range(&self, first: &[u8], last: &[u8], limit: usize) -> Result<Vec<Row>, IndexError> {
        let mut rows = Vec::new();
        self.visit(first, last, limit, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            Ok(())
        })?;
        Ok(rows)
    }

    fn visit(
        &self,
        first: &[u8],
        last: &[u8],
        limit: usize,
        each: &mut RowVisitor<'_>,
    ) -> Result<(), IndexError> {
        self.rows.range(first..=last).take(limit).try_for_each(|row| {
            let (key, value) = row.into_inner().map_err(|e| self.failed(&e))?;
            each(&key, &value)
        })
    }

    fn apply(&self, batch: Batch) -> Result<(), IndexError> {
        let mut all = self.db.batch();
        for (key, value) in batch {
            match value {
                Some(value) => all.insert(&self.rows, key, value),
                None => all.remove(&self.rows, key),
            }
        }
        all.commit().map_err(|e| self.failed(&e))?;
        // fjall 3.1 leaves this to its worker, and asks again with each write. During a long merge these
        // requests fill the worker's queue, on which it then blocks for ever while memory grows.
        if self.rows.tree.active_memtable().size() > FILE_SIZE {
            self.rows.rotate_memtable().map_err(|e| self.failed(&e))?;
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), IndexError> {
        self.db.persist(PersistMode::SyncAll).map_err(|e| self.failed(&e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_in_memory_stay_bounded_without_the_worker() {
        let dir = tempfile::tempdir().expect("a folder");
        let db = Database::builder(dir.path()).worker_threads_unchecked(0).open().expect("opened");
        let rows = db.keyspace("chunks", options).expect("created");
        let table = LsmTable { rows, db, dir: dir.path().to_owned() };
        for n in 0..20 {
            table.apply([(vec![n], Some(vec![n; 1 << 20]))].into()).expect("applied");
            assert!(table.rows.tree.active_memtable().size() <= FILE_SIZE);
        }
    }
}
