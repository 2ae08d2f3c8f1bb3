//! Streams changes of jobs: every change once, and live progress at a limited rate.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_api as api;
use outrider_proto::ids::JobId;
use outrider_proto::status::not_leader;
use outrider_state::jobs::JobStage;
use tokio::sync::mpsc;
use tonic::Status;

use crate::api::guard::CallerCertificate;
use crate::leader::Leader;

/// Interval between two updates. Smooth for users, and cheap for the leader.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Pause after a change of the state, for each watched job that has not ended. So the caller learns
/// at once that its last jobs have ended, and many jobs cost the leader no more than a few.
const PAUSE_PER_JOB: Duration = Duration::from_millis(2);

/// An update looks up each job that has not ended. This least pause for each keeps the leader's load the same.
const MIN_PAUSE_PER_JOB: Duration = Duration::from_micros(500);
/// Limits that pause, which delays the checks for a revoked caller and a lost leadership.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// Jobs that still wait take turns to have their reason worked out, this many in each update.
const WAITING_JOBS_PER_UPDATE: usize = 16;

/// Sends jobs whenever they change. With ids: those jobs, until all have ended. Without ids: all
/// jobs that are unfinished or change. Also ends when the reader is gone, the certificate of
/// `caller` is revoked, or this member no longer leads.
pub(crate) async fn watch(
    leader: &Leader,
    ids: Vec<JobId>,
    caller: Option<&CallerCertificate>,
    sender: mpsc::Sender<Result<api::Job, Status>>,
) {
    let mut applied = leader.member().replica().changes();
    let mut progressed = leader.progresses();
    let mut sent: BTreeMap<JobId, api::Job> = BTreeMap::new();
    for round in 0.. {
        applied.mark_unchanged();
        progressed.mark_unchanged();
        // Raft's leader does not notice that it has lost its quorum, but its controllers stop.
        if leader.member().leads().is_none() || !leader.await_term().await {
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
        let (changed, unfinished) = look(leader, &ids, &sent, round);
        for (id, job) in changed {
            if sender.send(Ok(job.clone())).await.is_err() {
                return;
            }
            // Without ids, a job that has ended is never looked at again.
            if ids.is_empty() && job.has_ended() {
                sent.remove(&id);
            } else {
                sent.insert(id, job);
            }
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
        tokio::time::sleep((MIN_PAUSE_PER_JOB * unfinished).clamp(pause, MAX_PAUSE)).await;
    }
}

/// The jobs that differ from what was sent, and the number of those that have not ended.
fn look(
    leader: &Leader,
    ids: &[JobId],
    sent: &BTreeMap<JobId, api::Job>,
    round: usize,
) -> (Vec<(JobId, api::Job)>, u32) {
    let outlook = leader.outlook();
    leader.member().replica().read(|state| {
        let named: Vec<JobId> = if ids.is_empty() {
            let mut all: Vec<JobId> = state.jobs.unfinished().map(|job| job.id).collect();
            all.extend(sent.iter().filter(|(_, job)| !job.has_ended()).map(|(id, _)| *id));
            all.sort();
            all.dedup();
            all
        } else {
            let is_open = |id: &&JobId| sent.get(*id).is_none_or(|job| !job.has_ended());
            ids.iter().filter(is_open).copied().collect()
        };
        let still_waits = |id: &JobId| {
            state.jobs.get(*id).is_some_and(|job| matches!(job.stage, JobStage::Pending { .. }))
                && sent.get(id).is_some_and(|job| job.state == "pending")
        };
        let (waiting, others): (Vec<JobId>, Vec<JobId>) = named.into_iter().partition(still_waits);
        let turns = waiting.len().div_ceil(WAITING_JOBS_PER_UPDATE).max(1);
        let due = waiting.chunks(WAITING_JOBS_PER_UPDATE).nth(round % turns).unwrap_or_default();
        let mut unfinished = (waiting.len() - due.len()) as u32;
        let mut changed = Vec::new();
        for &id in others.iter().chain(due) {
            let Some(shown) = super::list::find(state, &outlook, id) else { continue };
            unfinished += u32::from(!shown.has_ended());
            if sent.get(&id) != Some(&shown) {
                changed.push((id, shown));
            }
        }
        (changed, unfinished)
    })
}
