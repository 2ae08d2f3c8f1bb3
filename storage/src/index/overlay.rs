//! A table that reads from another one, and keeps its own changes in memory.

use parking_lot::RwLock;

use super::IndexError;
use super::table::{Batch, Row, Table};

/// Lets a store use its index on a disk that accepts no writes.
pub struct OverlayTable<T> {
    base: T,
    changes: RwLock<Batch>,
}

impl<T: Table> OverlayTable<T> {
    /// A table with the rows of `base`, which is never changed.
    pub fn new(base: T) -> Self {
        Self { base, changes: RwLock::default() }
    }
}

impl<T: Table> Table for OverlayTable<T> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, IndexError> {
        let changes = self.changes.read();
        changes.get(key).map_or_else(|| self.base.get(key), |value| Ok(value.clone()))
    }

    fn range(&self, first: &[u8], last: &[u8], limit: usize) -> Result<Vec<Row>, IndexError> {
        let changes = self.changes.read();
        let changed = changes.range(first.to_vec()..=last.to_vec());
        // The changes beyond the `limit`th new row cannot matter.
        let (mut rows, mut added) = (Batch::new(), 0);
        for (key, value) in changed {
            if added == limit {
                break;
            }
            added += usize::from(value.is_some());
            rows.insert(key.clone(), value.clone());
        }
        let removed = rows.len() - added;
        for (key, value) in self.base.range(first, last, limit.saturating_add(removed))? {
            rows.entry(key).or_insert(Some(value));
        }
        Ok(rows.into_iter().filter_map(|(key, value)| Some((key, value?))).take(limit).collect())
    }

    fn apply(&self, batch: Batch) -> Result<(), IndexError> {
        self.changes.write().extend(batch);
        Ok(())
    }

    fn flush(&self) -> Result<(), IndexError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::index::MemoryTable;

    fn batch() -> impl Strategy<Value = Batch> {
        let value = prop::option::of(any::<u8>().prop_map(|value| vec![value]));
        prop::collection::btree_map((0u8..24).prop_map(|key| vec![key]), value, 0..20)
    }

    proptest! {
        #[test]
        fn it_answers_like_a_table_with_the_same_changes(
            old in batch(), new in batch(), first in 0u8..12, limit in 0usize..12,
        ) {
            let (base, model) = (MemoryTable::default(), MemoryTable::default());
            base.apply(old.clone()).and(model.apply(old)).expect("applied");
            let overlay = OverlayTable::new(base);
            overlay.apply(new.clone()).and(model.apply(new)).expect("applied");
            prop_assert_eq!(overlay.get(&[first]), model.get(&[first]));
            prop_assert_eq!(overlay.range(&[first], &[20], limit), model.range(&[first], &[20], limit));
        }
    }
}
