//! The table of named records: their positions and fences. Like the chunk index, it is a cache of
//! the segments.

use std::collections::BTreeSet;

use outrider_format::entry::Name;
use outrider_format::segment::SegmentNumber;
use outrider_proto::ids::ChunkId;
use outrider_proto::wire::{DecodeError, Put, Reader};

use crate::index::{AFTER_ALL, IndexError, Location, Row, SledTable, Table};
use crate::segment::binding::Binding;

/// Number of leading key bytes that a fence covers: the id of a job or point.
pub const FENCED_LEN: usize = 16;
/// Number of names that are read at once in a pass over the table.
const NAME_BATCH: usize = 4096;

/// A named record in the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedEntry {
    /// Key within its space.
    pub key: Vec<u8>,
    /// Fence under which the record was written.
    pub fence: u64,
    /// Id of the record.
    pub id: ChunkId,
    /// Position of the record.
    pub location: Location,
}

/// The table of named records.
pub struct NamedTable {
    names: Box<dyn Table>,
    fences: Box<dyn Table>,
    /// The sealed segments whose names are all in the table.
    scanned: Box<dyn Table>,
    anchors: Box<dyn Table>,
}

/// The key under which the table stores a name's fence.
#[must_use]
pub fn fence_key(space: u8, key: &[u8]) -> Vec<u8> {
    [&[space], &key[..key.len().min(FENCED_LEN)]].concat()
}

impl NamedTable {
    /// Opens the table in a database.
    ///
    /// # Errors
    /// [`IndexError`].
    pub fn open(db: &sled::Db) -> Result<Self, IndexError> {
        let table = |name| SledTable::named(db, name).map(Box::new);
        Ok(Self {
            names: table("names")?,
            fences: table("fences")?,
            scanned: table("scanned")?,
            anchors: table("anchors")?,
        })
    }

    /// Opens the table in those that `table` returns for their names.
    pub(crate) fn in_tables(table: &dyn Fn(&'static str) -> Box<dyn Table>) -> Self {
        Self {
            names: table("names"),
            fences: table("fences"),
            scanned: table("scanned"),
            anchors: table("anchors"),
        }
    }

    pub(crate) fn binding(&self) -> Binding<'_> {
        Binding(&*self.anchors)
    }

    /// Removes everything.
    pub(crate) fn clear(&self) -> Result<(), IndexError> {
        [&self.anchors, &self.scanned, &self.names, &self.fences]
            .iter()
            .try_for_each(|table| table.clear())
    }

    /// Whether all names of a sealed segment were added. The chunk index cannot say that, because
    /// this table may be lost without it.
    pub(crate) fn is_scanned(&self, segment: SegmentNumber) -> Result<bool, IndexError> {
        Ok(self.scanned.get(&segment.0.to_be_bytes())?.is_some())
    }

    /// Records that all names of a sealed segment were added.
    pub(crate) fn set_scanned(&self, segment: SegmentNumber) -> Result<(), IndexError> {
        set(&*self.scanned, segment.0.to_be_bytes().into(), Some(Vec::new()))
    }

    /// Finds the record with a name.
    ///
    /// # Errors
    /// [`IndexError`].
    pub fn get(&self, space: u8, key: &[u8]) -> Result<Option<NamedEntry>, IndexError> {
        let value = self.names.get(&[&[space], key].concat())?;
        value.map(|v| decode(key.to_vec(), &v)).transpose()
    }

    /// The highest fence seen for the leading bytes of a key.
    ///
    /// # Errors
    /// [`IndexError`].
    pub fn fence(&self, space: u8, key: &[u8]) -> Result<u64, IndexError> {
        let value = self.fences.get(&fence_key(space, key))?;
        Ok(value.and_then(|v| v[..].try_into().ok()).map_or(0, u64::from_le_bytes))
    }

    /// Adds a name and raises its fence, unless the name already has a newer fence.
    ///
    /// # Errors
    /// [`IndexError`].
    pub fn insert(&self, name: &Name, id: ChunkId, at: Location) -> Result<(), IndexError> {
        let known = self.get(name.space, &name.key)?;
        if known.is_none_or(|k| k.fence <= name.fence) {
            let mut value = Vec::with_capacity(60);
            value.put_u64(name.fence);
            value.extend_from_slice(&id.0);
            value.put_u64(at.segment.0);
            value.put_u64(at.offset);
            value.put_u32(at.len);
            set(&*self.names, [&[name.space], name.key.as_slice()].concat(), Some(value))?;
        }
        if self.fence(name.space, &name.key)? < name.fence {
            set(
                &*self.fences,
                fence_key(name.space, &name.key),
                Some(name.fence.to_le_bytes().into()),
            )?;
        }
        Ok(())
    }

    /// The names of a space whose keys start with `prefix`, in order.
    ///
    /// # Errors
    /// [`IndexError`].
    pub fn list(&self, space: u8, prefix: &[u8]) -> Result<Vec<NamedEntry>, IndexError> {
        let first = [&[space], prefix].concat();
        let last = [first.as_slice(), &AFTER_ALL].concat();
        self.names.range(&first, &last, usize::MAX)?.into_iter().map(entry).collect()
    }

    /// Up to `limit` names of a space that follow `after`, in order.
    ///
    /// # Errors
    /// [`IndexError`].
    pub fn list_after(
        &self,
        space: u8,
        after: &[u8],
        limit: usize,
    ) -> Result<Vec<NamedEntry>, IndexError> {
        let (first, last) = ([&[space], after, &[0]].concat(), [&[space][..], &AFTER_ALL].concat());
        self.names.range(&first, &last, limit)?.into_iter().map(entry).collect()
    }

    /// Removes a name if its record is at this position. Returns whether it was. The fence is kept.
    ///
    /// # Errors
    /// [`IndexError`].
    pub fn remove(&self, space: u8, key: &[u8], at: &Location) -> Result<bool, IndexError> {
        let here = self.get(space, key)?.is_some_and(|entry| entry.location == *at);
        if here {
            set(&*self.names, [&[space], key].concat(), None)?;
        }
        Ok(here)
    }

    /// The names whose records are in `from..to` of a segment, with their spaces. This reads the
    /// whole table.
    ///
    /// # Errors
    /// [`IndexError`].
    pub fn within(
        &self,
        segment: SegmentNumber,
        from: u64,
        to: u64,
    ) -> Result<Vec<(u8, NamedEntry)>, IndexError> {
        self.located(|at| at.segment == segment && (from..to).contains(&at.offset))
    }

    fn located(
        &self,
        is_wanted: impl Fn(Location) -> bool,
    ) -> Result<Vec<(u8, NamedEntry)>, IndexError> {
        let mut found = Vec::new();
        let mut first = Vec::new();
        loop {
            let rows = self.names.range(&first, &AFTER_ALL, NAME_BATCH)?;
            let Some((last, _)) = rows.last() else { return Ok(found) };
            first = [last.as_slice(), &[0]].concat();
            for row in rows {
                let Some(&space) = row.0.first() else { continue };
                let entry = entry(row)?;
                if is_wanted(entry.location) {
                    found.push((space, entry));
                }
            }
        }
    }

    /// Removes the names whose records are in `from..to` of a segment.
    ///
    /// # Errors
    /// [`IndexError`].
    pub fn cut(&self, segment: SegmentNumber, from: u64, to: u64) -> Result<(), IndexError> {
        self.remove_all(self.within(segment, from, to)?)
    }

    /// Removes the names whose records are in other segments than these.
    pub(crate) fn retain(&self, segments: &BTreeSet<SegmentNumber>) -> Result<(), IndexError> {
        self.remove_all(self.located(|at| !segments.contains(&at.segment))?)
    }

    fn remove_all(&self, names: Vec<(u8, NamedEntry)>) -> Result<(), IndexError> {
        for (space, entry) in names {
            self.remove(space, &entry.key, &entry.location)?;
        }
        Ok(())
    }
}

fn set(table: &dyn Table, key: Vec<u8>, value: Option<Vec<u8>>) -> Result<(), IndexError> {
    table.apply([(key, value)].into())
}

fn entry((key, value): Row) -> Result<NamedEntry, IndexError> {
    decode(key.get(1..).unwrap_or_default().to_vec(), &value)
}

fn decode(key: Vec<u8>, value: &[u8]) -> Result<NamedEntry, IndexError> {
    let read = || {
        let mut r = Reader::new("named entry", value);
        Ok(NamedEntry {
            key,
            fence: r.u64()?,
            id: ChunkId(r.array()?),
            location: Location {
                segment: SegmentNumber(r.u64()?),
                offset: r.u64()?,
                len: r.u32()?,
            },
        })
    };
    read().map_err(|e: DecodeError| IndexError(e.to_string()))
}
