//! Writes the log. Every change is one write and one sync. The mark follows a moment later, once
//! for many changes.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard};

use outrider_format::ReadAt;
use outrider_process::io::disk::{Disk, DiskFile};

use super::mark::{DurableMark, MarkFile};
use super::replay::ReplayedLog;
use super::{FileHeader, HardState, LogIndex, Record, path};
use crate::frame;
use crate::store::{FORMAT, encode};

/// Length at which the next file is started, bytes. Old entries are removed file by file.
const MAX_FILE_LEN: u64 = if cfg!(test) { 4 << 10 } else { 8 << 20 };

/// Writes the log of one folder.
pub(crate) struct LogWriter {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    index: Arc<RwLock<LogIndex>>,
    file: Box<dyn DiskFile>,
    number: u64,
    len: u64,
    /// The oldest log file that is needed.
    first: u64,
    marks: MarkFile,
    generation: u64,
    /// Set after a failed write or sync. The content of the disk is then unknown, and a further
    /// sync would succeed without the lost data.
    failed: bool,
}

impl LogWriter {
    /// Creates a log in an empty folder. Durable when it returns, except for the name of the
    /// folder.
    ///
    /// # Errors
    /// The I/O error.
    pub(crate) fn create(disk: Arc<dyn Disk>, dir: &Path, heard: HardState) -> io::Result<Self> {
        let index = LogIndex { heard, ..LogIndex::default() };
        let (file, len) = begin(&*disk, dir, 1, FileHeader { format: FORMAT, before: 0, heard })?;
        Self::on(disk, dir, index, file, (1, 1, len), 0)
    }

    /// Continues a log that is not damaged. Cuts off a torn end and removes files that are not
    /// needed.
    ///
    /// # Errors
    /// The I/O error.
    pub(crate) fn resume(disk: Arc<dyn Disk>, dir: &Path, replay: ReplayedLog) -> io::Result<Self> {
        let ReplayedLog { index, mark, ends, unborn, .. } = replay;
        let old = super::numbers(dir)?.into_iter().filter(|number| *number < mark.first);
        for number in old.chain(unborn) {
            std::fs::remove_file(path(dir, number))?;
        }
        let mut last = None;
        for (number, end, len) in ends {
            let path = path(dir, number);
            let mut file = disk.open(&path)?;
            if end < len {
                tracing::info!(path = %path.display(), bytes = len - end, "cutting a torn end; it was never acknowledged");
                file.set_len(end)?;
            }
            // Data that the last process wrote but did not sync may be only in the page cache.
            // Writing it again makes it dirty, so that the sync covers it. The segments of storage
            // nodes do the same.
            let from = if number == mark.file { mark.len } else { 0 };
            if from < end {
                let mut bytes = vec![0; usize::try_from(end - from).map_err(io::Error::other)?];
                File::open(&path)?.read_exact_at(&mut bytes, from)?;
                file.write_at(from, &[&bytes])?;
            }
            file.sync()?;
            last = Some((file, number, end));
        }
        let (file, number, len) = last.ok_or(io::ErrorKind::NotFound)?;
        disk.sync_dir(dir)?;
        Self::on(disk, dir, index, file, (mark.first, number, len), mark.generation)
    }

    fn on(
        disk: Arc<dyn Disk>,
        dir: &Path,
        mut index: LogIndex,
        file: Box<dyn DiskFile>,
        (first, number, len): (u64, u64, u64),
        generation: u64,
    ) -> io::Result<Self> {
        index.files.insert(number, Arc::new(File::open(path(dir, number))?));
        let marks = MarkFile::open(&*disk, dir)?;
        disk.sync_dir(dir)?;
        let mut writer = Self {
            disk,
            dir: dir.to_owned(),
            index: Arc::new(RwLock::new(index)),
            file,
            number,
            len,
            first,
            marks,
            generation,
            failed: false,
        };
        writer.mark()?;
        Ok(writer)
    }

    /// The index that readers share.
    pub(crate) fn index(&self) -> Arc<RwLock<LogIndex>> {
        Arc::clone(&self.index)
    }

    /// Writes records. They are durable and visible to readers when it returns.
    ///
    /// # Errors
    /// The I/O error. All later writes fail too.
    pub(crate) fn write(&mut self, records: &[Record]) -> io::Result<()> {
        self.guarded(|writer| writer.append(records))
    }

    /// Writes the mark. Durable when it returns.
    ///
    /// # Errors
    /// The I/O error. All later writes fail too.
    pub(crate) fn mark(&mut self) -> io::Result<()> {
        self.guarded(Self::write_mark)
    }

    fn guarded(&mut self, work: impl FnOnce(&mut Self) -> io::Result<()>) -> io::Result<()> {
        if self.failed {
            return Err(io::Error::other(
                "an earlier write failed, and what is on disk is known only after a restart",
            ));
        }
        let result = work(self);
        self.failed = result.is_err();
        result
    }

    fn append(&mut self, records: &[Record]) -> io::Result<()> {
        if records.is_empty() {
            return Ok(());
        }
        if self.len > MAX_FILE_LEN {
            self.next_file()?;
        }
        let mut bytes = Vec::new();
        let mut places = Vec::with_capacity(records.len());
        for record in records {
            let place = (self.number, self.len + bytes.len() as u64);
            let frame = frame::wrap(place, &encode(record));
            places.push((place, frame.len()));
            bytes.extend_from_slice(&frame);
        }
        self.file.write_at(self.len, &[&bytes])?;
        self.file.sync()?;
        self.len += bytes.len() as u64;
        let mut index = self.lock();
        for (record, (place, len)) in records.iter().zip(places) {
            index.take(record, place, len);
        }
        drop(index);
        if records.iter().any(|record| matches!(record, Record::Purge(_))) {
            self.remove_old_files()?;
        }
        Ok(())
    }

    fn next_file(&mut self) -> io::Result<()> {
        let number = self.number + 1;
        let beginning = FileHeader { format: FORMAT, before: self.len, heard: self.lock().heard };
        let (file, len) = begin(&*self.disk, &self.dir, number, beginning)?;
        let reader = Arc::new(File::open(path(&self.dir, number))?);
        self.lock().files.insert(number, reader);
        (self.file, self.number, self.len) = (file, number, len);
        // Records may follow only now. A file after the mark's could be mistaken for one that was
        // never started.
        self.write_mark()
    }

    fn remove_old_files(&mut self) -> io::Result<()> {
        let first = self.lock().oldest_file().unwrap_or(self.number);
        if first == self.first {
            return Ok(());
        }
        let old = self.first..first;
        self.first = first;
        self.write_mark()?;
        for number in old {
            self.lock().files.remove(&number);
            std::fs::remove_file(path(&self.dir, number))?;
        }
        Ok(())
    }

    fn write_mark(&mut self) -> io::Result<()> {
        self.generation += 1;
        let mark = {
            let index = self.lock();
            DurableMark {
                generation: self.generation,
                first: self.first,
                file: self.number,
                len: self.len,
                heard: index.heard,
                last: index.last(),
                committed: index.committed,
            }
        };
        self.marks.write(&mark)
    }

    fn lock(&self) -> RwLockWriteGuard<'_, LogIndex> {
        // Ignore poisoning: only plain assignments happen while the lock is held.
        self.index.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Creates a log file. Its header and its name are durable when it returns.
fn begin(
    disk: &dyn Disk,
    dir: &Path,
    number: u64,
    begin: FileHeader,
) -> io::Result<(Box<dyn DiskFile>, u64)> {
    let mut file = disk.open(&path(dir, number))?;
    let bytes = frame::wrap((number, 0), &encode(&Record::Begin(begin)));
    file.write_at(0, &[&bytes])?;
    file.sync()?;
    disk.sync_dir(dir)?;
    Ok((file, bytes.len() as u64))
}
