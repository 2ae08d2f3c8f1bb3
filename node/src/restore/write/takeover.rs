//! Lets another host of the cluster continue a restore if this one goes down while it writes the
//! disks. Nothing of the restore is on this host until then, and its progress is on the shared volume.

use std::time::Duration;

use outrider_proto::rpc::OfferRestoreRequest;

use crate::coordinator_client::CoordinatorError;
use crate::job::JobError;
use crate::restore::VmRestore;

/// Time between two tries to reach the coordinators.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl VmRestore<'_> {
    /// Writes the disks. When this succeeds, no other host can take the restore over.
    pub(crate) async fn write_disks_on_offer(&mut self) -> Result<(), JobError> {
        let offered = self.can_move()
            && match self.offer(false).await {
                Ok(()) => true,
                // Coordinators of an older release.
                Err(JobError::Coordinator(CoordinatorError::Refused { .. })) => false,
                Err(error) => return Err(error),
            };
        self.write_disks().await?;
        if offered {
            self.offer(true).await?;
        }
        Ok(())
    }

    /// With all disks written, an earlier attempt may have begun to define the VM here.
    fn can_move(&self) -> bool {
        let unwritten = self.files.iter().any(|file| !self.progress.disks.contains(&file.name));
        self.on_shared_volume && unwritten && !self.request.is_test()
    }

    /// Tries for as long as the lease lasts, because a failure would remove the disks.
    async fn offer(&self, withdraw: bool) -> Result<(), JobError> {
        let lease = &self.context.lease;
        let request = OfferRestoreRequest {
            job_id: lease.job().to_string(),
            lease_epoch: lease.epoch().0,
            replaces: self.target.replaces.map(|vm| vm.to_string()).unwrap_or_default(),
            withdraw,
            hand_over: false,
        };
        loop {
            match self.context.coordinator.offer_restore(request.clone()).await {
                Err(CoordinatorError::Unavailable { .. }) => lease.check()?,
                answer => return Ok(answer?),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}
