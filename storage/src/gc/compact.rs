//! Compaction: moves the remaining records of a segment to a new one and removes the file.
//!
//! Segments without remaining records are removed first, because that needs no space. The others
//! are rewritten in the space that backups cannot use, one batch at a time, starting with those
//! that have the least data to write.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use futures::future::join;
use futures::{StreamExt, TryStreamExt};
use outrider_format::entry::padded;
use outrider_format::footer::Footer;
use outrider_format::scan::{Extent, scan};
use outrider_format::segment::{self, HEADER_LEN, SegmentHeader, SegmentKind, SegmentNumber};
use outrider_format::{MediumFile, ReadAt};
use outrider_process::runtime::blocking;
use outrider_process::runtime::rate::transfer_time;
use outrider_proto::frame::Space;
use outrider_proto::record;

use super::CompactionFailure;
use super::mark::ProgressObserver;
use super::throttle::GcThrottle;
use crate::error::StoreError;
use crate::index::Location;
use crate::segment::reader::{SegmentReader, are_close};
use crate::store::Store;
use crate::store::gc::{Boundary, RecordMove, SegmentContents, SegmentFile};

/// A segment is rewritten if at least this part of it is garbage, as a divisor.
const MIN_GARBAGE_DIVISOR: u64 = 5;
/// Further segments are rewritten while there is more garbage in all of them together than this
/// part of the referenced data, as a divisor. What becomes garbage before the next GC run comes
/// on top of it.
const MAX_TOTAL_GARBAGE_DIVISOR: u64 = 16;
/// An unsealed segment is sealed early for compaction only if it has at least this much garbage,
/// bytes.
const MIN_GARBAGE_TO_SEAL: u64 = 1 << 20;
/// The records in so many bytes of a segment are moved at once.
const MOVE_BATCH_BYTES: u64 = 2 << 20;
/// Batches that are read and verified while earlier ones are written and synced.
const READ_AHEAD_BATCHES: usize = 10;

/// Space that an entry takes up in its segment, including its line in the footer, bytes.
fn taken(at: &Location) -> u64 {
    padded(at.len as usize) + outrider_format::footer::LINE_LEN as u64
}

/// The space that is in use in each segment.
pub(super) struct LiveSpace<'a> {
    boundary: &'a Boundary,
    before: BTreeMap<SegmentNumber, u64>,
    /// Space of the records that were moved since they were counted, bytes.
    moved: u64,
}

impl<'a> LiveSpace<'a> {
    pub(super) fn new(boundary: &'a Boundary) -> Self {
        Self { boundary, before: BTreeMap::new(), moved: 0 }
    }

    /// Counts a record that stays.
    pub(super) fn add(&mut self, at: &Location) {
        if self.boundary.covers(at) {
            *self.before.entry(at.segment).or_default() += taken(at);
        }
    }

    /// Stops counting a record that was moved.
    pub(super) fn remove(&mut self, at: &Location) {
        self.moved += taken(at);
        if let Some(bytes) = self.before.get_mut(&at.segment).filter(|_| self.boundary.covers(at)) {
            *bytes = bytes.saturating_sub(taken(at));
        }
    }

    /// Counts a whole segment as in use.
    pub(super) fn pin(&mut self, file: &SegmentFile) {
        *self.before.entry(file.number).or_default() += file.len;
    }

    /// Everything after the boundary is in use. A pass over the index misses much of what backups
    /// store meanwhile.
    fn of(&self, file: &SegmentFile) -> u64 {
        self.before.get(&file.number).unwrap_or(&0) + self.boundary.beyond(file)
    }
}

/// Why a segment stays.
#[derive(Debug, thiserror::Error)]
enum CompactionError {
    #[error("there is no room for the {0} bytes that are still in use")]
    NoRoom(u64),
    #[error("its file cannot be removed")]
    NotRemoved,
    #[error("it may hold needed records that cannot be read now")]
    Unreadable,
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl CompactionFailure {
    fn add(&mut self, segment: SegmentNumber, garbage_bytes: u64, error: &CompactionError) {
        self.garbage_bytes += garbage_bytes;
        if let CompactionError::NoRoom(bytes) = *error {
            self.needed_bytes = Some(self.needed_bytes.map_or(bytes, |least| least.min(bytes)));
        } else {
            self.error.get_or_insert_with(|| format!("segment {segment}: {error}"));
        }
    }
}

/// Compacts segments with enough garbage. Returns the bytes of disk space that were freed, and what has
/// failed.
pub(super) async fn compact(
    store: &Arc<Store>,
    live: &LiveSpace<'_>,
    rate: u64,
    throttle: &GcThrottle<'_>,
    watcher: &impl ProgressObserver,
) -> io::Result<(u64, Option<CompactionFailure>)> {
    let (files, moved) = (store.segment_files()?, live.moved);
    let sizes: BTreeMap<_, _> = files.iter().map(|file| (file.number, live.of(file))).collect();
    let live = |file: &SegmentFile| sizes.get(&file.number).copied().unwrap_or(file.len);
    let mut unsealed = Vec::new();
    for file in worth_sealing(files.iter().map(|file| (*file, live(file))).collect()) {
        match store.seal(file.number).await {
            Ok(()) => {}
            // Removing other segments may make room for its footer.
            Err(StoreError::Full { .. }) => unsealed.push(file),
            Err(error) => return Err(io::Error::other(error)),
        }
    }
    let files = store.segment_files()?.into_iter().filter(|file| file.sealed);
    let mut chosen = worthwhile(files.map(|file| (file, live(&file))).collect());
    chosen.extend(unsealed);
    let (mut freed, mut done, total) = (0_u64, 0, chosen.iter().map(live).sum());
    let mut failure: Option<CompactionFailure> = None;
    let mut removed = None;
    for file in chosen {
        watcher.seen(done, total);
        done += live(&file);
        throttle.pause().await;
        if store.spare_bytes() < file.len {
            release(store, removed.take()).await;
        }
        match join(release(store, removed.take()), one(store, file, rate, throttle)).await.1 {
            Ok(segment) => {
                freed += file.len.saturating_sub(segment.written);
                removed = Some(segment);
            }
            // No remedy of a failed compaction applies, and lost records have their own alarm.
            Err(error @ CompactionError::Unreadable) => {
                tracing::warn!(segment = %file.number, %error, "a segment is kept");
            }
            Err(error) => {
                tracing::warn!(segment = %file.number, %error, "a segment was not compacted; it stays as it is");
                let garbage = garbage_of(&(file, live(&file)));
                failure.get_or_insert_default().add(file.number, garbage, &error);
            }
        }
    }
    release(store, removed).await;
    Ok((freed.saturating_sub(moved), failure))
}

/// A segment without a name. Its file system frees the blocks when the file is closed, which can take
/// as long as writing them, so the writing thread must not be the last to have it.
struct RemovedSegment {
    file: MediumFile,
    /// What was moved out of it, bytes.
    written: u64,
}

async fn release(store: &Store, segment: Option<RemovedSegment>) {
    let Some(RemovedSegment { file, .. }) = segment else { return };
    // A task that fails drops the file, too.
    blocking::spawn(move || drop(file)).await.ok();
    store.measure_space().await;
}

/// The bytes of a segment that its referenced data does not need.
fn garbage_of((file, live): &(SegmentFile, u64)) -> u64 {
    file.len.saturating_sub(HEADER_LEN + live)
}

/// The open segments that would be rewritten if they were sealed. In a small store, they hold most
/// of the garbage.
fn worth_sealing(files: Vec<(SegmentFile, u64)>) -> Vec<SegmentFile> {
    let is_candidate =
        |file: &(SegmentFile, u64)| file.0.sealed || garbage_of(file) >= MIN_GARBAGE_TO_SEAL;

    let mut chosen = worthwhile(files.into_iter().filter(is_candidate).collect());
    chosen.retain(|file| !file.sealed);
    chosen
}

/// The segments to rewrite, out of these with the size of their referenced data. Those with the
/// least to write come first.
fn worthwhile(mut files: Vec<(SegmentFile, u64)>) -> Vec<SegmentFile> {
    let allowed = files.iter().map(|(_, live)| live).sum::<u64>() / MAX_TOTAL_GARBAGE_DIVISOR;
    let mut left: u64 = files.iter().map(garbage_of).sum();
    let thousandths = |file: &(SegmentFile, u64)| garbage_of(file) * 1000 / file.0.len.max(1);
    files.sort_by_key(|file| std::cmp::Reverse(thousandths(file)));
    let chosen = files.iter().take_while(|file| {
        let rewrite = garbage_of(file) >= file.0.len / MIN_GARBAGE_DIVISOR || left > allowed;
        left = left.saturating_sub(garbage_of(file));
        rewrite
    });
    let chosen = chosen.count();
    files.truncate(chosen);
    files.sort_by_key(|(_, live)| *live);
    files.into_iter().map(|(file, _)| file).collect()
}

/// Moves the remaining records of a segment and removes its file.
async fn one(
    store: &Arc<Store>,
    file: SegmentFile,
    rate: u64,
    throttle: &GcThrottle<'_>,
) -> Result<RemovedSegment, CompactionError> {
    if !file.sealed {
        store.seal(file.number).await?;
    }
    match rewrite(store, file.number, rate, throttle).await {
        Err(CompactionError::Io(_)) => {
            // As in a scrub, this finds the damaged records, which other replicas then replace.
            store.examine(file.number, 0..u64::MAX).await?;
        }
        // Space was taken meanwhile. The second attempt finds out how much is missing.
        Err(CompactionError::Store(StoreError::Full { .. })) => store.sync().await?,
        outcome => return outcome,
    }
    rewrite(store, file.number, rate, throttle).await
}

async fn rewrite(
    store: &Arc<Store>,
    number: SegmentNumber,
    rate: u64,
    throttle: &GcThrottle<'_>,
) -> Result<RemovedSegment, CompactionError> {
    if store.must_keep(number)? {
        return Err(CompactionError::Unreadable);
    }

    let path = segment::path(&store.segments_dir(), number, true);
    let ((places, contents), file) = {
        let store = Arc::clone(store);
        blocking(move || {
            let file = store.medium().open(&path)?;
            Ok((left_in(&store, &file, number)?, file))
        })
        .await?
    };
    check_room(store, &places).await?;
    let reader = Arc::new(SegmentReader::new(store.segments_dir(), store.medium()));
    let read = |part: Vec<Location>| {
        let reader = Arc::clone(&reader);
        blocking(move || {
            let mut moves = Vec::with_capacity(part.len());
            for run in part.chunk_by(are_close) {
                // A bad sector may lie in the garbage between the records.
                let one_by_one =
                    |_| run.iter().map(|at| reader.read(*at)).collect::<io::Result<_>>();
                let read = run.iter().zip(reader.read_run(run).or_else(one_by_one)?);
                moves.extend(read.map(|(at, (head, record))| RecordMove::new(*at, head, record)));
            }
            Ok(moves)
        })
    };
    let parts = places.chunk_by(|a, b| a.offset / MOVE_BATCH_BYTES == b.offset / MOVE_BATCH_BYTES);
    let parts: Vec<_> = parts.map(<[Location]>::to_vec).collect();
    let mut parts = futures::stream::iter(parts).map(read).buffered(READ_AHEAD_BATCHES);
    let mut written = 0;
    loop {
        let began = tokio::time::Instant::now();
        let Some(moves) = parts.try_next().await? else { break };
        written += relocate(store, moves, began, rate, throttle).await?;
    }
    if store.remove_segment(number, contents).await? {
        Ok(RemovedSegment { file, written })
    } else {
        Err(CompactionError::NotRemoved)
    }
}

/// A segment that is moved only in part would take space and free none.
async fn check_room(store: &Store, places: &[Location]) -> Result<(), CompactionError> {
    // The writing thread admits each record with a margin, which covers its line in the footer.
    let needed = places.iter().map(|at| u64::from(at.len) + record::HEADER_LEN as u64).sum();
    store.measure_space().await;
    if needed > 0 && store.compaction_shortfall(needed) > 0 {
        return Err(CompactionError::NoRoom(needed));
    }
    Ok(())
}

/// Writes records whose reading `began` earlier, and returns their size. Then it pauses to keep the
/// rate, because backups and restores use the same disk.
pub(super) async fn relocate(
    store: &Store,
    moves: Vec<RecordMove>,
    began: tokio::time::Instant,
    rate: u64,
    throttle: &GcThrottle<'_>,
) -> Result<u64, StoreError> {
    let bytes: u64 = moves.iter().map(|one| taken(&one.from)).sum();
    store.relocate(moves).await?;
    throttle.pause_until(began + transfer_time(bytes, rate)).await;
    Ok(bytes)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    blocking::spawn(work).await.map_err(io::Error::other)?
}

/// The entries of a segment that the tables still refer to, and everything that the segment ever
/// held.
fn left_in(
    store: &Store,
    file: &MediumFile,
    number: SegmentNumber,
) -> io::Result<(Vec<Location>, SegmentContents)> {
    let failed = |error: StoreError| io::Error::other(error);
    let contents = match contents_of(file) {
        Some(contents) => contents,
        // This takes longer, but the tables know all that has to move.
        None => SegmentContents {
            ids: store.ids_in(number).map_err(failed)?,
            names: store.names_in(number).map_err(failed)?,
        },
    };

    let mut left = Vec::new();
    for id in &contents.ids {
        left.extend(store.place(id).map_err(failed)?.filter(|at| at.segment == number));
    }
    for name in &contents.names {
        let Some(space) = space(name.space) else {
            return Err(io::Error::other("it holds names that this release does not know"));
        };
        let entry = store.find_named(space, &name.key).map_err(failed)?;
        left.extend(entry.map(|entry| entry.location).filter(|at| at.segment == number));
    }

    // Sorted by offset, so that the disk is read sequentially.
    left.sort_unstable_by_key(|at| at.offset);
    left.dedup();
    Ok((left, contents))
}

/// What a sealed segment holds according to its file; `None` if damage hides some of it.
fn contents_of(file: &MediumFile) -> Option<SegmentContents> {
    let mut header = [0; HEADER_LEN as usize];
    file.read_exact_at(&mut header, 0).ok()?;
    let header = SegmentHeader::decode(&header).ok()?;
    let footer = Footer::read(file, file.size().ok()?).ok()?;

    let mut contents = SegmentContents::default();
    if matches!(header.kind, SegmentKind::Data | SegmentKind::Pages) {
        contents.ids.extend(footer.lines.iter().map(|line| line.id));
        return Some(contents);
    }

    let extent = Extent { len: footer.records_end, watermark: footer.records_end };
    let report = scan(file, extent, |found| contents.names.extend(found.head.name)).ok()?;
    report.damage.is_empty().then_some(contents)
}

fn space(number: u8) -> Option<Space> {
    Space::try_from(number).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_backups_store_during_gc_is_not_taken_for_garbage() {
        let boundary = Boundary { next: SegmentNumber(2), open: [(SegmentNumber(1), 600)].into() };
        let mut live = LiveSpace::new(&boundary);
        let at = |offset| Location { segment: SegmentNumber(1), offset, len: 100 };
        live.add(&at(200));
        live.add(&at(700));
        let of = |n| live.of(&SegmentFile { number: SegmentNumber(n), sealed: true, len: 1000 });
        assert_eq!([0, 1, 2].map(of), [0, taken(&at(200)) + 400, 1000]);
    }

    #[test]
    fn little_stays_garbage_and_the_emptiest_segments_go_first() {
        let chosen = |garbage: &[u64]| -> Vec<u64> {
            let file = |(number, garbage): (u64, &u64)| {
                let number = SegmentNumber(number);
                let len = HEADER_LEN + 1000;
                (SegmentFile { number, sealed: true, len }, 1000 - garbage)
            };
            let files = (0..).zip(garbage).map(file).collect();
            worthwhile(files).into_iter().map(|file| file.number.0).collect()
        };
        assert!(chosen(&[0, 60, 70, 90]).is_empty(), "a sixteenth of the data is too little");
        assert_eq!(chosen(&[0, 1000, 100, 300]), [1, 3]);
        assert_eq!(chosen(&[140, 50, 70, 80]), [0], "200 of 3660 may stay");
    }

    #[test]
    fn an_open_segment_is_sealed_if_its_garbage_matters_to_the_store() {
        const MIB: u64 = 1 << 20;
        let file = |number, sealed, len, garbage| {
            let number = SegmentNumber(number);
            (SegmentFile { number, sealed, len: HEADER_LEN + len }, len - garbage)
        };
        let is_sealed = |files: &[_]| !worth_sealing(files.to_vec()).is_empty();
        let large = file(0, true, 1000 * MIB, 0);

        assert!(is_sealed(&[file(1, false, 90 * MIB, 15 * MIB)]));
        assert!(!is_sealed(&[file(1, false, 90 * MIB, 5 * MIB)]));
        assert!(!is_sealed(&[file(1, false, MIB, MIB / 2)]));
        assert!(!is_sealed(&[large, file(1, false, 90 * MIB, 15 * MIB)]));
        assert!(is_sealed(&[large, file(1, false, 90 * MIB, 20 * MIB)]));
    }
}
