//! Reads and verifies a part of a segment.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use outrider_format::Medium;
use outrider_format::footer::Footer;
use outrider_format::scan::{Extent, ScanReport, scan_part};
use outrider_format::segment::{self, SegmentNumber};
use outrider_format::watermark::Watermarks;
use outrider_process::io::fs::forget_cached;
use outrider_process::runtime::blocking;

use crate::store::Store;
use crate::store::gc::SegmentFile;

use super::ScrubError;

/// Length of a part, bytes. This limits the memory that a scrub uses.
const PART_BYTES: u64 = 4 << 20;

/// The result of reading a part.
#[derive(Debug, Default)]
pub(super) struct PartResult {
    /// Number of valid records.
    pub(super) records: u64,
    pub(super) bytes: u64,
    /// Number of damaged records that the tables had.
    pub(super) bad: u64,
    /// Offset of the next record; `None` at the end of the segment.
    pub(super) next: Option<u64>,
}

/// Reads the records that start within [`PART_BYTES`] bytes after `from`.
pub(super) async fn read(
    store: &Arc<Store>,
    file: SegmentFile,
    from: u64,
) -> Result<PartResult, ScrubError> {
    let dir = store.segments_dir();
    let medium = store.medium();
    let scanned = blocking::spawn(move || scan_from(&medium, &dir, file.number, from)).await;
    let (report, len) = match scanned.map_err(io::Error::other)? {
        Ok(Some(scanned)) => scanned,
        // A GC run has removed the segment.
        Ok(None) => return Ok(PartResult::default()),
        Err(error) => {
            let bad = store.examine(file.number, from..from + PART_BYTES).await?;
            tracing::error!(segment = %file.number, offset = from, %error, records = bad, "a part of a segment cannot be read; replace the disk if this continues");
            let next = store.first_after(file.number, from + PART_BYTES)?;
            return Ok(PartResult { bytes: PART_BYTES, bad, next, ..PartResult::default() });
        }
    };
    let mut bad = 0;
    for damage in &report.damage {
        // The tables no longer contain records that were already reported or that are garbage.
        let end = damage.offset.saturating_add(damage.len);
        bad += store.examine(file.number, damage.offset..end).await?;
    }
    let next = Some(report.verified_len).filter(|next| *next > from && *next < len);
    if next.is_none() {
        // The tables may refer to records beyond the last one in the file.
        bad += store.examine(file.number, report.verified_len..u64::MAX).await?;
    }
    Ok(PartResult {
        records: report.records,
        bytes: report.verified_len.saturating_sub(from),
        bad,
        next,
    })
}

/// Checks records whose segment files no longer exist. Returns their number.
pub(super) async fn without_file(
    store: &Arc<Store>,
    files: &[SegmentFile],
) -> Result<u64, ScrubError> {
    let mut bad = 0;
    for number in store.indexed_segments()? {
        let listed = files.binary_search_by_key(&number, |file| file.number).is_ok();
        if !listed && !exists(&store.segments_dir(), number) {
            bad += store.examine(number, 0..u64::MAX).await?;
        }
    }
    Ok(bad)
}

fn exists(dir: &Path, number: SegmentNumber) -> bool {
    // Checked repeatedly, because the file is renamed when the segment is sealed.
    [true, false, true].iter().any(|sealed| segment::path(dir, number, *sealed).exists())
}

/// Scans a part and also returns where the segment's records end; `None` if the segment does not
/// exist. Blocks.
fn scan_from(
    medium: &Medium,
    dir: &Path,
    number: SegmentNumber,
    from: u64,
) -> io::Result<Option<(ScanReport, u64)>> {
    let open = |sealed| medium.open(&segment::path(dir, number, sealed)).map(|file| (file, sealed));
    let (file, sealed) = match open(true).or_else(|_| open(false)).or_else(|_| open(true)) {
        Ok(opened) => opened,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let len = file.size()?;
    let len = if sealed {
        Footer::read(&file, len).map_or_else(
            |error| {
                tracing::warn!(segment = %number, %error, "the footer of a segment is damaged; its records are found without it");
                len
            },
            |footer| footer.records_end,
        )
    } else {
        // Without watermarks, the caller reads the records one by one.
        let marks = Watermarks::read(medium, dir).unwrap_or_default();
        // Data that is not durable yet was written only a moment ago and does not need to be
        // verified.
        let durable = marks.and_then(|m| m.lengths.get(&number).copied());
        durable.unwrap_or(0).min(len)
    };
    if from >= len {
        let report = ScanReport { verified_len: len.max(from), ..ScanReport::default() };
        return Ok(Some((report, len)));
    }
    // Reads from the disk instead of the page cache, and does not displace other data from the
    // cache.
    let part: Range<u64> = from..from + PART_BYTES;
    forget_cached(file.handle(), from, PART_BYTES);
    let report = scan_part(&file, Extent { len, watermark: len }, part, drop);
    forget_cached(file.handle(), from, PART_BYTES);
    Ok(Some((report?, len)))
}
