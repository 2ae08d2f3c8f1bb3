//! Restores, and the recovery points that they would take.

use outrider_api as api;
use tonic::Status;

use crate::Operator;

impl Operator {
    /// Starts the restore of one VM.
    pub async fn restore(&self, request: api::RestoreRequest) -> Result<api::Job, Status> {
        Ok(self.call(api::restore_calls::start(), &request).await?.job)
    }

    /// A row for each VM of the request: its recovery point, or the obstacles to choosing one.
    pub async fn choose_points(
        &self,
        request: &api::BulkRestoreRequest,
    ) -> Result<Vec<api::PlannedRestore>, Status> {
        Ok(self.call(api::restore_calls::choose_points(), request).await?.plan.restores)
    }
}
