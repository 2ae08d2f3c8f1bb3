//! Reports restores that have ended, so that operators need not watch a long one.

use outrider_api::jobs::Job;
use outrider_proto::rpc;
use outrider_state::State;
use outrider_state::jobs::JobStage;

use super::news::{MAX_NAMED, Message};
use super::payload::Notification;
use super::{Notifier, ReceiverState, until};

/// The code by which a receiver's `only` selects these messages.
const CODE: &str = "restore-ended";

impl Notifier {
    /// Sends one message about the restores that ended since the last one, or else since `began_ms`.
    /// Test restores have alarms instead.
    pub(super) async fn report_restores(&self, line: &mut ReceiverState, began_ms: u64) {
        let waits = self.leader.member().clock().monotonic() < line.not_before;
        if !self.config.restores || !line.receiver.wants(CODE) || waits {
            return;
        }
        let record = format!("restores for {}", line.receiver.name());
        let since = self.sent_until(&record).unwrap_or(began_ms);
        let (outlook, state) =
            (self.leader.outlook(), self.leader.member().replica().read(State::clone));
        let ended = state.jobs.ended_since(&line.jobs).into_iter().filter(|job| {
            job.work.kind().is_recovery()
                && matches!(job.stage, JobStage::Ended { at_ms, .. } if at_ms > since)
        });
        let ended: Vec<_> = ended.map(|job| (self.describe_job)(&state, &outlook, job)).collect();
        if let Some(last) = ended.iter().map(|job| job.ended_unix_ms).max() {
            let message = message(&ended, &self.leader.settings().fabric.to_string());
            if !self.deliver(line, &message, until(record, last)).await {
                return;
            }
        }
        line.jobs = state.jobs;
    }
}

fn message(jobs: &[rpc::Job], fabric: &str) -> Message {
    let subject = match jobs {
        [job] => format!("Outrider: restore of {:?}: {}", job.vm_name, job.state),
        _ => format!("Outrider: {} restores have ended", jobs.len()),
    };
    let lines = jobs.iter().take(MAX_NAMED).map(|job| {
        let rpc::Job { vm_name, target_name, state, reason, job_id, .. } = job;
        format!("{vm_name:?} as {target_name:?}: {state}. {reason}\n  Details: `outrider job show {job_id}`\n")
    });
    let restores: Vec<Job> = outrider_api::list(jobs);
    Message::new(
        subject,
        lines.collect(),
        fabric,
        Notification { restores, ..Notification::default() },
    )
}
