//! One attempt at the work of a lease: a backup, a restore, or a cleanup.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use outrider_process::telemetry::host_events;
use outrider_proto::model;
use outrider_proto::rpc::job_lease::Work;
use outrider_proto::rpc::{self};

use crate::job::{JobContext, JobError, JobOutcome};
use crate::pipeline::JobCounters;
use crate::restore::request::RestoreJob;
use crate::{backup, restore};

/// How often the counters of a running job are sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// Does the work of a lease and reports the outcome. Returns whether both results are good.
pub async fn run(context: JobContext, message: rpc::JobLease) -> bool {
    let started = context.clock.monotonic();
    let stats = Arc::new(JobCounters::default());
    let outcome = {
        let ticking = async {
            let mut tick = tokio::time::interval(SAMPLE_INTERVAL);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
            loop {
                tick.tick().await;
                let now = stats.snapshot();
                context.progress.send_if_modified(|p| {
                    let changed = p.stats != now;
                    p.stats = now;
                    p.total_bytes = stats.total_bytes();
                    changed
                });
            }
        };
        tokio::select! {
            // Boxed, because the phases together make a large future.
            outcome = JobError::catch_panic(dispatch(&context, &message, &stats).boxed()) => outcome,
            () = ticking => return false,
        }
    };
    let outcome = match outcome {
        Ok(outcome) => outcome,
        Err(panic) => {
            // The report tells the coordinator that the files are closed.
            context.sources.close().await;
            JobOutcome::failed(panic, false)
        }
    };
    let passed = context.clock.monotonic().saturating_sub(started);
    JobCounters::set(&stats.duration_ms, u64::try_from(passed.as_millis()).unwrap_or(u64::MAX));
    crate::saved_calls::save(&context, &outcome, passed).boxed().await;
    let figures = stats.snapshot();
    if matches!(message.work, Some(Work::Backup(_))) {
        // What restores write has a counter of its own.
        context.metrics.add(&figures);
    }
    let good = outcome.data_safe && outcome.host_clean && outcome.error.is_none();
    if let Some(error) = &outcome.error {
        if error.is_superseded() {
            // Another host has the job, so this one reports no outcome.
            tracing::info!(reason = %error, "the job was reassigned");
            return false;
        }
        tracing::warn!(
            event_id = host_events::JOB_FAILED,
            error = %error,
            code = error.code().code,
            "the attempt failed"
        );
    }
    if !outcome.host_clean {
        tracing::warn!(
            event_id = host_events::HOST_UNCLEAN,
            "Outrider left a checkpoint or reference point on the host: a cleanup removes it, or the job's report says what to do"
        );
    }
    let request = rpc::FinishRequest {
        job_id: context.lease.job().to_string(),
        lease_epoch: context.lease.epoch().0,
        data_safe: outcome.data_safe,
        host_clean: outcome.host_clean,
        error_code: outcome.error.as_ref().map(|e| e.code().code.to_owned()).unwrap_or_default(),
        message: outcome.error.as_ref().map_or(outcome.summary, ToString::to_string),
        retry: outcome.error.as_ref().is_some_and(JobError::retry),
        stats: Some(figures.into()),
        warnings: outcome.warnings,
        restored_vm: outcome.restored_vm.as_ref().map(Into::into),
        commands: context.command_reports.reports(),
        standby: outcome.standby,
    };
    let is_last_attempt = !request.retry;
    context.phase(model::FINISHING);
    if let Err(e) = context.coordinator.finish(request).await {
        tracing::warn!(error = %e, "cannot report the result of the attempt; its lease will expire");
    } else if is_last_attempt {
        forget_records(&context, &message).boxed().await;
    }
    drop(outcome.sender);
    good
}

/// Removes what would have let another attempt report the same outcome.
async fn forget_records(context: &JobContext, message: &rpc::JobLease) {
    match &message.work {
        Some(Work::Restore(_) | Work::UndoRestore(_) | Work::DiscardRestore(_)) => {
            restore::host_record::forget(context).await;
        }
        Some(Work::Rollback(_)) => {
            if let Ok(vm) = model::vm_key("JobLease", message.vm.as_ref()) {
                restore::rollback::forget(context, vm.guid).await;
            }
        }
        _ => {}
    }
}

async fn dispatch(
    context: &JobContext,
    message: &rpc::JobLease,
    stats: &Arc<JobCounters>,
) -> JobOutcome {
    let vm = match model::vm_key("JobLease", message.vm.as_ref()) {
        Ok(vm) => vm,
        Err(e) => return JobOutcome::failed(JobError::Message(e), true),
    };

    match message.work.as_ref().map_or(Ok(None), RestoreJob::parse) {
        Ok(Some(job)) => {
            backup::cleanup::before_replacement(context, message, vm.guid).boxed().await;
            return restore::run(context, message, &vm, &job, stats).boxed().await;
        }
        Ok(None) => {}
        Err(error) => return JobOutcome::failed(error.into(), message.attempt <= 1),
    }

    match (&message.work, restore::RestoreContext::new(context)) {
        (Some(Work::Backup(work)), _) => {
            backup::run(context, message, vm, work, stats).boxed().await
        }
        (Some(Work::Cleanup(work)), _) => {
            backup::cleanup::run(context, message, vm, work).boxed().await
        }
        (Some(Work::RestoreFiles(work)), _) => {
            restore::guest_files::run(context, message, vm.guid, work, stats).boxed().await
        }
        // An earlier attempt may have run with another configuration, and left files.
        (Some(_), Err(no_hypervisor)) => JobOutcome::failed(no_hypervisor, message.attempt <= 1),
        (Some(Work::Standby(work)), Ok(context)) => {
            restore::standby::run(&context, &vm, work, stats).boxed().await
        }
        (Some(Work::Rollback(work)), Ok(context)) => {
            restore::rollback::run(&context, message, &vm, work, stats).boxed().await
        }
        (Some(Work::RestoreDisk(work)), Ok(context)) => {
            restore::single_disk::run(&context, message, work, stats).boxed().await
        }
        _ => JobOutcome::failed(
            JobError::Message(model::FieldError {
                message: "JobLease",
                field: "work",
                reason: "is missing: this agent is older than the coordinator".into(),
            }),
            true,
        ),
    }
}
