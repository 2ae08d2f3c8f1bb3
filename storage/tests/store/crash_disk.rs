//! A disk that loses unsynced bytes in a crash, and fails on demand.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use outrider_storage::segment::disk::{Disk, DiskFile, SystemDisk};
use parking_lot::Mutex;

/// A disk that tracks which data was synced. It can lose all other data, become full, or fail to
/// sync.
#[derive(Clone, Default)]
pub(super) struct CrashDisk {
    pub(super) files: Arc<Mutex<HashMap<PathBuf, OnDisk>>>,
    pub(super) syncs: Arc<AtomicU64>,
    pub(super) full: Arc<AtomicBool>,
    /// Files whose last block is bad, so that they can be neither extended nor cut.
    pub(super) bad_tails: Arc<Mutex<Vec<PathBuf>>>,
    /// The error that every sync returns.
    pub(super) fail_sync: Arc<Mutex<Option<io::ErrorKind>>>,
}

/// The content of a file on the disk, without the page cache. The end of a process does not change
/// it.
#[derive(Default)]
pub(super) struct OnDisk {
    pub(super) synced: Option<Vec<u8>>,
    /// The ranges that the next sync writes. A failed sync clears them, as real systems do: the
    /// data can still be read, and a second sync succeeds without writing it.
    pub(super) dirty: Vec<(u64, usize)>,
}

struct CrashFile {
    disk: CrashDisk,
    path: PathBuf,
    inner: Box<dyn DiskFile>,
}

impl CrashDisk {
    /// Simulates a power failure: every file has the content of its last sync.
    pub(super) fn crash(&self, dir: &Path) {
        let mut files = self.files.lock();
        for entry in std::fs::read_dir(dir).expect("a folder") {
            let path = entry.expect("an entry").path();
            let file = files.entry(path.clone()).or_default();
            file.dirty.clear();
            match &file.synced {
                Some(bytes) => std::fs::write(&path, bytes).expect("written"),
                None => std::fs::remove_file(&path).expect("removed"),
            }
        }
    }

    pub(super) fn fail_syncs(&self, with: Option<io::ErrorKind>) {
        *self.fail_sync.lock() = with;
    }
}

impl Disk for CrashDisk {
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let inner = SystemDisk.open(path)?;
        Ok(Box::new(CrashFile { disk: self.clone(), path: path.to_owned(), inner }))
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut files = self.files.lock();
        if let Some(file) = files.remove(from) {
            files.insert(to.to_owned(), file);
        }
        SystemDisk.rename(from, to)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        SystemDisk.sync_dir(dir)
    }
    fn free_space(&self, _dir: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}

impl CrashFile {
    fn read_tail(&self) -> io::Result<()> {
        if self.disk.bad_tails.lock().contains(&self.path) {
            return Err(io::Error::other("Input/output error"));
        }
        Ok(())
    }
}

impl DiskFile for CrashFile {
    fn write_at(&mut self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.read_tail()?;
        let mut files = self.disk.files.lock();
        let len = parts.iter().map(|p| p.len()).sum();
        files.entry(self.path.clone()).or_default().dirty.push((offset, len));
        if self.disk.full.load(Ordering::SeqCst) {
            // Like a real disk, it first writes a part of the data.
            let half = parts[0].len() / 2;
            self.inner.write_at(offset, &[&parts[0][..half]])?;
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.inner.write_at(offset, parts)
    }
    fn sync(&mut self) -> io::Result<()> {
        let mut files = self.disk.files.lock();
        let file = files.entry(self.path.clone()).or_default();
        let dirty = std::mem::take(&mut file.dirty);
        if let Some(kind) = *self.disk.fail_sync.lock() {
            return Err(io::Error::new(kind, "the medium did not take it"));
        }
        self.inner.sync()?;
        self.disk.syncs.fetch_add(1, Ordering::SeqCst);
        let now = std::fs::read(&self.path)?;
        let synced = file.synced.get_or_insert_default();
        synced.resize(now.len(), 0);
        for (offset, len) in dirty {
            let from = usize::try_from(offset).expect("small").min(now.len());
            let to = (from + len).min(now.len());
            synced[from..to].copy_from_slice(&now[from..to]);
        }
        Ok(())
    }
    fn set_len(&mut self, len: u64) -> io::Result<()> {
        self.read_tail()?;
        self.inner.set_len(len)
    }
}
