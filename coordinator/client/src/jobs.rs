//! The calls about jobs that many commands make.

use outrider_api as api;
use tonic::Status;

use crate::Operator;

impl Operator {
    /// The jobs that match, newest first. Without a limit in the query, these are all of them.
    pub async fn jobs(&self, mut query: api::JobQuery) -> Result<Vec<api::Job>, Status> {
        // One answer is of one moment. Between two pages, a job could move and be missed.
        if query.limit == 0 {
            query.limit = u32::MAX as usize;
        }

        Ok(self.call(api::job_calls::list(), &query).await?.jobs)
    }

    /// The job with this id or this beginning of an id, with its log.
    pub async fn job(&self, id: &str) -> Result<api::Job, Status> {
        Ok(self.call(api::job_calls::show().of(id), &()).await?.job)
    }

    /// Starts backups and returns their jobs.
    pub async fn run_backup(&self, request: api::BackupRequest) -> Result<Vec<api::Job>, Status> {
        Ok(self.call(api::job_calls::back_up(), &request).await?.jobs)
    }
}
