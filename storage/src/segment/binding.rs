//! Binds a table to the very segment files that it describes.
//!
//! Segment numbers repeat on another disk, and on one that was set back. So a table holds an *anchor* for
//! each segment: some bytes that only this file has at their offset. It also names the last start that used
//! it, because a table that has missed one lacks records that backups have relied on since.
//!
//! | key | value |
//! | --- | --- |
//! | `a`, segment | [`Anchor`] |
//! | `t` | incarnation of the last start |

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use outrider_format::segment::{self, SegmentNumber};
use outrider_proto::ids::NodeIncarnation;
use serde::{Deserialize, Serialize};

use super::writer::SegmentPlace;
use crate::index::{ChunkIndex, IndexError, Table};
use crate::named::NamedTable;

const START_KEY: &[u8] = b"t";
/// Covers the prefix of an entry with its writer and checksum, or a footer's trailer up to its hash.
const ANCHOR_LEN: usize = 48;
/// A younger modification time may be that of another file, too.
const MIN_FILE_AGE: Duration = Duration::from_secs(60);

/// Bytes near the end of what a table knows of a segment.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Anchor {
    offset: u64,
    bytes: Vec<u8>,
    /// Length and modification time of the file when the bytes were last compared. While these stay, a
    /// start saves the seek.
    verified: Option<(u64, Duration)>,
}

/// Anchors by their segments.
pub(crate) type Anchors = BTreeMap<SegmentNumber, Anchor>;

impl Anchor {
    /// The anchor of what was written at an offset.
    pub(super) fn new(offset: u64, written: &[u8]) -> Self {
        Self { offset, bytes: written[..written.len().min(ANCHOR_LEN)].to_vec(), verified: None }
    }

    pub(super) fn read(path: &Path, offset: u64) -> io::Result<Self> {
        let (mut file, mut bytes) = (File::open(path)?, Vec::with_capacity(ANCHOR_LEN));
        file.seek(SeekFrom::Start(offset))?;
        file.take(ANCHOR_LEN as u64).read_to_end(&mut bytes)?;
        Ok(Self { offset, bytes, verified: None })
    }

    /// Whether a file has these bytes. A disk error is no sign of another file.
    fn verify(&mut self, path: &Path) -> bool {
        let version = file_version(path);
        if version.is_some() && version == self.verified {
            return true;
        }
        let Ok(found) = Self::read(path, self.offset) else { return true };
        self.verified = version;
        found.bytes.starts_with(&self.bytes)
    }
}

/// Empties each table that does not describe these files as the start `last` has left them.
pub(super) fn discard_stale_tables(
    place: &SegmentPlace,
    files: &BTreeSet<(SegmentNumber, bool)>,
    last: NodeIncarnation,
    index: &ChunkIndex,
    named: &NamedTable,
) -> Result<(), IndexError> {
    // Of two copies the later one counts, so files cannot be indexed out of order.
    let has_no_gap = |anchors: &Anchors| {
        files
            .iter()
            .all(|(file, _)| anchors.range(file..).next().is_none_or(|(next, _)| next == file))
    };
    let of_index = index.binding().verify(&place.dir, files, last)?.filter(has_no_gap);
    if of_index.is_none() && index.count() > 0 {
        tracing::warn!(path = %place.dir.display(), "the index is not bound to these segment files; rebuilding it");
    }
    index.binding().take_over(of_index, place.incarnation, || index.clear())?;
    let of_names = named.binding().verify(&place.dir, files, last)?;
    named.binding().take_over(of_names, place.incarnation, || named.clear())
}

/// The rows that bind a table.
pub(crate) struct Binding<'a>(pub(crate) &'a dyn Table);

impl Binding<'_> {
    /// The anchors, if the start `last` has left this table and each anchor is in its file.
    fn verify(
        &self,
        dir: &Path,
        files: &BTreeSet<(SegmentNumber, bool)>,
        last: NodeIncarnation,
    ) -> Result<Option<Anchors>, IndexError> {
        if self.0.get(START_KEY)?.is_none_or(|start| start != last.0.to_le_bytes()) {
            return Ok(None);
        }
        let [first, end] = [0, u64::MAX].map(SegmentNumber).map(key);
        let verified = self.0.range(&first, &end, usize::MAX)?.into_iter().map(|(key, value)| {
            let number = SegmentNumber(u64::from_be_bytes(*key.last_chunk()?));
            let mut anchor: Anchor = postcard::from_bytes(&value).ok()?;
            let sealed =
                [true, false].into_iter().find(|sealed| files.contains(&(number, *sealed)))?;
            anchor.verify(&segment::path(dir, number, sealed)).then_some((number, anchor))
        });
        Ok(verified.collect())
    }

    /// The segments that have an anchor.
    pub(super) fn segments(&self) -> Result<Vec<SegmentNumber>, IndexError> {
        let [first, end] = [0, u64::MAX].map(SegmentNumber).map(key);
        let rows = self.0.range(&first, &end, usize::MAX)?;
        let numbers = rows.iter().filter_map(|(key, _)| key.last_chunk().copied());
        Ok(numbers.map(u64::from_be_bytes).map(SegmentNumber).collect())
    }

    /// Hands the table over to a start, after clearing it unless its anchors are `verified`.
    fn take_over(
        &self,
        verified: Option<Anchors>,
        start: NodeIncarnation,
        clear: impl FnOnce() -> Result<(), IndexError>,
    ) -> Result<(), IndexError> {
        if let Some(anchors) = verified {
            self.bind(&anchors)?;
        } else {
            // First, so that no start trusts a table that is half cleared.
            self.0.apply([(START_KEY.into(), None)].into())?;
            clear()?;
        }
        self.0.apply([(START_KEY.into(), Some(start.0.to_le_bytes().into()))].into())?;
        self.0.flush()
    }

    /// Stores anchors whose bytes are durable.
    pub(crate) fn bind(&self, anchors: &Anchors) -> Result<(), IndexError> {
        if anchors.is_empty() {
            return Ok(());
        }
        let encode = |anchor| postcard::to_vec(anchor).expect("numbers always encode");
        self.0.apply(anchors.iter().map(|(n, anchor)| (key(*n), Some(encode(anchor)))).collect())
    }

    /// Durably drops the anchor of a file that is about to be removed.
    pub(crate) fn release(&self, number: SegmentNumber) -> Result<(), IndexError> {
        if self.0.get(&key(number))?.is_none() {
            return Ok(());
        }
        self.0.apply([(key(number), None)].into())?;
        self.0.flush()
    }
}

fn key(number: SegmentNumber) -> Vec<u8> {
    [&b"a"[..], &number.0.to_be_bytes()].concat()
}

fn file_version(path: &Path) -> Option<(u64, Duration)> {
    let metadata = std::fs::metadata(path).ok()?;
    let modified = metadata.modified().ok()?;
    let version = (metadata.len(), modified.duration_since(UNIX_EPOCH).ok()?);
    (modified.elapsed().ok()? >= MIN_FILE_AGE).then_some(version)
}
