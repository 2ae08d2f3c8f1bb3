//! Lets the coordinators' leader fold a job's claims.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_proto::ids::{JobId, LeaseEpoch};
use outrider_proto::rpc;
use outrider_storage_client::ClaimFolder;

use crate::coordinator_client::Coordinator;

/// How long a barrier waits for the answer. Without one, the job continues with the unfolded
/// claims.
const FOLD_TIMEOUT: Duration = Duration::from_secs(10);

/// Folds claims through the leader.
pub struct LeaderFolds {
    /// Client of the leader.
    pub coordinator: Arc<dyn Coordinator>,
    /// Id of the job.
    pub job: JobId,
    /// Epoch of its lease.
    pub epoch: LeaseEpoch,
}

#[async_trait]
impl ClaimFolder for LeaderFolds {
    async fn fold(&self, windows: Vec<rpc::WindowClaim>) -> Option<rpc::WindowClaim> {
        let request = rpc::FoldClaimsRequest {
            job_id: self.job.to_string(),
            lease_epoch: self.epoch.0,
            windows,
        };
        match tokio::time::timeout(FOLD_TIMEOUT, self.coordinator.fold_claims(request)).await {
            Ok(Ok(reply)) => reply.window,
            Ok(Err(error)) => {
                tracing::info!(%error, "cannot fold the job's receipts; keeping them unfolded");
                None
            }
            Err(_) => {
                tracing::info!("timed out folding the job's receipts; keeping them unfolded");
                None
            }
        }
    }
}
