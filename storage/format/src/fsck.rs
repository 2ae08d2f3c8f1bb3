//! Checks the segments of a stopped storage node, and repairs them where no intact record can be
//! lost.

use std::fs::OpenOptions;
use std::io;
use std::path::{Path, PathBuf};

use crate::error::FormatError;
use crate::footer::{Footer, FooterLine};
use crate::inspect::{Inspection, inspect_on};
use crate::medium::Medium;
use crate::scan::{Extent, scan, scan_part};
use crate::segment;

/// State of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Every record is intact.
    Whole,
    /// The last record is followed by bytes that were never acknowledged, which is normal after a
    /// crash.
    Torn,
    /// The records are intact, but the footer is not. Finding records takes longer without it.
    NoFooter,
    /// Records that were durable are damaged or missing.
    Damaged,
    /// The file is not readable as a segment.
    Unreadable,
}

/// The result of checking a segment.
#[derive(Debug)]
pub struct CheckResult {
    /// The file.
    pub path: PathBuf,
    /// State of the segment.
    pub verdict: Verdict,
    /// Number of intact records.
    pub records: u64,
    /// Length of the file, bytes.
    pub bytes: u64,
    /// Description of each problem.
    pub problems: Vec<String>,
}

/// The segment files in a folder, sorted by number.
///
/// # Errors
/// The operating system's error.
pub fn segments(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        found.extend(segment::parse_name(&path).map(|(number, _)| (number, path)));
    }
    found.sort();
    Ok(found.into_iter().map(|(_, path)| path).collect())
}

/// Reads and checks a whole segment.
///
/// # Errors
/// [`FormatError::Io`]: the file is missing, or this user may not read it. Errors of the disk are
/// part of the result.
pub fn check(path: &Path) -> Result<CheckResult, FormatError> {
    check_on(&Medium::default(), path)
}

/// As [`check`], on another disk.
///
/// # Errors
/// As [`check`].
pub fn check_on(medium: &Medium, path: &Path) -> Result<CheckResult, FormatError> {
    use io::ErrorKind::{NotFound, PermissionDenied};

    let unreadable = |problem| CheckResult {
        path: path.to_owned(),
        verdict: Verdict::Unreadable,
        records: 0,
        bytes: std::fs::metadata(path).map_or(0, |metadata| metadata.len()),
        problems: vec![problem],
    };
    let found = match inspect_on(medium, path) {
        Ok(found) => found,
        Err(FormatError::Malformed { source, .. }) => {
            return Ok(unreadable(format!("its header is damaged: {source}")));
        }
        Err(FormatError::Io { source, .. })
            if !matches!(source.kind(), NotFound | PermissionDenied) =>
        {
            return Ok(unreadable(format!(
                "its header cannot be read: {source}; keep the file, as the node reads the rest"
            )));
        }
        Err(error) => return Err(error),
    };
    // A damaged footer appears as an additional damaged range that extends to the end of the file.
    let is_footer = |offset: u64, len: u64| {
        found.footer_problem.is_some() && offset.saturating_add(len) >= found.file_len
    };
    let damage =
        found.scan.damage.iter().filter(|d| d.is_unreadable || !is_footer(d.offset, d.len));
    let mut problems: Vec<String> =
        damage.map(|d| format!("{} bytes at {} are damaged: {}", d.len, d.offset, d.why)).collect();
    let torn = torn(&found);
    let verdict = match (&problems[..], &found.footer_problem) {
        ([_, ..], _) => Verdict::Damaged,
        ([], Some(_)) => Verdict::NoFooter,
        ([], None) if torn > 0 => Verdict::Torn,
        ([], None) => Verdict::Whole,
    };
    problems.extend(found.footer_problem.clone());
    if torn > 0 {
        problems.push(format!("{torn} bytes behind the last record were never acknowledged"));
    }
    let (records, bytes) = (found.scan.records, found.file_len);
    Ok(CheckResult { path: path.to_owned(), verdict, records, bytes, problems })
}

fn torn(found: &Inspection) -> u64 {
    if found.sealed { 0 } else { found.file_len.saturating_sub(found.scan.verified_len) }
}

/// Repairs a segment. Returns a description of the repair, or `None` if no safe repair is possible.
///
/// * Unacknowledged bytes are cut off if the durable length of the segment is known and they
///   contain no intact record.
/// * A damaged footer is replaced.
/// * A segment with read errors stays as it is, because those bytes may be intact records.
///
/// # Errors
/// [`FormatError::Io`].
pub fn repair(path: &Path) -> Result<Option<String>, FormatError> {
    repair_on(&Medium::default(), path)
}

/// As [`repair`], on another disk.
///
/// # Errors
/// As [`repair`].
pub fn repair_on(medium: &Medium, path: &Path) -> Result<Option<String>, FormatError> {
    let Ok(found) = inspect_on(medium, path) else { return Ok(None) };
    if found.scan.has_read_errors() {
        return Ok(None);
    }

    let io = |source| FormatError::Io { path: path.to_owned(), source };
    let len = found.file_len;
    let file = medium.open(path).map_err(io)?;
    if found.footer_problem.is_some() {
        let mut lines = Vec::new();
        let rescan = scan(&file, Extent { len, watermark: len }, |record| {
            let (id, pg) = (record.record.id(), record.head.provenance.pg);
            let bytes = u32::try_from(record.head.len()).unwrap_or(u32::MAX);
            lines.push(FooterLine { id, offset: record.offset, len: bytes, pg });
        })
        .map_err(io)?;
        if rescan.has_read_errors() {
            return Ok(None);
        }

        // There is no intact record between the last record and the end.
        let end = rescan.damage.last().filter(|d| d.offset.saturating_add(d.len) >= len);
        let end = end.map_or(len, |damage| damage.offset);
        let (count, footer) = (lines.len(), Footer::new(lines, end).encode());
        finish(path, end, &footer).map_err(io)?;
        return Ok(Some(format!("a new footer with {count} records was written")));
    }
    if torn(&found) == 0 || found.watermark.is_none() {
        return Ok(None);
    }
    let end = found.scan.verified_len;
    let behind =
        scan_part(&file, Extent { len, watermark: len }, end..u64::MAX, drop).map_err(io)?;
    if behind.records > 0 || behind.has_read_errors() {
        return Ok(None);
    }
    finish(path, end, &[]).map_err(io)?;
    Ok(Some(format!("{} torn bytes were cut off", len - end)))
}

/// Writes these bytes at an offset, ends the file after them, and syncs it.
fn finish(path: &Path, at: u64, bytes: &[u8]) -> io::Result<()> {
    use io::{Seek, SeekFrom, Write};
    let mut file = OpenOptions::new().write(true).open(path)?;
    file.seek(SeekFrom::Start(at))?;
    file.write_all(bytes)?;
    file.set_len(at + bytes.len() as u64)?;
    file.sync_all()
}
