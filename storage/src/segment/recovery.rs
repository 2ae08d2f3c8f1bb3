//! Opens the segments of a store after a shutdown or a crash.
//!
//! Sealed segments are opened by their footers and never truncated. Unsealed segments are scanned
//! completely: damage below the watermark is reported, and incomplete data above it is cut off. The
//! remaining data is written again and synced (see `write_again`). Only then are the tables updated
//! to match.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::Path;

use outrider_format::ReadAt;
use outrider_format::footer::{Footer, FooterLine, TRAILER_LEN};
use outrider_format::scan::{Damage, Extent, ScannedEntry, scan};
use outrider_format::segment::{
    self, ALIGNMENT, HEADER_LEN, SegmentHeader, SegmentKind, SegmentNumber, node_hash,
};
use outrider_format::watermark::{self, Watermarks};
use outrider_proto::ids::NodeIncarnation;

use crate::error::OpenError;
use crate::index::{ChunkIndex, FULLY_INDEXED, IndexError, Location, NAMES_ONLY};
use crate::named::NamedTable;

use super::binding::{Anchor, discard_stale_tables};
use super::writer::{OpenSegment, SegmentPlace, holds_chunks, seal};
use outrider_process::io::disk::DiskFile;

/// The result of a recovery.
#[derive(Debug, Default)]
pub struct RecoveryReport {
    /// Damaged ranges, by segment.
    pub damage: Vec<(SegmentNumber, Damage)>,
    /// Bytes cut off above watermarks.
    pub cut_bytes: u64,
    /// Bytes of all segments.
    pub stored_bytes: u64,
    /// Number of sealed segments.
    pub sealed: u64,
    /// Number of segments whose entries had to be indexed.
    pub indexed: u64,
}

/// The state from which the store continues.
pub struct RecoveredSegments {
    /// Unsealed segments.
    pub open: BTreeMap<SegmentKind, OpenSegment>,
    /// Generation of the last watermarks.
    pub generation: u64,
    /// The next free segment number.
    pub next: SegmentNumber,
    /// Report of the recovery.
    pub report: RecoveryReport,
}

/// Makes segments and tables consistent. `last` is the previous start of the data folder.
///
/// # Errors
/// [`OpenError`].
pub fn recover(
    place: &SegmentPlace,
    last: NodeIncarnation,
    index: &ChunkIndex,
    named: &NamedTable,
) -> Result<RecoveredSegments, OpenError> {
    let read_error = |path: &Path| {
        let path = path.to_owned();
        move |source| OpenError::Segment { path, source }
    };
    let tables = |error: IndexError| OpenError::Segment {
        path: place.dir.clone(),
        source: io::Error::other(error.to_string()),
    };
    let marks_path = place.dir.join(watermark::FILE_NAME);
    let marks = match std::fs::read(&marks_path) {
        Ok(bytes) => Watermarks::decode(&bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(read_error(&marks_path)(error)),
    };
    let segments = segments_in(&place.dir).map_err(read_error(&place.dir))?;
    discard_stale_tables(place, &segments, last, index, named).map_err(tables)?;
    let mut through: BTreeMap<SegmentNumber, u64> =
        index.through().map_err(tables)?.into_iter().collect();
    let mut recovered = RecoveredSegments {
        open: BTreeMap::new(),
        generation: marks.as_ref().map_or(0, |m| m.generation),
        next: SegmentNumber(1),
        report: RecoveryReport::default(),
    };
    for &(number, sealed) in &segments {
        let path = segment::path(&place.dir, number, sealed);
        recovered.next = SegmentNumber(number.0 + 1);
        let mut one = SegmentRecovery {
            place,
            index,
            named,
            number,
            path: &path,
            report: &mut recovered.report,
        };
        let indexed = through.remove(&number).unwrap_or(0);
        if sealed {
            one.sealed(indexed)?;
            continue;
        }
        let known = marks.as_ref().map(|m| m.lengths.get(&number).copied().unwrap_or(0));
        if known.is_none() {
            tracing::error!(path = %marks_path.display(), segment = %number, "the watermarks cannot be read: this segment counts as durable to its end, nothing of it is cut");
        }
        if let Some((kind, open)) = one.unsealed(known)? {
            // Only the newest segment of each kind remains unsealed.
            if let Some(mut older) = recovered.open.insert(kind, open) {
                let number = older.number;
                seal(place, &mut older).map_err(|e| read_error(&path)(e.into()))?;
                if holds_chunks(kind) {
                    index.insert(&[], &[(number, FULLY_INDEXED)]).map_err(tables)?;
                }
                recovered.report.sealed += 1;
            }
        }
    }
    for (gone, _) in through {
        index.forget(gone).map_err(tables)?;
    }
    // A power cut may undo changes of the names although the index has already forgotten a segment.
    named.retain(&segments.iter().map(|(number, _)| *number).collect()).map_err(tables)?;
    // The number of a segment that is gone may be used again.
    index.flush().map_err(tables)?;
    Ok(recovered)
}

fn segments_in(dir: &Path) -> io::Result<BTreeSet<(SegmentNumber, bool)>> {
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir(dir)? {
        found.extend(segment::parse_name(&entry?.path()));
    }
    Ok(found)
}

/// Number of bytes rewritten at once.
const REWRITE_BYTES: u64 = 1 << 20;

/// Writes the range `from..to` of a file again in place. Data that the last process wrote but did
/// not sync, or failed to sync, is read from the page cache, whether or not it is on the disk.
/// After a failed write-back, the system keeps such data in the cache but treats it as written, so
/// a sync by a new process succeeds without storing it. Writing the data again marks it as
/// modified, and the sync that follows covers it.
fn write_again(file: &File, writable: &mut dyn DiskFile, from: u64, to: u64) -> io::Result<()> {
    let mut buffer = Vec::new();
    let mut at = from;
    while at < to {
        let len = REWRITE_BYTES.min(to - at);
        buffer.resize(usize::try_from(len).unwrap_or(usize::MAX), 0);
        file.read_exact_at(&mut buffer, at)?;
        writable.write_at(at, &[&buffer])?;
        at += len;
    }
    Ok(())
}

/// The recovery of one segment.
struct SegmentRecovery<'a> {
    place: &'a SegmentPlace,
    index: &'a ChunkIndex,
    named: &'a NamedTable,
    number: SegmentNumber,
    path: &'a Path,
    report: &'a mut RecoveryReport,
}

impl SegmentRecovery<'_> {
    fn sealed(&mut self, indexed: u64) -> Result<(), OpenError> {
        let file = File::open(self.path).map_err(|e| self.failed(e))?;
        let len = file.metadata().map_err(|e| self.failed(e))?.len();
        self.report.stored_bytes += len;
        self.report.sealed += 1;
        let scanned = || self.named.is_scanned(self.number).map_err(|e| self.tables(&e));
        if indexed == FULLY_INDEXED || (indexed == NAMES_ONLY && scanned()?) {
            return Ok(());
        }
        self.report.indexed += 1;
        let header = self.header(&file, len)?;
        let chunks = header.as_ref().is_some_and(|header| holds_chunks(header.kind));
        self.bind(len.saturating_sub(TRAILER_LEN as u64), !chunks)?;
        match Footer::read(&file, len) {
            Ok(footer) if chunks => {
                let entries: Vec<_> =
                    footer.lines.iter().map(|l| (l.id, self.location(l.offset, l.len))).collect();
                self.insert(&entries, FULLY_INDEXED)
            }
            // The footer does not contain names, and does not tell whether there are any.
            Ok(footer) => {
                let extent = Extent { len: footer.records_end, watermark: footer.records_end };
                self.scan(&file, extent, FULLY_INDEXED).map(drop)
            }
            Err(_) if header.is_none() => Ok(()),
            Err(error) => {
                let why = error.to_string();
                self.damaged(vec![Damage { offset: 0, len, why }]);
                // The damaged footer appears as an additional damaged range at the end.
                self.scan(&file, Extent { len, watermark: len }, FULLY_INDEXED).map(drop)
            }
        }
    }

    /// Recovers an unsealed segment. `known` is its watermark: 0 if the watermarks do not include
    /// the segment, `None` if they cannot be read.
    fn unsealed(
        &mut self,
        known: Option<u64>,
    ) -> Result<Option<(SegmentKind, OpenSegment)>, OpenError> {
        let file = File::open(self.path).map_err(|e| self.failed(e))?;
        let len = file.metadata().map_err(|e| self.failed(e))?.len();
        // What lies above the watermark cannot be made durable on a frozen disk.
        let durable = known.filter(|_| self.place.frozen);
        let len = durable.map_or(len, |durable| len.min(durable.max(HEADER_LEN)));
        // Without a watermark, an invalid record must not cause the loss of durable data behind it.
        // The scan therefore continues to the end, except for trailing bytes in which no record can
        // start.
        let watermark = known.unwrap_or(len - len % ALIGNMENT);
        let synced = known.unwrap_or(0);
        if len < HEADER_LEN && synced == 0 {
            // The process was killed while it created the file, which never contained any data.
            std::fs::remove_file(self.path).map_err(|e| self.failed(e))?;
            self.index.forget(self.number).map_err(|e| self.tables(&e))?;
            return Ok(None);
        }
        let Some(header) = self.header(&file, len)? else {
            self.index.forget(self.number).map_err(|e| self.tables(&e))?;
            return self.bind(0, false).map(|()| None);
        };
        if !self.place.frozen && Footer::read(&file, len).is_ok() {
            // The process was killed after writing the footer and before renaming the file.
            let disk = &self.place.disk;
            let name = segment::path(&self.place.dir, self.number, true);
            let mut writable = disk.open(self.path).map_err(|e| self.failed(e))?;
            write_again(&file, &mut *writable, synced, len).map_err(|e| self.failed(e))?;
            writable.sync().map_err(|e| self.failed(e))?;
            disk.rename(self.path, &name).map_err(|e| self.failed(e))?;
            let mut one = SegmentRecovery {
                place: self.place,
                index: self.index,
                named: self.named,
                number: self.number,
                path: &name,
                report: &mut *self.report,
            };
            return one.sealed(0).map(|()| None);
        }
        let mut writable = self.place.disk.open(self.path).map_err(|e| self.failed(e))?;
        let (lines, verified) = self.scan(&file, Extent { len, watermark }, 0)?;
        let end = verified.max(HEADER_LEN);
        if end < len {
            tracing::info!(segment = %self.number, bytes = len - end, "torn bytes after the last record are cut; they were never acknowledged");
            writable.set_len(end).map_err(|e| self.failed(e))?;
            self.report.cut_bytes += len - end;
        }
        write_again(&file, &mut *writable, synced, end).map_err(|e| self.failed(e))?;
        writable.sync().map_err(|e| self.failed(e))?;
        let entries: Vec<_> =
            lines.iter().map(|l| (l.id, self.location(l.offset, l.len))).collect();
        self.index.forget(self.number).map_err(|e| self.tables(&e))?;
        let chunks = holds_chunks(header.kind);
        self.bind(lines.last().map_or(0, |line| line.offset), !chunks)?;
        self.insert(if chunks { &entries } else { &[] }, end)?;
        self.report.stored_bytes += end;
        self.report.indexed += 1;
        let open =
            OpenSegment { number: self.number, len: end, lines, dirty: false, file: writable };
        Ok(Some((header.kind, open)))
    }

    /// Checks that the segment belongs to this node. Returns `None` if the header is damaged; the
    /// file is then not changed.
    fn header(&mut self, file: &File, len: u64) -> Result<Option<SegmentHeader>, OpenError> {
        let mut bytes = [0; HEADER_LEN as usize];
        let read = file.read_exact_at(&mut bytes, 0).map_err(|e| e.to_string());
        match read.and_then(|()| SegmentHeader::decode(&bytes).map_err(|e| e.to_string())) {
            Ok(header)
                if header.fabric == self.place.fabric
                    && header.node == node_hash(&self.place.node) =>
            {
                Ok(Some(header))
            }
            Ok(_) => Err(OpenError::Foreign { path: self.path.to_owned() }),
            Err(why) => {
                self.damaged(vec![Damage { offset: 0, len, why }]);
                Ok(None)
            }
        }
    }

    /// Scans the records. Adds names to their table and, for sealed segments, chunks to the index.
    fn scan(
        &mut self,
        file: &File,
        extent: Extent,
        through: u64,
    ) -> Result<(Vec<FooterLine>, u64), OpenError> {
        let mut lines = Vec::new();
        let mut names = Vec::new();
        let report = scan(file, extent, |ScannedEntry { offset, head, record }| {
            let len = u32::try_from(head.len()).unwrap_or(u32::MAX);
            let pg = head.provenance.pg;
            lines.push(FooterLine { id: record.id(), offset, len, pg });
            if let Some(name) = head.name {
                names.push((name, record.id(), offset, len));
            }
        })
        .map_err(|e| self.failed(e))?;
        for damage in &report.damage {
            let (from, to) = (damage.offset, damage.offset.saturating_add(damage.len));
            self.index.cut(self.number, from, to).map_err(|e| self.tables(&e))?;
            self.named.cut(self.number, from, to).map_err(|e| self.tables(&e))?;
        }
        if report.verified_len < extent.len {
            self.named
                .cut(self.number, report.verified_len, u64::MAX)
                .map_err(|e| self.tables(&e))?;
        }
        self.damaged(report.damage);
        for (name, id, offset, len) in &names {
            let at = self.location(*offset, *len);
            self.named.insert(name, *id, at).map_err(|e| self.tables(&e))?;
        }
        if through == FULLY_INDEXED && names.is_empty() {
            let entries: Vec<_> =
                lines.iter().map(|l| (l.id, self.location(l.offset, l.len))).collect();
            self.insert(&entries, FULLY_INDEXED)?;
        } else if through == FULLY_INDEXED {
            self.named.set_scanned(self.number).map_err(|e| self.tables(&e))?;
            self.insert(&[], NAMES_ONLY)?;
        }
        Ok((lines, report.verified_len))
    }

    fn insert(
        &self,
        entries: &[(outrider_proto::ids::ChunkId, Location)],
        through: u64,
    ) -> Result<(), OpenError> {
        self.index.insert(entries, &[(self.number, through)]).map_err(|e| self.tables(&e))
    }

    /// Anchors the tables at an offset. If that cannot be read, any file of this number matches.
    fn bind(&self, offset: u64, has_names: bool) -> Result<(), OpenError> {
        let anchor = Anchor::read(self.path, offset).unwrap_or_else(|_| Anchor::new(0, &[]));
        let anchors = [(self.number, anchor)].into();
        if has_names {
            self.named.binding().bind(&anchors).map_err(|e| self.tables(&e))?;
        }
        self.index.binding().bind(&anchors).map_err(|e| self.tables(&e))
    }

    fn location(&self, offset: u64, len: u32) -> Location {
        Location { segment: self.number, offset, len }
    }

    fn damaged(&mut self, damage: Vec<Damage>) {
        for one in damage {
            tracing::error!(path = %self.path.display(), offset = one.offset, bytes = one.len, why = one.why, "damage in a segment: these bytes were durable and are not readable; replicas have copies");
            self.report.damage.push((self.number, one));
        }
    }

    fn failed(&self, source: io::Error) -> OpenError {
        OpenError::Segment { path: self.path.to_owned(), source }
    }

    fn tables(&self, error: &IndexError) -> OpenError {
        self.failed(io::Error::other(error.to_string()))
    }
}
