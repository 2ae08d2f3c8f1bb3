//! Streams changes of jobs: every change once, and live progress at a limited rate.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_proto::ids::JobId;
use outrider_proto::rpc;
use outrider_proto::status::not_leader;
use tokio::sync::mpsc;
use tonic::Status;

use crate::api::guard::CallerCertificate;

use crate::leader::Leader;

/// Interval between two updates. Smooth for users, and cheap for the leader.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Pause after a change of the state, for each watched job that has not ended. So the caller learns
/// at once that its last jobs have ended, and many jobs cost the leader no more than a few.
const PAUSE_PER_JOB: Duration = Duration::from_millis(2);

/// Sends jobs whenever they change. With ids: those jobs, until all have ended. Without ids: all
/// jobs that are unfinished or change. Also ends when the reader is gone, the certificate of
/// `caller` is revoked, or this member no longer leads.
pub(crate) async fn watch(
    leader: &Leader,
    ids: Vec<JobId>,
    caller: Option<&CallerCertificate>,
    sender: mpsc::Sender<Result<rpc::Job, Status>>,
) {
    let mut applied = leader.member().replica().changes();
    let mut progressed = leader.progresses();
    let mut sent: BTreeMap<JobId, rpc::Job> = BTreeMap::new();
    loop {
        applied.mark_unchanged();
        progressed.mark_unchanged();
        if leader.member().leads().is_none() {
            let address = leader.member().leader_address().unwrap_or_default();
            let _ = sender.send(Err(not_leader(address))).await;
            return;
        }
        let accepted = |caller: &CallerCertificate| {
            leader.member().replica().read(|state| caller.check(state))
        };
        if let Some(Err(revoked)) = caller.map(accepted) {
            let _ = sender.send(Err(revoked)).await;
            return;
        }
        let (changed, unfinished) = look(leader, &ids, &sent);
        for (id, job) in changed {
            if sender.send(Ok(job.clone())).await.is_err() {
                return;
            }
            sent.insert(id, job);
        }
        let pause = match (ids.is_empty(), unfinished) {
            (true, _) => POLL_INTERVAL,
            (false, 0) => return,
            (false, _) => POLL_INTERVAL.min(PAUSE_PER_JOB * unfinished),
        };
        tokio::select! {
            () = sender.closed() => return,
            _ = applied.changed() => {}
            _ = progressed.changed() => {
                let _ = tokio::time::timeout(POLL_INTERVAL - pause, applied.changed()).await;
            }
            // Leadership can end without a change of the state.
            () = tokio::time::sleep(POLL_INTERVAL * 5) => continue,
        }
        tokio::time::sleep(pause).await;
    }
}

/// The jobs that differ from what was sent, and the number of those that have not ended.
fn look(
    leader: &Leader,
    ids: &[JobId],
    sent: &BTreeMap<JobId, rpc::Job>,
) -> (Vec<(JobId, rpc::Job)>, u32) {
    let outlook = leader.outlook();
    leader.member().replica().read(|state| {
        let named: Vec<JobId> = if ids.is_empty() {
            let mut all: Vec<JobId> = state.jobs.unfinished().map(|job| job.id).collect();
            all.extend(sent.iter().filter(|(_, job)| job.ended_unix_ms == 0).map(|(id, _)| *id));
            all.sort();
            all.dedup();
            all
        } else {
            let is_open = |id: &&JobId| sent.get(*id).is_none_or(|job| job.ended_unix_ms == 0);
            ids.iter().filter(is_open).copied().collect()
        };
        let mut unfinished = 0;
        let mut changed = Vec::new();
        for id in named {
            let Some(shown) = super::list::find(state, &outlook, id) else { continue };
            unfinished += u32::from(shown.ended_unix_ms == 0);
            if sent.get(&id) != Some(&shown) {
                changed.push((id, shown));
            }
        }
        (changed, unfinished)
    })
}
