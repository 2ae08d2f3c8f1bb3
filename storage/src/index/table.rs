//! The ordered map that holds the chunk index, and its implementations in memory and in sled.

use std::collections::BTreeMap;

use outrider_proto::frame::MAX_KEY_LEN;
use parking_lot::RwLock;

use super::IndexError;

/// Sorts after every key.
pub(crate) const AFTER_ALL: [u8; MAX_KEY_LEN + 2] = [u8::MAX; MAX_KEY_LEN + 2];
/// Number of rows that are removed at once. One row may list all ids of a segment.
const CLEAR_BATCH: usize = 256;

/// A key with its value.
pub type Row = (Vec<u8>, Vec<u8>);

/// Takes a key and its value.
pub type RowVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), IndexError> + 'a;

/// Keys with their new values; `None` removes a key.
pub type Batch = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// An ordered map of bytes. After a crash, it has its batches up to some point, each one whole.
pub trait Table: Send + Sync + 'static {
    /// The value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, IndexError>;

    /// Up to `limit` rows with keys in `first..=last`, in order.
    fn range(&self, first: &[u8], last: &[u8], limit: usize) -> Result<Vec<Row>, IndexError>;

    /// Visits the rows of [`Table::range`]. A table may do so without copying them.
    fn visit(
        &self,
        first: &[u8],
        last: &[u8],
        limit: usize,
        each: &mut RowVisitor<'_>,
    ) -> Result<(), IndexError> {
        self.range(first, last, limit)?.iter().try_for_each(|(key, value)| each(key, value))
    }

    /// Applies all changes of a batch, or none.
    fn apply(&self, batch: Batch) -> Result<(), IndexError>;

    /// Writes all batches to the disk.
    fn flush(&self) -> Result<(), IndexError>;

    /// Removes all rows, in several batches.
    fn clear(&self) -> Result<(), IndexError> {
        let mut first = vec![0];
        loop {
            let rows = self.range(&first, &AFTER_ALL, CLEAR_BATCH)?;
            let Some((last, _)) = rows.last() else { return Ok(()) };
            first.clone_from(last);
            self.apply(rows.into_iter().map(|(key, _)| (key, None)).collect())?;
        }
    }
}

/// A table that exists only while the process runs.
#[derive(Debug, Default)]
pub struct MemoryTable(RwLock<BTreeMap<Vec<u8>, Vec<u8>>>);

impl Table for MemoryTable {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, IndexError> {
        Ok(self.0.read().get(key).cloned())
    }

    fn range(&self, first: &[u8], last: &[u8], limit: usize) -> Result<Vec<Row>, IndexError> {
        let rows = self.0.read();
        let found = rows.range(first.to_vec()..=last.to_vec()).take(limit);
        Ok(found.map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn apply(&self, batch: Batch) -> Result<(), IndexError> {
        let mut rows = self.0.write();
        for (key, value) in batch {
            match value {
                Some(value) => rows.insert(key, value),
                None => rows.remove(&key),
            };
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), IndexError> {
        Ok(())
    }
}

/// A table in sled. It holds names, and `outrider bench index` compares with it.
#[derive(Debug)]
pub struct SledTable(sled::Tree);

impl SledTable {
    /// Opens or creates one of the tables of a database.
    pub fn named(db: &sled::Db, name: &str) -> Result<Self, IndexError> {
        Ok(Self(db.open_tree(name)?))
    }

    /// Opens or creates the table in a folder, with a cache of this many bytes.
    pub fn open(dir: &std::path::Path, cache: u64) -> Result<Self, IndexError> {
        let db = sled::Config::new().path(dir).cache_capacity(cache).open()?;
        Ok(Self(sled::Tree::clone(&db)))
    }
}

impl Table for SledTable {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, IndexError> {
        Ok(self.0.get(key)?.map(|value| value.to_vec()))
    }

    fn range(&self, first: &[u8], last: &[u8], limit: usize) -> Result<Vec<Row>, IndexError> {
        let rows = self.0.range(first..=last).take(limit);
        rows.map(|row| Ok(row.map(|(key, value)| (key.to_vec(), value.to_vec()))?)).collect()
    }

    fn apply(&self, batch: Batch) -> Result<(), IndexError> {
        // A batch costs sled more than a single change.
        if let (1, Some((key, value))) = (batch.len(), batch.first_key_value()) {
            match value {
                Some(value) => self.0.insert(key, value.as_slice())?,
                None => self.0.remove(key)?,
            };
            return Ok(());
        }
        let mut all = sled::Batch::default();
        for (key, value) in batch {
            match value {
                Some(value) => all.insert(key, value),
                None => all.remove(key),
            }
        }
        Ok(self.0.apply_batch(all)?)
    }

    fn flush(&self) -> Result<(), IndexError> {
        Ok(self.0.flush().map(drop)?)
    }
}

impl From<sled::Error> for IndexError {
    fn from(error: sled::Error) -> Self {
        Self(error.to_string())
    }
}
