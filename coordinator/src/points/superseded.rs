//! Removes runs of WAL files that a longer one has taken in. No agent may delete anything, so the
//! leader reads both manifests from the storage nodes first.

use std::sync::Arc;
use std::time::Duration;

use outrider_proto::ids::{JobId, LeaseEpoch, PointId, WriterId};
use outrider_proto::manifest::{Manifest, StreamManifest};
use outrider_state::retention::RetentionChange;
use outrider_state::{Change, State};
use outrider_storage_client::{JobAccess, JobTicket, Limits, StoreClient};
use tokio::sync::watch;

use crate::leader::Leader;
use crate::recovery::points::RootKeys;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_BATCH: usize = 500;

pub(crate) async fn keep_removing(leader: Arc<Leader>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let member = leader.member();
        if member.leads().is_none() {
            continue;
        }
        let state = member.replica().read(State::clone);
        let claimed = state.superseded_runs(member.clock().unix_millis());
        let runs = Box::pin(confirmed(&leader, &state, claimed)).await;
        if !runs.is_empty() {
            let change = Change::Retention(Box::new(RetentionChange::Supersede { runs }));
            if let Err(error) = leader.propose(change).await {
                tracing::debug!(%error, "superseded runs of WAL files stay for now");
            }
        }
    }
}

async fn confirmed(
    leader: &Leader,
    state: &State,
    claimed: Vec<(PointId, PointId)>,
) -> Vec<(PointId, PointId)> {
    let mut runs = Vec::new();
    let Some(ring) = leader.keys().filter(|_| !claimed.is_empty()) else { return runs };
    let writer = WriterId::of(leader.settings().fabric, "reader");
    let keys = &RootKeys::new(ring, state.keys.clone(), writer);
    let (_layout, seen) = watch::channel(leader.layout());
    let client = StoreClient::over(Arc::clone(&leader.transport), seen, Limits::default());
    let (job, ticket) = (JobId::random(), JobTicket::default());
    let session = client.open_job(JobAccess { job, ticket, lease_epoch: LeaseEpoch(0) });
    let store = &session;
    let files = |id: PointId| async move {
        let record = store.get(&[state.points.get(&id)?.manifest]).await.ok()?.pop()?;
        let manifest = Manifest::open(&keys.sealer(record.header().domain).ok()?, &record).ok()?;
        Some(Vec::<StreamManifest>::from_iter(manifest.stream?.files()))
    };
    for (old, new) in claimed {
        if runs.len() < MAX_BATCH
            && let (Some(short), Some(long)) = tokio::join!(files(old), files(new))
            && long.windows(short.len()).any(|part| part == short)
        {
            runs.push((old, new));
        }
    }
    drop(session);
    client.shutdown(CLOSE_TIMEOUT).await;
    runs
}
