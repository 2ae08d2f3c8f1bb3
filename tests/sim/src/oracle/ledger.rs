//! What one disk holds, read from the rows of its tables and the names of its files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

/// Something that a recovery point needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Item {
    /// A chunk, page or manifest.
    Record([u8; 32]),
    /// The root record of a point.
    Root([u8; 16]),
    /// A key record of a dedup domain.
    Keys([u8; 16]),
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Record(id) => write!(f, "record {}", hex::encode(&id[..4])),
            Self::Root(_) => write!(f, "the root record"),
            Self::Keys(_) => write!(f, "the key record"),
        }
    }
}

/// Position of a copy in the segments. Key records have none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub(crate) segment: u64,
    offset: u64,
    len: u32,
}

impl Place {
    pub(crate) fn last_byte(self) -> u64 {
        self.offset + u64::from(self.len) - 1
    }

    /// Every row with a position ends with it.
    fn of_row(value: &[u8]) -> Option<Self> {
        let (value, len) = value.split_last_chunk()?;
        let (value, offset) = value.split_last_chunk()?;
        let segment = u64::from_le_bytes(*value.last_chunk()?);
        Some(Self { segment, offset: u64::from_le_bytes(*offset), len: u32::from_le_bytes(*len) })
    }
}

/// The content of a disk.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ledger {
    /// Intact copies that the node can find.
    pub(super) copies: BTreeMap<Item, Place>,
    pub(super) corrupt: BTreeSet<(Item, Place)>,
    /// The true time until which the node was asked to lock each point.
    pub(super) locks: BTreeMap<[u8; 16], u64>,
    /// Names of the complete state backups that it has ever held.
    pub(super) state_backups: BTreeSet<Vec<u8>>,
}

impl Ledger {
    pub(crate) fn has_state_backup(&self) -> bool {
        !self.state_backups.is_empty()
    }

    /// Exchanges the segments, or the `whole` content, with another disk.
    pub(super) fn swap(&mut self, other: &mut Self, whole: bool) {
        if whole {
            return std::mem::swap(self, other);
        }
        let take = |disk: &mut Self| {
            Vec::from_iter(disk.copies.extract_if(.., |item, _| !matches!(item, Item::Keys(_))))
        };
        let (own, others) = (take(self), take(other));
        self.copies.extend(others);
        other.copies.extend(own);
        std::mem::swap(&mut self.corrupt, &mut other.corrupt);
    }

    /// Bytes of the copies in a segment. The node may not know yet which are corrupt.
    pub(super) fn used_in(&self, segment: u64) -> u64 {
        let places = self.copies.values().chain(self.corrupt.iter().map(|(_, place)| place));
        places.filter(|place| place.segment == segment).map(|place| u64::from(place.len)).sum()
    }

    /// The intact copies in the segments.
    pub(crate) fn records(&self) -> Vec<Item> {
        self.copies.keys().copied().filter(|item| !matches!(item, Item::Keys(_))).collect()
    }
}

/// The item that a row is about, and where the row says that it is. A removal record, whose fence is
/// all ones, is not a copy of the root record.
pub(super) fn read_row(
    table: &str,
    key: &[u8],
    value: Option<&[u8]>,
) -> Option<(Item, Option<Place>)> {
    let (item, value) = match (table, key) {
        ("chunks", [b'i', id @ ..]) => (Item::Record(id.try_into().ok()?), value),
        ("names", [1, point @ ..]) => {
            (Item::Root(point.try_into().ok()?), value.filter(|row| row[..8] != [0xff; 8]))
        }
        _ => return None,
    };
    Some((item, value.and_then(Place::of_row)))
}

/// The key records in a data folder.
pub(super) fn key_records(folder: &Path) -> BTreeSet<Item> {
    let domain = |name: Vec<u8>| Some(Item::Keys(*name.get(1..)?.first_chunk()?));
    names_in(&folder.join("keys")).filter_map(domain).collect()
}

/// Names of the complete state backups in a data folder.
pub(super) fn state_backups(folder: &Path) -> BTreeSet<Vec<u8>> {
    names_in(&folder.join("state-copies")).filter(|name| name.starts_with(b"h")).collect()
}

fn names_in(folder: &Path) -> impl Iterator<Item = Vec<u8>> + use<> {
    let files = std::fs::read_dir(folder).into_iter().flatten().flatten();
    files.filter_map(|file| hex::decode(file.file_name().to_str()?.strip_suffix(".record")?).ok())
}
