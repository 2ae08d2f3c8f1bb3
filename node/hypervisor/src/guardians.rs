//! The certificates that open virtual TPMs.

use async_trait::async_trait;
use outrider_proto::manifest::Guardian;

use crate::HypervisorError;
use crate::lease::Lease;

/// The guardian certificates of a host.
#[async_trait]
pub trait GuardianStore: Send + Sync {
    /// Whether this host has both certificates of the guardian with their private keys.
    async fn has_guardian(&self, guardian: &Guardian) -> Result<bool, HypervisorError>;

    /// Both certificates with their private keys, as PKCS #12. Fails unless both keys are in it.
    async fn export_guardian(&self, guardian: &Guardian) -> Result<Vec<u8>, HypervisorError>;

    /// Imports what [`Self::export_guardian`] returned. Fails unless the host has the guardian then.
    async fn import_guardian(
        &self,
        lease: &Lease,
        guardian: &Guardian,
        pfx: &[u8],
    ) -> Result<(), HypervisorError>;
}
