//! What a rollback needs of a hypervisor (docs/internals/rollback.md).

use async_trait::async_trait;
use outrider_proto::ids::VmGuid;
use outrider_proto::risk::Risk;
use serde::{Deserialize, Serialize};

use crate::lease::Lease;
use crate::{HypervisorError, InPlaceHost};

/// Prepares an existing VM for other content in its disks.
#[async_trait]
pub trait RollbackHost: InPlaceHost {
    /// What speaks against a rollback of the VM, which may run.
    async fn rollback_facts(&self, vm: VmGuid) -> Result<RollbackFacts, HypervisorError>;

    /// Keeps the guest from writing, in a state in which change tracking still answers.
    async fn halt(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.power_off(lease, vm).await
    }

    /// What [`Self::remove_mark`] has to know of the VM as it is before [`Self::mark`].
    async fn state_before_mark(&self, _vm: VmGuid) -> Result<String, HypervisorError> {
        Ok(String::new())
    }

    /// Gives a VM that is off a new generation ID.
    async fn mark(
        &self,
        lease: &Lease,
        vm: VmGuid,
        mark: &RollbackMark,
    ) -> Result<(), HypervisorError>;

    /// Removes whatever [`Self::mark`] has made, also if that was interrupted or never began. The new
    /// generation ID stays.
    async fn remove_mark(
        &self,
        _lease: &Lease,
        _vm: VmGuid,
        _mark: &RollbackMark,
    ) -> Result<(), HypervisorError> {
        Ok(())
    }
}

/// What a hypervisor says about the rollback of one VM. Each text is a sentence without its full stop.
#[derive(Debug, Default)]
pub struct RollbackFacts {
    /// Why the VM cannot be rolled back, with the way out.
    pub obstacle: Option<String>,
    /// The harm that a rollback would do to the guest.
    pub risk: Option<Risk>,
    /// What needs an operator's attention.
    pub warnings: Vec<String>,
    /// What a plan should mention.
    pub remarks: Vec<String>,
    /// Whether [`InPlaceHost::hide_device`] works.
    pub hides_devices: bool,
}

/// The trace that a rollback leaves in the hypervisor. The names of the fields are part of the
/// rollback's record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollbackMark {
    /// The name of the checkpoint that it makes for a moment. It has only letters, digits and hyphens.
    pub name: String,
    /// From [`RollbackHost::state_before_mark`].
    pub state_before: String,
}
