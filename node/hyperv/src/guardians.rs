//! Exports and imports the certificates that open virtual TPMs.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{BackendError, GuardianStore, HypervisorError, RetryHint};
use outrider_process::runtime::blocking;
use outrider_proto::manifest::Guardian;
use outrider_wmi::files::CertificateAction;

use crate::HyperV;

/// A key storage provider may wait for a smart card or a prompt, while a checkpoint is open.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, thiserror::Error)]
enum GuardianError {
    #[error("cannot {action:?} the certificates of guardian {name:?}: {source}")]
    Store { action: CertificateAction, name: String, source: io::Error },
    #[error("this host lacks the private keys of guardian {0:?}")]
    Missing(String),
}

impl BackendError for GuardianError {
    fn retry(&self) -> RetryHint {
        RetryHint::Never
    }
}

#[async_trait]
impl GuardianStore for HyperV {
    async fn has_guardian(&self, guardian: &Guardian) -> Result<bool, HypervisorError> {
        Ok(self.certificates(guardian, CertificateAction::Check).await?.is_some())
    }

    async fn export_guardian(&self, guardian: &Guardian) -> Result<Vec<u8>, HypervisorError> {
        let pfx = self.certificates(guardian, CertificateAction::Export).await?;
        let missing = || GuardianError::Missing(guardian.name.clone()).into();
        pfx.filter(|pfx| !pfx.is_empty()).ok_or_else(missing)
    }

    async fn import_guardian(
        &self,
        lease: &Lease,
        guardian: &Guardian,
        pfx: &[u8],
    ) -> Result<(), HypervisorError> {
        lease.check()?;
        let found = self.certificates(guardian, CertificateAction::Import(pfx.to_vec())).await?;
        found.map(drop).ok_or_else(|| GuardianError::Missing(guardian.name.clone()).into())
    }
}

impl HyperV {
    async fn certificates(
        &self,
        guardian: &Guardian,
        action: CertificateAction,
    ) -> Result<Option<Vec<u8>>, GuardianError> {
        let thumbprints = [guardian.signing.clone(), guardian.encryption.clone()];
        let (files, request) = (self.files.clone(), action.clone());
        let call = blocking::spawn(move || files.certificates(&thumbprints, &request));
        let result = match tokio::time::timeout(TIMEOUT, call).await {
            Ok(joined) => joined.unwrap_or_else(|e| Err(io::Error::other(e))),
            Err(elapsed) => Err(elapsed.into()),
        };
        result.map_err(|source| GuardianError::Store {
            action,
            name: guardian.name.clone(),
            source,
        })
    }
}
