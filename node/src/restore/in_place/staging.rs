//! The write into one disk. It is staged in a log before the commit, and applied and read back after it.

#[cfg(test)]
mod tests;

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_disk::{ByteRange, DiskError, RangeSet, ReadDisk};
use outrider_hypervisor::{DiskAccess, NewDisk, Soundness};
use outrider_process::io::fs::sync_dir;
use outrider_proto::seal::is_zero;
use serde::{Deserialize, Serialize};

use super::claim;
use super::difference::DiskDifference;
use super::proof::WriteSpace;
use super::redo::{Entry, LogDigest, LogKey, RedoReader, RedoWriter};
use crate::job::{JobContext, JobError};
use crate::restore::space::SpaceGuard;
use crate::restore::{RestoreError, blocking, remove_file};

/// Erased ranges are read back in pieces of this size.
const READ_BYTES: u64 = 4 << 20;

/// What has to be written into a disk, and the space that this takes.
pub(crate) struct DiskChange<'a> {
    pub(crate) difference: DiskDifference<'a>,
    pub(crate) space: WriteSpace,
    access: Arc<dyn DiskAccess>,
}

/// The files of a write. The names of the fields are part of the records that hold it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StagedWrite {
    pub(crate) log: PathBuf,
    /// 0: nothing differs, and there need not be a log.
    pub(crate) log_bytes: u64,
    /// Empty in the records of standbys up to 0.6.0.
    pub(crate) log_checksum: String,
    /// Of the key that encrypts the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) log_salt: Option<String>,
    /// Holds the space by which the disk's file grows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) claim: Option<PathBuf>,
}

/// The result of a committed write.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Applied {
    /// The disk holds all data of the log.
    Exactly,
    /// The disk may mix two states, and repeating the write does not help. This says why.
    Doubtfully(String),
}

impl<'a> DiskChange<'a> {
    pub(crate) async fn new(
        difference: DiskDifference<'a>,
        access: &Arc<dyn DiskAccess>,
        log: PathBuf,
    ) -> Result<Self, JobError> {
        let space = WriteSpace::of(&difference, access, log).await?;
        Ok(Self { difference, space, access: access.clone() })
    }

    /// The files that staging makes, for a record that has to name them first.
    pub(crate) fn planned_files(&self) -> StagedWrite {
        let claim = self.space.claim_file();
        StagedWrite { log: self.space.log.clone(), claim, ..StagedWrite::default() }
    }

    async fn stage(&self) -> Result<StagedWrite, JobError> {
        let mut staged = self.planned_files();
        if self.difference.is_empty() {
            return Ok(staged);
        }

        let digest = LogDigest::default();
        staged.log_salt = self.access.passphrase().map(|_| uuid::Uuid::new_v4().to_string());
        let create = {
            let staged = staged.clone();
            let access = self.access.clone();
            let digest = digest.clone();
            move || staged.create_log(&*access, digest)
        };
        Box::pin(self.difference.write(&staged.log, create)).await?;
        staged.log_bytes = digest.len();
        staged.log_checksum = digest.checksum();

        let growth_bytes = self.space.growth.bytes;
        blocking(move || {
            let synced = staged.log.parent().map_or(Ok(()), sync_dir).map_err(io::Error::other);
            synced.map_err(JobError::file("sync", &staged.log))?;

            staged.claim.iter().try_for_each(|path| claim::take(path, growth_bytes))?;
            Ok(staged)
        })
        .await?
    }
}

/// Fetches each change into a durable log. What the file system cannot set aside stays claimed at the
/// leader until the job ends.
pub(crate) async fn stage_all(
    context: &JobContext,
    space: &SpaceGuard,
    changes: &[DiskChange<'_>],
) -> Result<Vec<StagedWrite>, JobError> {
    let staging = async {
        let mut writes = Vec::new();
        for change in changes {
            writes.push(change.stage().await?);
        }
        Ok(writes)
    };
    space.keep_claims_after(context, Box::pin(staging)).await
}

/// Why a log was not applied.
enum Failure {
    Disk(DiskError),
    Log(io::Error),
    Doubt(String),
}

impl From<DiskError> for Failure {
    fn from(error: DiskError) -> Self {
        Self::Disk(error)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Log(error)
    }
}

impl StagedWrite {
    pub(crate) fn files(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.log].into_iter().chain(&self.claim)
    }

    /// Blocks.
    pub(crate) fn remove_files(&self) {
        for file in self.files() {
            remove_file(file);
        }
    }

    /// Writes the log into the disk at `path`, and reads it back. It can be repeated. `is_resumed`:
    /// anything may have happened to the files since the commit. Blocks.
    pub(crate) fn apply(
        &self,
        access: &dyn DiskAccess,
        path: &Path,
        is_resumed: bool,
    ) -> Result<Applied, JobError> {
        if self.log_bytes == 0 {
            return Ok(Applied::Exactly);
        }

        match self.try_apply(access, path, is_resumed) {
            Ok(()) => Ok(Applied::Exactly),
            Err(Failure::Disk(error)) => Err(RestoreError::Disk(error).into()),
            Err(Failure::Doubt(reason)) => Ok(Applied::Doubtfully(reason)),
            Err(Failure::Log(error)) if outrider_disk::is_busy(&error) => {
                Err(JobError::file("read", &self.log)(error))
            }
            Err(Failure::Log(error)) => {
                let log = self.log.display();
                Ok(Applied::Doubtfully(format!("the log {log} is lost or damaged ({error})")))
            }
        }
    }

    fn try_apply(
        &self,
        access: &dyn DiskAccess,
        path: &Path,
        is_resumed: bool,
    ) -> Result<(), Failure> {
        let key = self.key(access)?;
        let shown = path.display();

        if is_resumed {
            self.for_each_entry(key.as_ref(), |_| Ok(()))?;
            match access.check()? {
                Soundness::Sound => {}
                Soundness::Damaged(damage) => {
                    return Err(Failure::Doubt(format!("{shown} is damaged: {damage}")));
                }
                Soundness::InUse => {
                    let source = ErrorKind::ResourceBusy.into();
                    return Err(DiskError::Io { path: path.into(), op: "check", source }.into());
                }
            }
        }

        let mut writer = access.write()?;
        if let Some(claim) = &self.claim {
            writer = claim::spend(writer, claim);
        }
        self.for_each_entry(key.as_ref(), |entry| match entry {
            Entry::Data { offset, bytes } => Ok(writer.write_at(offset, bytes)?),
            Entry::Zeros(range) => Ok(writer.write_zeroes(range.start, range.len)?),
        })?;
        writer.finish()?;

        let mut written = WrittenDisk::open(access)?;
        self.for_each_entry(key.as_ref(), |entry| match written.first_mismatch(&entry)? {
            None => Ok(()),
            Some(offset) => Err(Failure::Doubt(format!(
                "{shown} has other data than was written to it, near byte {offset}"
            ))),
        })
    }

    /// Fails at the end if the log is not the one that was staged.
    fn for_each_entry(
        &self,
        key: Option<&LogKey>,
        mut visit: impl FnMut(Entry<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut log = RedoReader::open(&self.log, self.log_bytes, key)?;
        while let Some(entry) = log.next()? {
            visit(entry)?;
        }

        if self.log_checksum.is_empty() || self.log_checksum == log.checksum() {
            Ok(())
        } else {
            Err(io::Error::other("its checksum differs").into())
        }
    }

    fn key(&self, access: &dyn DiskAccess) -> io::Result<Option<LogKey>> {
        let Some(salt) = &self.log_salt else { return Ok(None) };
        LogKey::derive(access.passphrase().unwrap_or_default(), salt).map(Some)
    }

    fn create_log(
        &self,
        access: &dyn DiskAccess,
        digest: LogDigest,
    ) -> Result<Box<dyn NewDisk>, DiskError> {
        self.remove_files();

        match self.key(access).and_then(|key| RedoWriter::create(&self.log, key, digest)) {
            Ok(writer) => Ok(Box::new(writer)),
            Err(source) => Err(DiskError::Io { path: self.log.clone(), op: "create", source }),
        }
    }
}

/// A disk that is opened again after it was written, so that its tables come from the file.
struct WrittenDisk {
    disk: Box<dyn ReadDisk>,
    allocated: RangeSet,
    buffer: Vec<u8>,
}

impl WrittenDisk {
    fn open(access: &dyn DiskAccess) -> Result<Self, DiskError> {
        let disk = access.read()?;
        Ok(Self { allocated: disk.allocated()?, disk, buffer: Vec::new() })
    }

    /// The offset of a piece that lacks what the entry has written.
    fn first_mismatch(&mut self, entry: &Entry<'_>) -> Result<Option<u64>, DiskError> {
        let erased = match *entry {
            Entry::Data { offset, bytes } => {
                let found = self.read(ByteRange::new(offset, bytes.len() as u64))?;
                return Ok((found != bytes).then_some(offset));
            }
            Entry::Zeros(range) => range,
        };

        let mut position = erased.start;
        while let Some(run) = self.allocated.first_ending_after(position) {
            let start = run.start.max(position);
            position = run.end().min(erased.end()).min(start + READ_BYTES);
            if start >= position {
                break;
            }
            if !is_zero(self.read(ByteRange::new(start, position - start))?) {
                return Ok(Some(start));
            }
        }
        Ok(None)
    }

    fn read(&mut self, range: ByteRange) -> Result<&[u8], DiskError> {
        self.buffer.resize(range.len as usize, 0);
        self.disk.read_at(range.start, &mut self.buffer)?;
        Ok(&self.buffer)
    }
}
