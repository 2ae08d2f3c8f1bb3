//! The interface for VMs that run from their recovery point while their disks are written.
//!
//! A restore calls `export`, defines the VM, calls `attach`, starts the VM, and calls `hydrate` and
//! `end_export`. A later attempt of the job repeats these calls.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_files::PointDisk;
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::DiskManifest;

use super::{DiskKey, HypervisorError};
use crate::lease::Lease;

/// Exports the disks of a recovery point to a VM. An export belongs to the job of its lease.
#[async_trait]
pub trait InstantRecovery: Send + Sync {
    /// Whether a VM that runs from its recovery point can resume a saved state.
    fn resumes_saved_state(&self) -> bool;

    /// What an instant recovery changes in a VM's definition for good, as a sentence for the plan.
    fn lasting_change(&self) -> Option<&'static str> {
        None
    }

    /// Extension of the image of an exported disk.
    fn export_extension(&self, disk: &DiskManifest) -> &'static str;

    /// The files that an export keeps besides its images. Paths within the VM's folder are relative.
    fn export_files(&self, _images: &[PathBuf]) -> Vec<PathBuf> {
        Vec::new()
    }

    /// Serves disks of a recovery point, and creates their images in the VM's folder.
    async fn export(
        &self,
        lease: &Lease,
        folder: &Path,
        disks: Vec<ExportedDisk>,
    ) -> Result<ExportGuard, HypervisorError>;

    /// Prepares a VM that was defined with the images for its start.
    async fn attach(&self, _lease: &Lease, _vm: VmGuid) -> Result<(), HypervisorError> {
        Ok(())
    }

    /// Copies what the images lack, whether the VM runs or not. Returns when they are complete
    /// and durable. `left` gets the number of bytes that are still to be looked at.
    ///
    /// # Errors
    /// Also when the VM was removed meanwhile.
    async fn hydrate(
        &self,
        lease: &Lease,
        vm: VmGuid,
        left: &(dyn Fn(u64) + Sync),
    ) -> Result<(), HypervisorError>;

    /// Whether the VM is off after [`Self::hydrate`] has asked the operator to shut it down.
    async fn awaits_restart(&self, _lease: &Lease, _vm: VmGuid) -> Result<bool, HypervisorError> {
        Ok(false)
    }

    /// Stops a copy that goes on by itself after [`Self::hydrate`] was dropped. The next call of
    /// that resumes it.
    async fn pause_hydration(&self, _lease: &Lease, _vm: VmGuid) -> Result<(), HypervisorError> {
        Ok(())
    }

    /// Removes from the host what an export has set up there. No VM may use it any more.
    async fn end_export(&self, _lease: &Lease) -> Result<(), HypervisorError> {
        Ok(())
    }
}

/// A disk whose image reads from the recovery point what it lacks.
pub struct ExportedDisk {
    /// Path of the image.
    pub image: PathBuf,
    /// The disk to create the image like, and whether to keep its id. `None` if the image exists.
    pub create: Option<(DiskManifest, bool)>,
    /// Encrypts the image.
    pub key: Option<DiskKey>,
    /// The disk at the recovery point.
    pub source: Arc<PointDisk>,
}

/// Keeps exported disks readable. After it is dropped, reads of missing data wait for the next export of
/// the same job. Only an export whose job lost its coordinators continues: reading needs none of them.
pub struct ExportGuard {
    _server: Box<dyn Send + Sync>,
}

impl ExportGuard {
    /// An export that ends when `server` is dropped.
    #[must_use]
    pub fn new(server: impl Send + Sync + 'static) -> Self {
        Self { _server: Box::new(server) }
    }
}

impl std::fmt::Debug for ExportGuard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Loan").finish_non_exhaustive()
    }
}
