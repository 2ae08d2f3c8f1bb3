//! Reports restores, failovers and their tests that have ended, so that nobody has to watch them.

use outrider_api as api;
use outrider_proto::ids::JobId;
use outrider_state::State;
use outrider_state::jobs::{JobKind, JobStage, Work};
use outrider_state::standby::Step;

use super::news::{Attachment, MAX_NAMED, Message};
use super::payload::Notification;
use super::{Notifier, ReceiverState, until};

/// The codes by which a receiver's `only` selects these messages.
const RESTORE_CODE: &str = "restore-ended";
const TEST_RESTORE_CODE: &str = "test-restore-ended";
pub(super) const CODES: [&str; 2] = [RESTORE_CODE, TEST_RESTORE_CODE];
/// Mail servers limit the size of a message.
const MAX_SCREENSHOTS: usize = 4;

impl Notifier {
    /// Sends one message about the restores that ended since the last one.
    pub(super) async fn report_restores(&self, line: &mut ReceiverState) {
        let receiver = &line.receiver;
        let restores = receiver.config.restores && receiver.wants(RESTORE_CODE);
        let tests = receiver.config.test_restores && receiver.wants(TEST_RESTORE_CODE);
        if !(restores || tests) || self.leader.now().monotonic < line.not_before {
            return;
        }
        let record = format!("restores for {}", receiver.name);
        let since = self.sent_until(&record).unwrap_or(line.since_ms);
        let outlook = self.leader.outlook();
        let state = self.leader.member().replica().read(State::clone);
        let mut jobs = state.jobs.ended_since(&line.jobs);
        jobs.retain(|job| {
            reported_as(&job.work)
                .is_some_and(|(_, is_test)| if is_test { tests } else { restores })
                && matches!(job.stage, JobStage::Ended { at_ms, .. } if at_ms > since)
        });
        let ended: Vec<_> =
            jobs.iter().map(|job| (self.describe_job)(&state, &outlook, job)).collect();
        if let Some(last) = ended.iter().map(|job| job.ended_unix_ms).max() {
            let kinds = jobs.iter().filter_map(|job| Some(reported_as(&job.work)?.0));
            let mut message =
                message(&ended, &Vec::from_iter(kinds), &self.leader.settings().fabric.to_string());
            let tests = jobs.iter().filter(|job| job.test_restore().is_some());
            let tests = tests.map(|job| (job.vm_name.clone(), job.id)).collect();
            self.attach_screenshots(line, &mut message, tests).await;
            if !self.deliver(line, &message, until(record, last)).await {
                return;
            }
        }
        line.jobs = state.jobs;
    }

    /// Adds the boot screenshots of the first of these test restores to a mail. Each comes with the
    /// name of its VM.
    pub(super) async fn attach_screenshots(
        &self,
        line: &ReceiverState,
        message: &mut Message,
        mut tests: Vec<(String, JobId)>,
    ) {
        tests.truncate(if line.receiver.is_mail() { MAX_SCREENSHOTS } else { 0 });
        let fetch = |(vm, job): (String, JobId)| async move {
            let screenshot = self.leader.screenshot(job).await?;
            let stem = vm.replace(|c: char| !c.is_alphanumeric() && c != '-', "_");
            Some(Attachment {
                name: format!("{stem}.{}", screenshot.extension),
                media_type: screenshot.media_type,
                content: screenshot.image,
            })
        };
        let fetched = futures::future::join_all(tests.into_iter().map(fetch)).await;
        message.attachments = fetched.into_iter().flatten().collect();
    }
}

/// What a message calls this work, and whether it is a test. `None` if it is not reported.
fn reported_as(work: &Work) -> Option<(&'static str, bool)> {
    match work {
        Work::Standby(job) if matches!(job.step, Step::Activate | Step::Announce) => {
            Some(("failover", false))
        }
        Work::Standby(job) if job.step == Step::Release => Some(("commit", false)),
        Work::Standby(job) if job.step == Step::StartOriginal => Some(("switchback", false)),
        Work::Standby(job) if job.step == Step::Test => Some(("test failover", true)),
        _ if work.kind() == JobKind::TestRestore => Some(("test restore", true)),
        _ if work.kind() == JobKind::Rollback => Some(("rollback", false)),
        _ => work.kind().is_recovery().then_some(("restore", false)),
    }
}

fn message(jobs: &[api::Job], kinds: &[&str], fabric: &str) -> Message {
    let common = kinds.first().filter(|first| kinds.iter().all(|kind| kind == *first));
    let kind = common.unwrap_or(&"restore");
    let subject = match jobs {
        [job] => format!("Outrider: {kind} of {:?}: {}", job.vm_name, job.state),
        _ => format!("Outrider: {} {kind}s have ended", jobs.len()),
    };
    let lines = jobs.iter().zip(kinds).take(MAX_NAMED).map(|(job, kind)| {
        let api::Job { vm_name, target_name, state, reason, job_id, .. } = job;
        let what = match *kind {
            "restore" => format!("{vm_name:?} as {target_name:?}"),
            "test restore" => format!("Test restore of {vm_name:?}"),
            _ => format!("The {kind} of {vm_name:?}"),
        };
        format!("{what}: {state}. {reason}\n  Details: `outrider job show {job_id}`\n")
    });
    Message::new(
        subject,
        lines.collect(),
        fabric,
        Notification { restores: jobs.to_vec(), ..Notification::default() },
    )
}
