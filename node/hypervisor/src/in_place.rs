//! Writing into the disks of an existing VM, as failbacks and rollbacks do.

#![expect(clippy::missing_errors_doc, reason = "all of them fail with the hypervisor or the file")]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_disk::{DiskError, RangeSet, ReadDisk};
use outrider_proto::ids::{DiskId, VmGuid};

use crate::lease::Lease;
use crate::{HypervisorError, NewDisk, RestoreTarget};

/// Turns VMs off, and opens their disks.
#[async_trait]
pub trait InPlaceHost: RestoreTarget {
    /// The disks that backups read. The VM may run. Fails if one cannot be opened once it is off.
    async fn disks_at_rest(&self, vm: VmGuid) -> Result<Vec<DiskAtRest>, HypervisorError>;

    /// The files of `disks` on which another VM of this host depends.
    async fn shared_files(
        &self,
        vm: VmGuid,
        disks: &[DiskAtRest],
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        let paths = Vec::from_iter(disks.iter().map(|disk| disk.path.clone()));
        self.files_in_use(&paths, Some(vm)).await
    }

    /// Turns a VM off at once, in a way that its cluster does not count as a failure. A saved state is
    /// discarded, and the VM can be started again.
    async fn power_off(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.stop_vm(lease, vm).await
    }
}

/// A disk of an existing VM, as it can be opened while that is off.
#[derive(Clone)]
pub struct DiskAtRest {
    /// Slot that it is attached to.
    pub slot: String,
    /// Its id in recovery points.
    pub id: Option<DiskId>,
    /// The image or device that the guest writes to.
    pub path: PathBuf,
    /// The size that the guest sees, in bytes.
    pub size: u64,
    /// Whether [`crate::StandbyHost::grow_disk`] works for it.
    pub can_grow: bool,
    /// Whether its change tracking outlasts a shutdown. If not, the next backup reads all of it.
    pub keeps_tracking: bool,
    /// Whether a write takes new space even where the disk has data, because a checkpoint, a snapshot
    /// or a backing file keeps that data.
    pub copies_on_write: bool,
    /// Opens it.
    pub access: Arc<dyn DiskAccess>,
}

/// Reads and writes a disk as its guest would, so that its snapshots and its format stay. Blocks.
pub trait DiskAccess: Send + Sync {
    /// Opens it for reading.
    fn read(&self) -> Result<Box<dyn ReadDisk>, DiskError>;

    /// Opens it for writing, unless a VM uses it.
    fn write(&self) -> Result<Box<dyn NewDisk>, DiskError>;

    /// Checks the tables of the image, and that its parents open, without changing anything. The VM
    /// may run.
    fn check(&self) -> Result<Soundness, DiskError>;

    /// At most how much space the file takes in addition if `data` is written with
    /// [`NewDisk::write_at`] and `zeros` are zeroed with [`NewDisk::write_zeroes`]. The VM may run.
    fn growth(&self, data: &RangeSet, zeros: &RangeSet) -> Result<FileGrowth, DiskError>;

    /// The passphrase of an encrypted disk.
    fn passphrase(&self) -> Option<&[u8]> {
        None
    }
}

/// Whether an image keeps what is written to it, and changes nothing else.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Soundness {
    /// Its tables are consistent. Leaked space does not count.
    Sound,
    /// What is wrong with it, as a clause without its path or a remedy.
    Damaged(String),
    /// It cannot be told while a VM has the image open.
    InUse,
}

/// The space that writing to a disk can take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileGrowth {
    /// The file that grows, with all links resolved.
    pub file: PathBuf,
    /// An upper bound; 0 for a device.
    pub bytes: u64,
}

impl FileGrowth {
    /// The growth of the file to which `path` leads.
    pub fn of(path: &Path, bytes: u64) -> Result<Self, DiskError> {
        let failed = |source| DiskError::Io { path: path.to_owned(), op: "find", source };
        Ok(Self { file: path.canonicalize().map_err(failed)?, bytes })
    }
}
