//! What `archive_command` and `restore_command` learn from the data folder of their server.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use outrider_postgres::{
    ClockStep, HEAD_BYTES, LogEntry, SegmentRun, WalFile, WalPosition, WalScanner, fingerprint,
    parse_history, segment_name,
};
use outrider_proto::ids::DiskId;
use outrider_proto::seal::is_zero;
use serde::{Deserialize, Serialize};

use super::server::is_running_primary;

const READ_BYTES: usize = 256 << 10;

/// A file for the archive.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct WalSource {
    /// `None` for files that no recovery reads.
    pub(crate) entry: Option<LogEntry>,
    /// The data folder of the server that asks for it to be archived.
    pub(crate) server: Option<PathBuf>,
    /// With this, the agent gets the open file instead of its content.
    pub(crate) scanned: Option<ScannedFile>,
}

/// What a segment was like when it was described.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ScannedFile {
    /// The beginning of its hash.
    pub(crate) id: DiskId,
    pub(crate) size: u64,
    /// Only zeros follow.
    pub(crate) used_bytes: u64,
    pub(crate) modified: SystemTime,
}

impl WalSource {
    /// Reads the file with this name.
    ///
    /// # Errors
    /// It cannot be read, or is not what its name says.
    pub fn read(path: &Path, name: &str) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let is_ready = path.with_file_name("archive_status").join(format!("{name}.ready")).exists();
        let server = path.ancestors().nth(2).filter(|_| is_ready);
        let mut scanned = None;
        let entry = match name.parse().map_err(io::Error::other)? {
            WalFile::Segment(timeline, ..) => {
                let (run, file) = segment(&path, name, timeline, server)?;
                scanned = Some(file);
                Some(LogEntry::Run(run))
            }
            WalFile::History(timeline) => Some(LogEntry::History {
                timeline,
                switches: parse_history(&std::fs::read(&path)?),
            }),
            WalFile::Other => None,
        };
        Ok(Self { entry, scanned, server: server.map(Path::to_owned) })
    }
}

fn segment(
    path: &Path,
    name: &str,
    timeline: u32,
    server: Option<&Path>,
) -> io::Result<(SegmentRun, ScannedFile)> {
    let (mut file, mut scanner) = (File::open(path)?, WalScanner::default());
    let (metadata, mut buffer) = (file.metadata()?, vec![0; READ_BYTES]);
    let start = WalPosition::of_file(name, &head(path)?, metadata.len());
    if start.is_err() && server.is_some() {
        return Err(io::Error::other(format!(
            "its header or its size is damaged, and all later WAL waits behind it: replace it with \
             an intact copy, or rename pg_wal/archive_status/{name}.ready to {name}.done and make \
             a base backup"
        )));
    }
    let start = start.map_err(io::Error::other)?.unwrap_or_default();
    let (modified, mut size, mut used_bytes) = (metadata.modified()?, 0, 0);
    while let len @ 1.. = file.read(&mut buffer)? {
        scanner.feed(&buffer[..len]);
        size += len as u64;
        if !is_zero(&buffer[..len]) {
            used_bytes = size;
        }
    }
    let id =
        DiskId::from_bytes(*scanner.hash().as_bytes().first_chunk().expect("a hash is longer"));
    let mut run =
        SegmentRun { start, segment_bytes: metadata.len(), ..scanner.end_segment(timeline) };
    let written_ms = modified.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    if scanner.is_unknown_format {
        run.first_ms = written_ms;
    }

    let history = std::fs::read(path.with_file_name(format!("{timeline:08X}.history")));
    let history = parse_history(&history.unwrap_or_default());
    let page_at = |lsn| read_page(path, &run, &history, lsn);
    let ends_in_first_record = scanner.is_lost && scanner.last_record == 0;
    let is_corrupt = scanner.is_corrupt
        || scanner.exceeds_timeline(timeline)
        || !ends_in_first_record
            && WalScanner::rejects_record_into(start.lsn..run.end(), page_at) == Some(true);

    // A server offers only finished segments, except for the last one of a timeline that it has left.
    // Refusing a damaged one would stop all archiving, and fill the server's volume.
    let is_damaged = (is_corrupt || scanner.is_damaged() && server.is_some())
        && !has_promotion(path, timeline, ..run.end())?;
    if is_damaged {
        run.mark_damaged();
    }

    // A primary makes no later commit durable before it has written the end of this segment. In a
    // copy of its folder, or on a former replica, the time of the file is that of the copying.
    let is_finished = is_damaged || !scanner.is_lost;
    if is_finished
        && server.is_some_and(is_running_primary)
        && !has_promotion(path, timeline, run.end()..)?
    {
        run.until_ms = run.until_ms.max(written_ms);
        let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        if let Some(step) = ClockStep::between(start.lsn, run.until_ms, now_ms) {
            run.steps.push(step);
            run.until_ms = now_ms;
        }
        run.first_ms = run.until_ms;
    }
    let parent = history.iter().find(|it| it.lsn >= start.lsn).map(|it| it.timeline);
    if let Some(lsn) = start.lsn.checked_sub(run.segment_bytes).filter(|_| server.is_some()) {
        let name = segment_name(parent.unwrap_or(timeline), lsn, run.segment_bytes);
        let page = head(&path.with_file_name(&name)).unwrap_or_default();
        if WalPosition::of_file(&name, &page, run.segment_bytes).is_ok() {
            run.follows.0 = fingerprint(&page) as u32;
        }
    }
    run.history = if parent.is_some() { history } else { Vec::new() };
    Ok((run, ScannedFile { id, size, used_bytes, modified }))
}

/// Reads a page of the log that leads to a segment, from that file or from one beside it.
fn read_page(
    segment: &Path,
    run: &SegmentRun,
    history: &[WalPosition],
    lsn: u64,
) -> Option<Vec<u8>> {
    let offset = lsn % run.segment_bytes;
    let file_end = lsn - offset + run.segment_bytes;
    let timeline =
        history.iter().find(|switch| switch.lsn >= file_end).unwrap_or(&run.start).timeline;
    let name = segment_name(timeline, lsn, run.segment_bytes);

    let mut file = File::open(segment.with_file_name(name)).ok()?;
    let mut page = vec![0; HEAD_BYTES];
    file.seek(io::SeekFrom::Start(offset)).ok()?;
    file.read_exact(&mut page).ok()?;
    Some(page)
}

/// Whether a history file beside a segment shows that a timeline was left at one of these LSNs.
fn has_promotion(segment: &Path, timeline: u32, lsns: impl RangeBounds<u64>) -> io::Result<bool> {
    let is_within =
        |switch: &WalPosition| switch.timeline == timeline && lsns.contains(&switch.lsn);

    for file in std::fs::read_dir(segment.with_file_name("."))? {
        let path = file?.path();
        if path.extension().is_some_and(|extension| extension == "history")
            && parse_history(&std::fs::read(path).unwrap_or_default()).iter().any(is_within)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(super) fn head(path: &Path) -> io::Result<Vec<u8>> {
    let mut page = Vec::with_capacity(HEAD_BYTES);
    File::open(path)?.take(HEAD_BYTES as u64).read_to_end(&mut page)?;
    Ok(page)
}

/// Identifies the base backup that is being recovered in the working directory; 0: none.
#[must_use]
pub fn base_label() -> u64 {
    let label = std::fs::read("backup_label").or_else(|_| std::fs::read("backup_label.old"));
    label.map_or(0, |label| fingerprint(&label))
}

/// Whether the recovery in the working directory is known to fail by itself if its log ends early:
/// it has a target, and is not of PostgreSQL 12.
#[must_use]
pub fn insists_on_target() -> bool {
    let read = |name: &str| std::fs::read_to_string(name).unwrap_or_default();
    let settings = ["postgresql.conf", "postgresql.auto.conf"].map(read).join("\n");
    let is_set = |kind: &&str| {
        let name = format!("recovery_target{kind}");
        let mut pairs = settings.lines().filter_map(|line| line.split_once('='));
        pairs.rfind(|it| it.0.trim() == name).is_some_and(|it| !it.1.trim().starts_with("''"))
    };
    read("PG_VERSION").trim().parse::<u32>().is_ok_and(|version| version > 12)
        && !read("postmaster.opts").contains("config")
        && ["", "_lsn", "_name", "_time", "_xid"].iter().any(is_set)
}
