//! Brings a recovery point back from a target, or sends again what the fabric has lost of it.

use std::sync::Arc;

use outrider_proto::ids::LeaseEpoch;
use outrider_proto::model::parse;
use outrider_proto::rpc::{self, CommitOutcome};
use outrider_repository::import::{ImportError, import_sealed};
use outrider_repository::{FallbackBackend, ReadBackend, get_one};
use outrider_storage_client::JobAccess;

use super::error::TargetJobError;
use super::jobs::without_ticket;
use super::{JobReporter, PROGRESS_INTERVAL, TargetWorker};

impl TargetWorker {
    /// Returns the id of the point in the fabric; nothing if a repair has not found all it needs.
    pub(super) async fn retrieve(
        &self,
        target: &rpc::TargetAccess,
        work: rpc::RetrieveWork,
        reporter: &JobReporter,
    ) -> Result<String, TargetJobError> {
        let is_repair = work.repair;
        match Box::pin(self.import(target, work, reporter)).await {
            Err(TargetJobError::Import(error)) if is_repair && error.is_lost() => Ok(String::new()),
            imported => imported,
        }
    }

    async fn import(
        &self,
        target: &rpc::TargetAccess,
        work: rpc::RetrieveWork,
        reporter: &JobReporter,
    ) -> Result<String, TargetJobError> {
        // A restore does not wait for the bandwidth limit of copies.
        let repository = self.open_with(target, self.config(target)?).await?;
        let (point, client) =
            ([parse("RetrieveWork", "point_id", &work.point_id)?], self.client()?);
        let source: Arc<dyn ReadBackend> = match work.repair {
            // The target may have the lost records without any page of this point.
            true => Arc::new(FallbackBackend {
                preferred: Arc::new(client.open_job(without_ticket())),
                fallback: repository.reader(&[]).await?,
            }),
            false => repository.reader(&point).await?,
        };
        let manifest = get_one(&*source, parse("RetrieveWork", "manifest_id", &work.manifest_id)?);
        let manifest = manifest.await.map_err(ImportError::Source)?;
        let begin = rpc::BeginRetrievalRequest {
            point_id: work.point_id.clone(),
            manifest: manifest.bytes().to_vec(),
        };
        let access = self.environment.begin_retrieval(begin).await?;
        let point_id = access.point_id.clone();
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
