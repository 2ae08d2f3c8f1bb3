//! What a host does with its standbys on its own: for the agent, and for an operator without coordinators.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::Hypervisor;
use outrider_hypervisor::lease::Lease;
use outrider_process::runtime::clock::Clock;
use outrider_proto::ids::{JobId, LeaseEpoch};
use outrider_proto::rpc::{StandbyOptions, StandbyReport};

use super::Host;
use super::open::OpenStandby;
use super::record::{Record, RecordFile};
use crate::job::{JobError, record_file};

/// The lock on the record takes the place of the leader's renewals.
const LEASE_TIME: Duration = Duration::from_secs(24 * 3600);

/// The standbys of this host.
pub struct LocalStandbys {
    /// Their hypervisor.
    pub hypervisor: Arc<dyn Hypervisor>,
    /// The agent's `state_dir`.
    pub state_dir: PathBuf,
    /// Measures timeouts.
    pub clock: Arc<dyn Clock>,
}

impl LocalStandbys {
    /// Checks each standby that no job works on, and completes what a crash has interrupted.
    ///
    /// # Errors
    /// The folder of the records cannot be listed.
    pub async fn survey(&self) -> Result<Vec<StandbyReport>, JobError> {
        let mut paths = record_file::list(RecordFile::folder(&self.state_dir)).await?;
        paths.sort();
        let mut reports = Vec::new();
        for path in paths {
            match self.check(&path).await {
                Ok(report) => reports.extend(report),
                Err(error) => tracing::warn!(%error, "cannot read the record of a standby"),
            }
        }
        Ok(reports)
    }

    async fn check(&self, path: &Path) -> Result<Option<StandbyReport>, JobError> {
        let lease = self.lease();
        if let Some(file) = RecordFile::try_lock(path.to_owned()).await?
            && let Some(mut standby) = self.open(file, &lease).await?
        {
            // The record has the failure.
            let _ = standby.repair().await;
        }
        Ok(record_file::read::<Record>(path.to_owned()).await?.map(|it| it.report()))
    }

    /// Starts the standby of the original with this key, when no job works on it any more. Returns it with
    /// what was seen and adjusted.
    ///
    /// # Errors
    /// It was changed, or the hypervisor refuses.
    pub async fn fail_over(
        &self,
        vm: &str,
        options: StandbyOptions,
    ) -> Result<(StandbyReport, Vec<String>), JobError> {
        let lease = self.lease();
        let file = RecordFile::lock(RecordFile::path(&self.state_dir, vm), &lease).await?;
        let mut standby = self.open(file, &lease).await?.ok_or_else(|| {
            JobError::HostUnsuitable(format!("this host has no standby of VM {vm}"))
        })?;
        let seen = Box::pin(standby.activate(options)).await?;
        Ok((standby.record.report(), [vec![seen], standby.notes].concat()))
    }

    async fn open<'a>(
        &'a self,
        file: RecordFile,
        lease: &'a Lease,
    ) -> Result<Option<OpenStandby<'a>>, JobError> {
        let host = Host { hypervisor: &self.hypervisor, lease, state_dir: &self.state_dir };
        Ok(file.read().await?.map(|record| OpenStandby { host, file, record, notes: Vec::new() }))
    }

    fn lease(&self) -> Lease {
        let lease =
            Lease::granted(JobId::random(), LeaseEpoch(0), LEASE_TIME, false, self.clock.clone());
        lease.renew(self.clock.monotonic());
        lease
    }
}
