//! Snapshots on disk. Each is the state as JSON in its own file; a small file names the current one
//! with its checksum.
//!
//! A snapshot is valid from the moment the small file names it. Contents are streamed when written
//! and read.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use openraft::{BasicNode, SnapshotMeta};
use outrider_process::io::disk::{Disk, DiskFile};
use outrider_process::io::fs::FsError;
use outrider_state::parsing::{parse_state, write_stored};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::admission::StoredParticipation;
use crate::replica::AppliedState;
use crate::{LogId, frame};

const POINTER_FILE: &str = "snapshot";
const FILE_PREFIX: &str = "state-";
const BUFFER_LEN: usize = 256 << 10;

pub(super) type Meta = SnapshotMeta<u64, BasicNode>;

/// The current snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SnapshotPointer {
    /// The file is `state-NUMBER.json`. Numbers grow.
    number: u64,
    len: u64,
    /// BLAKE3 hash of the content, hexadecimal.
    hash: String,
    meta: Meta,
}

/// Why a snapshot cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum SnapshotError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Fs(#[from] FsError),
    /// The content differs from what was written.
    #[error("the content of {0} is not what was written")]
    Damaged(PathBuf),
    /// The checksum is right, but this program does not understand the content.
    #[error("the content of {path} was written by a later release")]
    Newer { path: PathBuf, source: serde_json::Error },
    /// The snapshot lacks entries that are committed here.
    #[error("the leader's snapshot was made without entries that are committed here")]
    Contradicts,
    /// The snapshot that the leader sent cannot be read.
    #[error("the snapshot that the leader sent cannot be read")]
    Received(#[source] serde_json::Error),
}

/// The snapshots of one folder. Clones share them.
#[derive(Clone)]
pub(super) struct Snapshots {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    now: Arc<Mutex<SnapshotState>>,
    coverage: watch::Sender<LogCoverage>,
    is_closed: Arc<AtomicBool>,
}

/// How much of the log the durable snapshot replaces.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LogCoverage {
    /// Index of its last entry.
    pub(super) through: Option<u64>,
    /// Whether a leader has begun to send a snapshot to this process.
    pub(super) receiving: bool,
    /// Whether the state machine has failed, so that no further snapshot will be installed.
    pub(super) failed: bool,
}

#[derive(Debug)]
struct SnapshotState {
    current: Option<SnapshotPointer>,
    /// The level of the state in it; 0 without one.
    level: u32,
    /// Number of the next file.
    next: u64,
}

impl Snapshots {
    /// Opens the snapshots of a folder and reads the state in the current one. Changes nothing.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub(super) fn open(
        disk: &Arc<dyn Disk>,
        dir: &Path,
    ) -> Result<(Self, Option<AppliedState>), SnapshotError> {
        let path = dir.join(POINTER_FILE);
        let current =
            frame::load::<SnapshotPointer>(&path).map_err(|error| match error.kind() {
                io::ErrorKind::InvalidData => SnapshotError::Damaged(path),
                _ => error.into(),
            })?;
        let state = current.as_ref().map(|current| read(dir, current)).transpose()?;
        let next = numbers(dir)?.into_iter().max().unwrap_or(0) + 1;
        let through = current.as_ref().and_then(|current| Some(current.meta.last_log_id?.index));
        let coverage = watch::Sender::new(LogCoverage { through, ..LogCoverage::default() });
        let level = state.as_ref().map_or(0, |applied| applied.state.members.level);
        let now = Arc::new(Mutex::new(SnapshotState { current, level, next }));
        let is_closed = Arc::default();
        Ok((Self { disk: Arc::clone(disk), dir: dir.to_owned(), now, coverage, is_closed }, state))
    }

    /// Notifies when a snapshot has become durable.
    pub(super) fn coverage(&self) -> watch::Receiver<LogCoverage> {
        self.coverage.subscribe()
    }

    /// Ends the wait for a snapshot that will not be installed.
    pub(super) fn note_failure(&self) {
        self.coverage.send_modify(|coverage| coverage.failed = true);
    }

    /// Bytes of the current snapshot; 0 without one.
    pub(super) fn len(&self) -> u64 {
        self.lock().current.as_ref().map_or(0, |current| current.len)
    }

    /// The level of the state in the current snapshot; 0 without one.
    pub(super) fn level(&self) -> u32 {
        self.lock().level
    }

    /// Ends the snapshots that are being written. None becomes current after this has returned, so
    /// the folder may get a new owner.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        drop(self.lock());
    }

    /// Removes unfinished files of an earlier process.
    ///
    /// # Errors
    /// The I/O error.
    pub(super) fn tidy(&self) -> io::Result<()> {
        let current = self.lock().current.as_ref().map(|current| current.number);
        for number in numbers(&self.dir)? {
            if Some(number) != current {
                std::fs::remove_file(path(&self.dir, number))?;
            }
        }
        Ok(())
    }

    /// The current snapshot, with its content opened at the start.
    ///
    /// # Errors
    /// The I/O error.
    pub(super) fn current(&self) -> io::Result<Option<(Meta, File)>> {
        // Open the file under the lock, so that no other snapshot replaces it in between.
        let now = self.lock();
        let Some(current) = &now.current else { return Ok(None) };
        Ok(Some((current.meta.clone(), File::open(path(&self.dir, current.number))?)))
    }

    /// A temporary file for a snapshot that a leader sends. It has no name, and disappears with its
    /// last handle.
    ///
    /// # Errors
    /// The I/O error.
    pub(super) fn unnamed(&self) -> io::Result<File> {
        self.coverage.send_modify(|coverage| coverage.receiving = true);
        tempfile::tempfile_in(&self.dir)
    }

    /// Streams a state into a new snapshot. Durable when it returns, so the log before it may be
    /// purged. Never replaces a newer snapshot: one may arrive from the leader while this one is
    /// built, and the log between the two may be gone by then.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub(super) fn write(&self, meta: &Meta, applied: &AppliedState) -> Result<File, SnapshotError> {
        self.store(meta, |content| {
            write_stored(applied, content).map_err(io::Error::from)?;
            Ok(applied.state.members.level)
        })
    }

    /// Stores a snapshot that a leader sent, like [`Self::write`], and returns the state in it.
    /// `applied` is the last entry that this member has applied. A state that was made without that
    /// entry is refused, and the member has to join again.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub(super) fn receive(
        &self,
        meta: &Meta,
        mut sent: File,
        applied: Option<LogId>,
    ) -> Result<AppliedState, SnapshotError> {
        sent.rewind()?;
        let mut received = None;
        self.store(meta, |content| {
            let mut copy = TeeReader { from: sent, to: content };
            let state: AppliedState =
                parse_state(&mut copy).map_err(|error| match error.is_io() {
                    true => SnapshotError::Io(error.into()),
                    false => SnapshotError::Received(error),
                })?;
            if !state.follows(applied) {
                StoredParticipation::Contradicted.save(&self.dir)?;
                return Err(SnapshotError::Contradicts);
            }
            Ok(received.insert(state).state.members.level)
        })?;
        received.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof).into())
    }

    /// `fill` writes the content, and returns the level of the state in it.
    fn store(
        &self,
        meta: &Meta,
        fill: impl FnOnce(&mut BufWriter<HashingStream<SequentialFile>>) -> Result<u32, SnapshotError>,
    ) -> Result<File, SnapshotError> {
        check_open(&self.is_closed)?;
        let number = {
            let mut now = self.lock();
            now.next += 1;
            now.next - 1
        };
        let new = path(&self.dir, number);
        let is_closed = Arc::clone(&self.is_closed);
        let file =
            HashingStream::new(SequentialFile { file: self.disk.open(&new)?, at: 0, is_closed });
        let mut content = BufWriter::with_capacity(BUFFER_LEN, file);
        let written = fill(&mut content).and_then(|level| {
            let mut content = content.into_inner().map_err(io::IntoInnerError::into_error)?;
            content.inner.file.sync()?;
            Ok((content, level))
        });
        let (content, level) = match written {
            Ok(written) => written,
            Err(error) => {
                // Any remains are removed at the next start.
                let _ = std::fs::remove_file(&new);
                return Err(error);
            }
        };
        // Open the file before another snapshot can replace and remove it.
        let written = File::open(&new)?;
        let hash = content.hasher.finalize().to_hex().to_string();
        let current = SnapshotPointer { number, len: content.len, hash, meta: meta.clone() };
        let mut now = self.lock();
        check_open(&self.is_closed)?;
        let old = match &now.current {
            Some(newer) if newer.meta.last_log_id > meta.last_log_id => Some(number),
            old => {
                let old = old.as_ref().map(|old| old.number);
                self.disk.sync_dir(&self.dir)?;
                frame::save_on(&*self.disk, &self.dir.join(POINTER_FILE), &current)?;
                now.current = Some(current);
                now.level = level;
                let through = meta.last_log_id.map(|id| id.index);
                self.coverage.send_modify(|coverage| coverage.through = through);
                old
            }
        };
        if let Some(old) = old {
            std::fs::remove_file(path(&self.dir, old))?;
        }
        Ok(written)
    }

    fn lock(&self) -> MutexGuard<'_, SnapshotState> {
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn check_open(is_closed: &AtomicBool) -> io::Result<()> {
    if is_closed.load(Ordering::SeqCst) {
        return Err(io::Error::other("the coordinator has stopped"));
    }
    Ok(())
}

fn read(dir: &Path, current: &SnapshotPointer) -> Result<AppliedState, SnapshotError> {
    let path = path(dir, current.number);
    let damaged = || SnapshotError::Damaged(path.clone());
    let file = match File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(damaged()),
        opened => opened?,
    };
    let mut content = HashingStream::new(file);
    let applied = parse_state(&mut content);
    // The checksum is verified first. It also covers what follows the JSON.
    io::copy(&mut content, &mut io::sink())?;
    if content.len != current.len || content.hasher.finalize().to_hex().as_str() != current.hash {
        return Err(damaged());
    }
    applied.map_err(|source| SnapshotError::Newer { path, source })
}

fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{FILE_PREFIX}{number}.json"))
}

fn numbers(dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|n| n.strip_prefix(FILE_PREFIX)?.strip_suffix(".json"));
        numbers.extend(number.and_then(|number| number.parse::<u64>().ok()));
    }
    Ok(numbers)
}

/// A file that is written sequentially.
struct SequentialFile {
    file: Box<dyn DiskFile>,
    at: u64,
    is_closed: Arc<AtomicBool>,
}

impl Write for SequentialFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        check_open(&self.is_closed)?;
        self.file.write_at(self.at, &[bytes])?;
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Counts and hashes the bytes that pass through.
struct HashingStream<T> {
    inner: T,
    hasher: blake3::Hasher,
    len: u64,
}

impl<T> HashingStream<T> {
    fn new(inner: T) -> Self {
        Self { inner, hasher: blake3::Hasher::new(), len: 0 }
    }

    fn pass(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
        self.len += bytes.len() as u64;
    }
}

impl<T: Write> Write for HashingStream<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let n = self.inner.write(bytes)?;
        self.pass(&bytes[..n]);
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<T: Read> Read for HashingStream<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buffer)?;
        self.pass(&buffer[..n]);
        Ok(n)
    }
}

/// A reader that copies everything it reads to a writer.
struct TeeReader<R, W> {
    from: R,
    to: W,
}

impl<R: Read, W: Write> Read for TeeReader<R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.from.read(buffer)?;
        self.to.write_all(&buffer[..n])?;
        Ok(n)
    }
}
