//! Follows jobs, across outages of the leader.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use outrider_api as api;
use outrider_process::runtime::backoff::Backoff;
use outrider_proto::{rpc, status};
use tonic::{Status, Streaming};

use crate::{OUTAGE_TIMEOUT, Operator, http};

impl Operator {
    /// Follows jobs until all named ones have ended, across outages of the leader. Without names it
    /// runs until `seen` returns [`Follow::Stop`]. It calls `seen` at least once for every job, and
    /// may repeat a state. Returns the last state of each job, in the order of their first
    /// appearance.
    pub async fn watch(
        &self,
        job_ids: &[String],
        mut seen: impl FnMut(&api::Job) -> Follow,
    ) -> Result<Vec<api::Job>, Status> {
        let request = api::WatchJobsRequest { job_ids: job_ids.to_vec() };
        let request = http::encode(&api::job_calls::watch(), &request)?;

        let mut jobs: Vec<api::Job> = Vec::new();
        let mut positions = HashMap::new();
        let mut awaited: HashSet<String> =
            job_ids.iter().map(|id| id.to_ascii_lowercase()).collect();
        let mut backoff =
            Backoff::new(Duration::from_millis(100), Duration::from_secs(2), Backoff::any_seed());

        // A watch may also begin during an election.
        let open = || async {
            let opened = self.stream(request.clone()).await;
            if opened.as_ref().is_err_and(|failure| status::detail(failure).is_some()) {
                self.contact.note_answer();
            }
            opened
        };

        loop {
            let mut changes = self.outlast(OUTAGE_TIMEOUT, open).await?;
            let failure = loop {
                let job = match next_job(&mut changes).await {
                    Ok(job) => job,
                    Err(failure) => break failure,
                };
                backoff.reset();

                let follow = seen(&job);
                if job.has_ended() {
                    // An awaited id may be a prefix.
                    let prefixes = (0..=job.job_id.len()).filter_map(|end| job.job_id.get(..end));
                    prefixes.for_each(|prefix| _ = awaited.remove(prefix));
                }
                let at = *positions.entry(job.job_id.clone()).or_insert(jobs.len());
                match jobs.get_mut(at) {
                    Some(known) => *known = job,
                    None => jobs.push(job),
                }

                let all_ended = awaited.is_empty() && !job_ids.is_empty();
                if follow == Follow::Stop || all_ended {
                    return Ok(jobs);
                }
            };

            if !self.leader.learn(&failure) {
                return Err(failure);
            }
            self.contact.lose();
            tokio::time::sleep(backoff.next_wait()).await;
        }
    }
}

/// Each line begins a part of its own.
async fn next_job(parts: &mut Streaming<rpc::PassReply>) -> Result<api::Job, Status> {
    let mut line = Vec::new();
    while !line.ends_with(b"\n") {
        let ended = || Status::unavailable("the coordinator ended the watch");
        line.extend(parts.message().await?.ok_or_else(ended)?.body);
    }

    serde_json::from_slice(&line)
        .map_err(|error| Status::internal(format!("a job cannot be read: {error}")))
}

/// Whether a watch continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Follow {
    /// Continue the watch.
    On,
    /// End the watch.
    Stop,
}
