//! Fills a target from another fabric. That fabric only offers points: it has no way to this target,
//! and nothing that it sends removes anything here.

use std::path::Path;
use std::sync::Arc;

use outrider_offsite::{Repository, StoredPoint};
use outrider_process::identity::Identity;
use outrider_process::net::leader::LeaderClient;
use outrider_proto::ids::{JobId, LeaseEpoch};
use outrider_proto::layout::Layout;
use outrider_proto::model::required;
use outrider_proto::role::Role;
use outrider_proto::rpc::pulls_client::PullsClient;
use outrider_proto::{rpc, ticket};
use outrider_storage_client::{ClientRole, JobAccess, Limits, StoreClient};
use tokio::sync::watch;

use super::error::TargetJobError;
use super::jobs::copy;
use super::{CALL_TIMEOUT, JobReporter};

/// The identity that the other fabric has issued. It is read for each job, so it can be replaced.
pub(super) fn reader(source: &rpc::PullSource) -> Result<Identity, TargetJobError> {
    let identity = Identity::load(Path::new(&source.identity_dir))?;
    match identity.peer().role {
        Role::Reader => Ok(identity),
        _ => Err(TargetJobError::NotAReader(identity.peer().to_string())),
    }
}

/// Copies what the other fabric offers. The last request only tells it what has arrived.
/// Damaged points do not count as held, so it offers them again if it still has them.
pub(super) async fn pull(
    source: &rpc::PullSource,
    work: &rpc::PullWork,
    repository: &Repository,
    reporter: &JobReporter,
) -> Result<(), TargetJobError> {
    let identity = Arc::new(reader(source)?);
    let leader = LeaderClient::new(source.coordinators.clone(), Arc::clone(&identity))
        .remembering(identity.dir());
    let (mut failure, mut damaged) = (None, work.damaged.clone());
    loop {
        let points = repository.points().await?.points;
        let intact = points
            .iter()
            .map(|point| held(point, work))
            .filter(|held| !damaged.contains(&held.point_id));
        let request = rpc::PullRequest { held: intact.collect() };
        let ask = |channel| {
            let request = request.clone();
            async move { PullsClient::new(channel).pull(request).await }
        };
        let mut reply = leader.call(CALL_TIMEOUT, ask).await?.into_inner();
        // A point that is intact here is never written again.
        let is_held = |point: &rpc::SealedPoint| {
            request.held.iter().any(|held| held.point_id == point.point_id)
        };
        reply.offers.retain(|offer| !offer.point.as_ref().is_some_and(is_held));
        if reply.offers.is_empty() || failure.is_some() {
            return failure.map_or(Ok(()), Err);
        }
        let layout = Layout::try_from(required("PullReply", "layout", reply.layout.as_ref())?)?;
        let (fabric, layout) = (identity.peer().fabric.parse()?, watch::channel(layout).1);
        let client =
            StoreClient::new(&identity, fabric, layout, ClientRole::Operator, Limits::default())?;
        for offer in reply.offers {
            let job = ticket::job_of(&offer.ticket).unwrap_or_else(JobId::random);
            let store = client.open_job(JobAccess {
                job,
                ticket: offer.ticket.into(),
                lease_epoch: LeaseEpoch(0),
            });
            let mut point = required("PullOffer", "point", offer.point)?;
            let id = point.point_id.parse();
            // A repair takes only records from the other fabric, not its word on what the point is.
            if let Some(StoredPoint { source, .. }) =
                points.iter().find(|it| id == Ok(it.source.id))
            {
                (point.manifest_id, point.taken_unix_ms) =
                    (source.manifest.to_string(), source.taken_unix_ms);
                point.description.clone_from(&source.description);
                point.wrapped_keys.clone_from(&source.wrapped_keys);
            }
            match copy(repository, point, &store, reporter).await {
                Ok(stored) => {
                    damaged.retain(|text| text.parse() != id);
                    reporter.copies(&[rpc::StoredCopy { vm: offer.vm, ..stored }]).await;
                }
                Err(error) if error.is_transient() => return Err(error),
                // One damaged point does not stop the others.
                Err(error) => failure = Some(error),
            }
        }
    }
}

/// A listing has only the lock of the root. A survey may have found a weaker one on a pack.
fn held(point: &StoredPoint, work: &rpc::PullWork) -> rpc::PulledPoint {
    let point_id = point.source.id.to_string();
    let surveyed = work.immutable_until_unix_ms.get(&point_id).copied().unwrap_or(u64::MAX);
    let immutable_until_unix_ms = point.immutable_until_unix_ms.unwrap_or(0).min(surveyed);
    rpc::PulledPoint { point_id, immutable_until_unix_ms, stored_bytes: point.stored_bytes }
}
