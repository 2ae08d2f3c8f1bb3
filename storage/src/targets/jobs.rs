//! Tests, fills, maintains and verifies a target.

use std::time::Duration;

use outrider_offsite::{
    CopyProgress, PointSource, Repository, StoredPoint, TargetConfig, initialize,
};
use outrider_process::runtime::backoff::Backoff;
use outrider_proto::ids::{JobId, LeaseEpoch, PointId};
use outrider_proto::model::parse;
use outrider_proto::rpc::target_job::Work;
use outrider_proto::rpc::{self, TargetJobOutcome};
use outrider_repository::ReadBackend;
use outrider_storage_client::{ClientRole, JobAccess, JobTicket, Limits, StoreClient};

use super::error::TargetJobError;
use super::{JobReporter, TargetWorker, pull};

/// An operator waits for a test, so it gives up early.
const PROBE_ATTEMPTS: u32 = 2;
const PROBE_STALL_TIMEOUT: Duration = Duration::from_secs(4);

impl TargetWorker {
    pub(super) async fn work(
        &self,
        access: &rpc::TargetAccess,
        work: Option<Work>,
        reporter: &JobReporter,
    ) -> Result<TargetJobOutcome, TargetJobError> {
        let done = TargetJobOutcome::default();
        match work.ok_or(TargetJobError::UnknownWork)? {
            Work::Probe(_) => self.probe(access).await,
            Work::Connect(_) => {
                let identity = self.open(access).await?.identity();
                Ok(TargetJobOutcome {
                    repository: identity.map(|id| id.to_string()).unwrap_or_default(),
                    ..done
                })
            }
            Work::Copy(point) => {
                let (repository, client) = (self.open(access).await?, self.client()?);
                let home = client.open_job(without_ticket());
                reporter.copies(&[copy(&repository, point, &home, reporter).await?]).await;
                Ok(done)
            }
            Work::Maintain(work) => self.maintain(access, &work, reporter).await,
            Work::Verify(work) => {
                let (repository, percent) = (self.open(access).await?, work.percent.min(100) as u8);
                let report = repository.verify(percent, Backoff::any_seed()).await?;
                list(&repository, reporter).await?;
                Ok(TargetJobOutcome { damaged: texts(&report.damaged_points), ..done })
            }
            Work::Retrieve(work) => Ok(TargetJobOutcome {
                retrieved_as: self.retrieve(access, work, reporter).await?,
                ..done
            }),
            Work::Pull(_) => {
                let source = access.pull.as_ref().ok_or(TargetJobError::UnknownWork)?;
                pull::pull(source, &*self.open(access).await?, reporter).await.map(|()| done)
            }
        }
    }

    async fn probe(&self, access: &rpc::TargetAccess) -> Result<TargetJobOutcome, TargetJobError> {
        let mut config = TargetConfig { cache_dir: None, ..self.config(access)? };
        (config.tuning.max_attempts, config.tuning.stall_timeout) =
            (PROBE_ATTEMPTS, PROBE_STALL_TIMEOUT);
        let report = initialize(&config).await?;
        let probe = rpc::TargetProbe {
            node: self.identity.peer().name.clone(),
            versioned: report.versioned,
            locks_enforced: report.locks_enforced,
            clock_skew_ms: report.clock_skew_ms,
            round_trip_ms: u64::try_from(report.round_trip.as_millis()).unwrap_or(u64::MAX),
        };
        let repository = report.identity.map(|id| id.to_string()).unwrap_or_default();
        Ok(TargetJobOutcome { probe: Some(probe), repository, ..TargetJobOutcome::default() })
    }

    async fn maintain(
        &self,
        access: &rpc::TargetAccess,
        work: &rpc::MaintainWork,
        reporter: &JobReporter,
    ) -> Result<TargetJobOutcome, TargetJobError> {
        let expired = work.expired.iter().map(|id| parse("MaintainWork", "expired", id));
        let expired = expired.collect::<Result<Vec<PointId>, _>>()?;
        let (repository, client) = (self.open(access).await?, self.client()?);
        // Repacking reads from the fabric where it can, which costs no egress.
        let home = client.open_job(without_ticket());
        let home = access.pull.is_none().then_some(&home as &dyn ReadBackend);
        let report = repository.maintain(&expired, home).await?;
        list(&repository, reporter).await?;
        Ok(TargetJobOutcome {
            damaged: texts(&report.incomplete),
            tampered_objects: report.tampered_objects,
            stored_bytes: report.stored_bytes,
            immutable_until_unix_ms: report.immutable_until_unix_ms.unwrap_or(0),
            ..TargetJobOutcome::default()
        })
    }

    /// A client of the fabric's storage nodes, this one included.
    pub(super) fn client(&self) -> Result<StoreClient, TargetJobError> {
        let (role, layout) = (ClientRole::Storage, self.layout.clone());
        Ok(StoreClient::new(&self.identity, self.fabric, layout, role, Limits::default())?)
    }
}

/// Storage nodes read from each other by their certificates alone.
fn without_ticket() -> JobAccess {
    JobAccess { job: JobId::random(), ticket: JobTicket::default(), lease_epoch: LeaseEpoch(0) }
}

pub(super) async fn copy(
    repository: &Repository,
    point: rpc::SealedPoint,
    source: &dyn ReadBackend,
    reporter: &JobReporter,
) -> Result<rpc::StoredCopy, TargetJobError> {
    let point = PointSource {
        id: parse("SealedPoint", "point_id", &point.point_id)?,
        manifest: parse("SealedPoint", "manifest_id", &point.manifest_id)?,
        taken_unix_ms: point.taken_unix_ms,
        description: point.description,
        wrapped_keys: point.wrapped_keys,
    };
    let progress = |progress: CopyProgress| reporter.progress(progress.sent_bytes);
    let report = repository.copy_point(&point, source, &progress).await?;
    tracing::info!(point_id = %point.id, sent_bytes = report.progress.sent_bytes, "recovery point copied to a target");
    Ok(stored_copy(report.point))
}

/// Reports all points whose entries can be read.
async fn list(repository: &Repository, reporter: &JobReporter) -> Result<(), TargetJobError> {
    let points = repository.points().await?.points;
    reporter.copies(&points.into_iter().map(stored_copy).collect::<Vec<_>>()).await;
    Ok(())
}

fn stored_copy(stored: StoredPoint) -> rpc::StoredCopy {
    let point = rpc::SealedPoint {
        point_id: stored.source.id.to_string(),
        manifest_id: stored.source.manifest.to_string(),
        taken_unix_ms: stored.source.taken_unix_ms,
        description: stored.source.description,
        wrapped_keys: Vec::new(),
    };
    rpc::StoredCopy {
        point: Some(point),
        immutable_until_unix_ms: stored.immutable_until_unix_ms.unwrap_or(0),
        stored_bytes: stored.stored_bytes,
        vm: None,
    }
}

fn texts(points: &[PointId]) -> Vec<String> {
    points.iter().map(ToString::to_string).collect()
}
