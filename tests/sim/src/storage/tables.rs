//! The tables of a storage node, in memory. A power cut undoes their last batches, and the oracle
//! sees each change.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::Included;
use std::sync::Arc;

use outrider_storage::index::{Batch, IndexError, Row, Table};
use outrider_storage::store::TableSource;
use parking_lot::Mutex;

use crate::oracle::Oracle;

/// Number of batches that a database may have failed to write before a power cut.
const MAX_UNFLUSHED_BATCHES: usize = 12;

/// The rows of all tables, by their names.
pub(super) type TableRows = BTreeMap<&'static str, BTreeMap<Vec<u8>, Vec<u8>>>;

/// The tables of one process.
#[derive(Clone)]
pub(super) struct Tables {
    node: String,
    oracle: Oracle,
    content: Arc<Mutex<TableContent>>,
}

#[derive(Default)]
struct TableContent {
    rows: TableRows,
    /// Batches that undo those since the last flush: of the chunk index, and of the other database.
    undo: [VecDeque<(&'static str, Batch)>; 2],
    /// Not during the recovery, which removes rows and adds them again.
    is_observed: bool,
    has_lost_power: bool,
}

impl Tables {
    pub(super) fn new(node: &str, oracle: Oracle, rows: TableRows) -> Self {
        let content = Arc::new(Mutex::new(TableContent { rows, ..TableContent::default() }));
        Self { node: node.to_owned(), oracle, content }
    }

    /// The tables for a store that is being opened.
    pub(super) fn source(&self) -> TableSource {
        self.content.lock().is_observed = false;
        let tables = self.clone();
        Arc::new(move |name| Box::new(ObservedTable { name, tables: tables.clone() }))
    }

    /// Shows the oracle what the recovery has left.
    pub(super) fn opened(&self) {
        let mut content = self.content.lock();
        if !content.has_lost_power {
            content.is_observed = true;
            let rows = content.rows.iter().flat_map(|(table, rows)| {
                rows.iter().map(|(key, value)| (*table, key.as_slice(), value.as_slice()))
            });
            self.oracle.store_opened(&self.node, rows);
        }
    }

    pub(super) fn rows(&self) -> TableRows {
        self.content.lock().rows.clone()
    }

    /// The rows that survive. What the process does from now on has no effect.
    pub(super) fn cut_power(&self) -> TableRows {
        let mut content = self.content.lock();
        (content.is_observed, content.has_lost_power) = (false, true);
        let mut rows = content.rows.clone();
        for undo in &content.undo {
            for (table, batch) in undo.iter().rev().take(rand::random_range(0..=undo.len())) {
                apply(rows.entry(table).or_default(), batch.clone());
            }
        }
        rows
    }
}

/// Returns the batch that undoes this one.
fn apply(rows: &mut BTreeMap<Vec<u8>, Vec<u8>>, batch: Batch) -> Batch {
    let change = |(key, value): (Vec<u8>, Option<Vec<u8>>)| {
        let old = match value {
            Some(value) => rows.insert(key.clone(), value),
            None => rows.remove(&key),
        };
        (key, old)
    };
    batch.into_iter().map(change).collect()
}

struct ObservedTable {
    name: &'static str,
    tables: Tables,
}

impl ObservedTable {
    fn database(&self) -> usize {
        usize::from(self.name != "chunks")
    }
}

impl Table for ObservedTable {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, IndexError> {
        Ok(self.tables.content.lock().rows.get(self.name).and_then(|rows| rows.get(key).cloned()))
    }

    fn range(&self, first: &[u8], last: &[u8], limit: usize) -> Result<Vec<Row>, IndexError> {
        let content = self.tables.content.lock();
        let Some(rows) = content.rows.get(self.name) else { return Ok(Vec::new()) };
        let found = rows.range::<[u8], _>((Included(first), Included(last))).take(limit);
        Ok(found.map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn apply(&self, batch: Batch) -> Result<(), IndexError> {
        let Tables { node, oracle, content } = &self.tables;
        let mut content = content.lock();
        if content.is_observed {
            for (key, value) in &batch {
                oracle.row_changed(node, self.name, key, value.as_deref());
            }
        }
        let undo = apply(content.rows.entry(self.name).or_default(), batch);
        let unflushed = &mut content.undo[self.database()];
        unflushed.push_back((self.name, undo));
        if unflushed.len() > MAX_UNFLUSHED_BATCHES {
            unflushed.pop_front();
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), IndexError> {
        self.tables.content.lock().undo[self.database()].clear();
        Ok(())
    }
}
