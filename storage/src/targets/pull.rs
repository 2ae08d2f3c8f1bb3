//! Fills a target from another fabric. That fabric only offers points: it has no way to this target,
//! and nothing that it sends removes anything here.

use std::collections::BTreeSet;

use outrider_offsite::{Repository, StoredPoint};
use outrider_proto::ids::{JobId, LeaseEpoch};
use outrider_proto::layout::Layout;
use outrider_proto::model::required;
use outrider_proto::{rpc, ticket};
use outrider_storage_client::JobAccess;
use tokio::sync::watch;

use super::error::TargetJobError;
use super::jobs::{copy, stored_copy};
use super::{JobReporter, SourceFabric};

/// Number of sealed descriptions in one request.
const MAX_DESCRIPTIONS: usize = 64;

/// Copies what the other fabric offers, with its verdicts. The last request only tells it what has
/// arrived. It offers damaged points again if it still has them.
pub(super) async fn pull(
    source: &dyn SourceFabric,
    work: &rpc::PullWork,
    repository: &Repository,
    reporter: &JobReporter,
) -> Result<(), TargetJobError> {
    let (mut failure, mut damaged) = (None, work.damaged.clone());
    let mut identified: BTreeSet<_> = work.immutable_until_unix_ms.keys().cloned().collect();
    work.unidentified.iter().for_each(|id| _ = identified.remove(id));
    let (mut notes, mut noted) = (repository.notes(None).await?, BTreeSet::new());
    loop {
        let mut points = repository.points().await?.points;
        points.sort_by_key(|point| point.source.taken_unix_ms);
        let mut held: Vec<_> = points.iter().map(|point| held(point, work)).collect();
        held.retain(|held| !damaged.contains(&held.point_id));
        let intact: BTreeSet<_> = held.iter().map(|held| held.point_id.clone()).collect();
        let unidentified = intact.difference(&identified).cloned().collect();
        let newest =
            points.iter().rev().map(|it| (it.source.id.to_string(), &it.source.description));
        let asked = newest.filter(|(id, _)| !identified.contains(id)).take(MAX_DESCRIPTIONS);
        let descriptions = asked.map(|(id, sealed)| (id, sealed.clone())).collect();
        let request = rpc::PullRequest {
            held,
            damaged: damaged.clone(),
            unidentified,
            descriptions,
            notes: notes.clone(),
        };
        let mut reply = source.pull(&request).await?;
        // The report of an interrupted pull may be lost.
        for point in &points {
            let id = point.source.id.to_string();
            if let Some(vm) = reply.vms.remove(&id)
                && identified.insert(id)
            {
                let stored = stored_copy(point.clone());
                reporter
                    .copies(&[rpc::StoredCopy { vm: Some(vm), is_earlier: true, ..stored }])
                    .await;
            }
        }
        reply.notes.retain(|note| {
            (intact.contains(&note.point_id) || damaged.contains(&note.point_id))
                && noted.insert((note.point_id.clone(), note.is_held, note.is_suspect))
        });
        notes.extend_from_slice(&reply.notes);
        // First, so that holds apply on a full target, too.
        reporter.notes(&notes).await;
        repository.save_notes(&reply.notes).await?;
        // A point that is intact here is never written again.
        let is_held = |point: &rpc::SealedPoint| intact.contains(&point.point_id);
        reply
            .offers
            .retain(|offer| failure.is_none() && !offer.point.as_ref().is_some_and(is_held));
        if reply.offers.is_empty() && reply.notes.is_empty() {
            return failure.map_or(Ok(()), Err);
        }
        let layout = Layout::try_from(required("PullReply", "layout", reply.layout.as_ref())?)?;
        let client = source.reader(watch::channel(layout).1)?;
        for offer in reply.offers {
            let job = ticket::job_of(&offer.ticket).unwrap_or_else(JobId::random);
            let store = client.open_job(JobAccess {
                job,
                ticket: offer.ticket.into(),
                lease_epoch: LeaseEpoch(0),
            });
            let mut point = required("PullOffer", "point", offer.point)?;
            let id = point.point_id.parse();
            identified.insert(point.point_id.clone());
            // A repair takes only records from the other fabric, not its word on what the point is.
            if let Some(StoredPoint { source, .. }) =
                points.iter().find(|it| id == Ok(it.source.id))
            {
                (point.manifest_id, point.taken_unix_ms) =
                    (source.manifest.to_string(), source.taken_unix_ms);
                point.description.clone_from(&source.description);
                point.wrapped_keys.clone_from(&source.wrapped_keys);
            }
            let point_id = point.point_id.clone();
            match copy(repository, point, &store, reporter).await {
                Ok(stored) => {
                    damaged.retain(|text| text.parse() != id);
                    reporter.copies(&[rpc::StoredCopy { vm: offer.vm, ..stored }]).await;
                }
                Err(error) if error.is_transient() => return Err(error),
                // One damaged point does not stop the others.
                Err(error) => failure = Some(TargetJobError::Pull(point_id, Box::new(error))),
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
