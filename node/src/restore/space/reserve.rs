//! Stops a writer at the reserve of its volume.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytesize::ByteSize;
use outrider_disk::DiskError;
use outrider_hypervisor::NewDisk;
use outrider_process::io::fs::volume_size;
use outrider_proto::restore_space::{SpaceShortage, VolumeSpace};

use super::POLL_INTERVAL;
use super::volumes::nearest_folder;
use crate::job::JobError;
use crate::restore::blocking;

/// What a program can write into the page cache within one [`POLL_INTERVAL`].
const BYTES_PER_POLL: u64 = 1 << 30;
/// Used once less than that is left, because a small volume has a far smaller reserve.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Checks that so many bytes can be written at a path without using the reserve. A volume that does
/// not report its space passes: the write itself then shows whether it works. Blocks.
pub(crate) fn check(path: &Path, bytes: u64) -> Result<(), SpaceShortage> {
    // The last ancestor of a relative path is empty, and not the working directory.
    let path = std::path::absolute(path).unwrap_or_default();
    let Some(folder) = nearest_folder(&path) else { return Ok(()) };
    let Ok(size) = volume_size(folder) else { return Ok(()) };

    let volume = VolumeSpace {
        path: folder.display().to_string(),
        free_bytes: size.free_bytes,
        capacity_bytes: size.capacity_bytes,
        claimed_bytes: 0,
    };
    volume.check(bytes)
}

/// The first of these volumes that has nothing left but its reserve.
pub(crate) async fn shortage(volumes: &[PathBuf]) -> Option<SpaceShortage> {
    shortage_for(volumes, 1).await
}

async fn shortage_for(volumes: &[PathBuf], bytes: u64) -> Option<SpaceShortage> {
    let volumes = volumes.to_vec();
    blocking(move || volumes.iter().find_map(|volume| check(volume, bytes).err())).await.ok()?
}

/// Returns when one of these volumes has reached its reserve. This is for writers that the agent
/// cannot hold back write by write, such as other programs.
pub(crate) async fn reached(volumes: &[PathBuf]) -> SpaceShortage {
    loop {
        let is_close = shortage_for(volumes, BYTES_PER_POLL).await.is_some();
        tokio::time::sleep(if is_close { CLOSE_POLL_INTERVAL } else { POLL_INTERVAL }).await;
        if let Some(shortage) = shortage(volumes).await {
            return shortage;
        }
    }
}

/// The state of a volume at which a writer has stopped.
pub(crate) fn describe(shortage: &SpaceShortage) -> String {
    let volume = &shortage.volume;
    format!(
        "the volume of {} has only {} free, and {} are reserved for running VMs",
        volume.path,
        ByteSize(volume.free_bytes),
        ByteSize(volume.reserve_bytes())
    )
}

/// The error of a job that has stopped at the reserve.
pub(crate) fn stopped(shortage: &SpaceShortage) -> JobError {
    JobError::LowSpace(stop_message(shortage))
}

/// Like [`stopped`], for the writer of one file.
pub(crate) fn write_error(path: &Path, shortage: &SpaceShortage) -> DiskError {
    let source = io::Error::new(ErrorKind::StorageFull, stop_message(shortage));
    DiskError::Io { path: path.to_owned(), op: "write", source }
}

fn stop_message(shortage: &SpaceShortage) -> String {
    format!(
        "{}, so the restore has stopped: free space there or choose another volume, and repeat it",
        describe(shortage)
    )
}

/// Makes the disk at `path` fail before a write that would use the reserve.
pub(crate) fn guard(disk: Box<dyn NewDisk>, path: &Path) -> Box<dyn NewDisk> {
    Box::new(GuardedDisk { disk, path: path.to_owned() })
}

/// Measures before every write, and not every few megabytes: in a file that is not sparse, one
/// small write allocates a whole block of the image.
struct GuardedDisk {
    disk: Box<dyn NewDisk>,
    path: PathBuf,
}

impl GuardedDisk {
    fn check(&self, bytes: u64) -> Result<(), DiskError> {
        check(&self.path, bytes).map_err(|shortage| write_error(&self.path, &shortage))
    }
}

impl NewDisk for GuardedDisk {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.check(bytes.len() as u64)?;
        self.disk.write_at(offset, bytes)
    }

    fn write_batch(&mut self, writes: &[(u64, &[u8])]) -> Result<(), DiskError> {
        self.check(writes.iter().map(|(_, bytes)| bytes.len() as u64).sum())?;
        self.disk.write_batch(writes)
    }

    fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), DiskError> {
        self.check(len)?;
        self.disk.write_zeroes(offset, len)
    }

    fn bypass_cache(&mut self) {
        self.disk.bypass_cache();
    }

    fn sync(&mut self) -> Result<bool, DiskError> {
        self.disk.sync()
    }

    fn finish(self: Box<Self>) -> Result<(), DiskError> {
        self.disk.finish()
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::error_code;

    use super::*;
    use crate::restore::RestoreError;

    struct EndlessDisk;

    impl NewDisk for EndlessDisk {
        fn write_at(&mut self, _offset: u64, _bytes: &[u8]) -> Result<(), DiskError> {
            Ok(())
        }

        fn write_zeroes(&mut self, _offset: u64, _len: u64) -> Result<(), DiskError> {
            Ok(())
        }

        fn finish(self: Box<Self>) -> Result<(), DiskError> {
            Ok(())
        }
    }

    #[test]
    fn a_write_that_would_use_the_reserve_ends_the_job_for_lack_of_space() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut disk = guard(Box::new(EndlessDisk), &dir.path().join("os.vhdx"));
        disk.write_at(0, b"a little").expect("it fits");

        let capacity = volume_size(dir.path()).expect("measured").capacity_bytes;
        let error = disk.write_zeroes(0, capacity).expect_err("it would fill the volume");
        let error = JobError::from(RestoreError::from(error));
        assert_eq!((error.code(), error.retry()), (error_code::LOW_SPACE, false));
        assert!(error.to_string().contains("reserved for running VMs"), "{error}");
    }
}
