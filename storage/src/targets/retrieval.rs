//! Brings a recovery point back from a target, or sends again what the fabric has lost of it.

use outrider_proto::ids::LeaseEpoch;
use outrider_proto::model::parse;
use outrider_proto::rpc::{self, CommitOutcome};
use outrider_repository::get_one;
use outrider_repository::import::{ImportError, import_sealed};
use outrider_storage_client::JobAccess;

use super::error::TargetJobError;
use super::{JobReporter, PROGRESS_INTERVAL, TargetWorker};

impl TargetWorker {
    /// Returns the id of the point in the fabric.
    pub(super) async fn retrieve(
        &self,
        target: &rpc::TargetAccess,
        work: rpc::RetrieveWork,
        reporter: &JobReporter,
    ) -> Result<String, TargetJobError> {
        // A restore does not wait for the bandwidth limit of copies.
        let repository = self.open_with(target, self.config(target)?).await?;
        let source =
            repository.reader(&[parse("RetrieveWork", "point_id", &work.point_id)?]).await?;
        let manifest = get_one(&*source, parse("RetrieveWork", "manifest_id", &work.manifest_id)?);
        let manifest = manifest.await.map_err(ImportError::Source)?;
        let begin = rpc::BeginRetrievalRequest {
            point_id: work.point_id.clone(),
            manifest: manifest.bytes().to_vec(),
        };
        let access = self.environment.begin_retrieval(begin).await?;
        let (client, point_id) = (self.client()?, access.point_id.clone());
        let store = client.open_job(JobAccess {
            job: parse("RetrievalAccess", "job_id", &access.job_id)?,
            ticket: access.ticket.clone().into(),
            lease_epoch: LeaseEpoch(access.lease_epoch),
        });
        let mut import = Box::pin(import_sealed(&*source, manifest, &store, access));
        let commit = loop {
            match tokio::time::timeout(PROGRESS_INTERVAL, &mut import).await {
                Ok(commit) => break commit?,
                Err(_) => reporter.progress(store.stats().put_bytes),
            }
        };
        let Some(commit) = commit else { return Ok(point_id) };
        let source = Some(rpc::Point { point_id: work.point_id, ..rpc::Point::default() });
        let commit = rpc::CommitImportRequest { source, ..commit };
        let reply = self.environment.commit_retrieval(commit).await?;
        match reply.outcome() {
            CommitOutcome::Committed => Ok(reply.point_id),
            _ => Err(ImportError::NotCommitted { reason: reply.reason }.into()),
        }
    }
}
