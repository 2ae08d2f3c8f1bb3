//! Hypervisors that import a VM in stages: planned first, then realized.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_proto::ids::VmGuid;

use crate::lease::Lease;
use crate::{HypervisorError, NewVm};

/// How far a trial import goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrialDepth {
    /// The planned VM is validated.
    Validate,
    /// It is also realized, so a crash may leave a registered VM.
    Register,
}

/// Completes or undoes an import that was interrupted between two stages.
#[async_trait]
pub trait PlannedVms: Send + Sync {
    /// Checks with a trial import that the definition yields the GUID and the checkpoints that `new` asks
    /// for. Needs no disks, and touches no existing VM.
    async fn check_definition(&self, lease: &Lease, new: &NewVm) -> Result<(), HypervisorError>;

    /// Whether [`Self::validate_hardware`] can judge this VM.
    fn validates_hardware(&self, _new: &NewVm) -> bool {
        false
    }

    /// Has the hypervisor validate the VM without its disks, as a planned VM that is removed again.
    /// This may change or delete the configuration files. Returns what has to be adapted.
    async fn validate_hardware(
        &self,
        _lease: &Lease,
        _new: &NewVm,
        _depth: TrialDepth,
    ) -> Result<Vec<String>, HypervisorError> {
        Ok(Vec::new())
    }

    /// Repeats the steps of [`crate::RestoreTarget::define_vm`] that follow the realization: an earlier attempt may
    /// have died in between.
    async fn finish_vm(
        &self,
        lease: &Lease,
        vm: VmGuid,
        new: &NewVm,
    ) -> Result<Vec<String>, HypervisorError>;

    /// Removes planned VMs whose files are in `folder`: an attempt that died left them.
    ///
    /// # Errors
    /// Also when one could not be removed.
    async fn remove_planned(&self, lease: &Lease, folder: &Path) -> Result<(), HypervisorError>;

    /// The realized VM of this host that has a disk or its definition in `folder`.
    async fn realized_in(&self, folder: &Path) -> Result<Option<VmGuid>, HypervisorError>;

    /// The configuration files that are deleted together with the VM's definition.
    ///
    /// # Errors
    /// Also when the file that defines the VM is not among them, because the VM could not be
    /// recovered without it.
    async fn config_files_of(&self, vm: VmGuid) -> Result<Vec<PathBuf>, HypervisorError>;
}
