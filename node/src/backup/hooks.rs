//! Pre- and post-backup hooks (decision 0032): *before* runs when an attempt is about to make a
//! checkpoint; *after* runs when an attempt ends by itself, and on every host that started *before*.

use outrider_proto::ids::VmKey;
use outrider_proto::rpc::{self, job_lease::Work};

use crate::hooks::pending::{AFTER, BEFORE, HookCall, LateHook, VmHooks};
use crate::job::{JobContext, JobError, JobOutcome};

/// Runs the command before a checkpoint. Its warnings are added to those of the job.
///
/// # Errors
/// [`JobError::Hook`]: the command failed, and the policy is to end the attempt then.
pub(super) async fn before(
    context: &JobContext,
    message: &rpc::JobLease,
    vm: &VmKey,
    work: &rpc::BackupWork,
    warnings: &mut Vec<String>,
) -> Result<(), JobError> {
    if work.before_command.is_empty() {
        return Ok(());
    }
    context.phase("running the pre-backup hook");
    // The previous host runs its post-backup hook before it closes its lease.
    context.lease.wait_to_mutate().await?;
    let after = post_backup_call(context, message, vm, work);
    let hooks = catch_up(context, &after, warnings).await;
    let recorded = if after.name.is_empty() { Ok(()) } else { hooks.record(&after).await };
    let call = HookCall { name: work.before_command.clone(), ..after };
    let failure = match recorded {
        Ok(()) => report(context, BEFORE, hooks.run(&call, BEFORE).await),
        Err(error) => Some(JobError::Hook {
            name: call.name,
            when: BEFORE,
            how: format!(
                "it was not started, because its post-backup hook cannot be recorded ({error})"
            ),
            output: String::new(),
        }),
    };
    let Some(failure) = failure else { return Ok(()) };
    // The command may have taken long.
    context.lease.check()?;
    if work.command_failure_fails {
        return Err(failure);
    }
    warnings.push(failure.to_string());
    Ok(())
}

/// Runs the command after an attempt that ended by itself. It does not affect the job's results.
pub(super) async fn after(
    context: &JobContext,
    message: &rpc::JobLease,
    vm: &VmKey,
    work: &rpc::BackupWork,
    outcome: &mut JobOutcome,
) {
    if work.after_command.is_empty() || outcome.error.as_ref().is_some_and(JobError::is_superseded)
    {
        return;
    }
    context.phase("running the post-backup hook");
    let word = match (outcome.data_safe, outcome.host_clean) {
        (true, true) => "good",
        (true, false) => "unclean",
        (false, _) => "failed",
    };
    let error = outcome.error.as_ref().map(ToString::to_string).unwrap_or_default();
    let call = HookCall {
        end: Some((word.into(), error)),
        ..post_backup_call(context, message, vm, work)
    };
    let _uninterrupted = context.lease.begin_call();
    let hooks = catch_up(context, &call, &mut outcome.warnings).await;
    let failure = report(context, AFTER, hooks.run_after(&call).await);
    outcome.warnings.extend(failure.as_ref().map(ToString::to_string));
}

/// Runs the post-backup hook if an attempt has stopped without it. Returns the hooks that the attempt
/// could not report.
pub(crate) async fn after_interruption(
    context: &JobContext,
    message: &rpc::JobLease,
    cancelled: bool,
) -> Option<LateHook> {
    let Some(Work::Backup(work)) = &message.work else { return None };
    if work.after_command.is_empty() {
        return None;
    }
    let vm = outrider_proto::model::vm_key("JobLease", message.vm.as_ref()).ok()?;
    let lost = context.lease.check().err().map(|lost| lost.to_string());
    let end = match cancelled {
        true => ("cancelled".into(), String::new()),
        false => ("interrupted".into(), lost.clone().unwrap_or_default()),
    };
    let call = HookCall { end: Some(end), ..post_backup_call(context, message, &vm, work) };
    let hooks = catch_up(context, &call, &mut Vec::new()).await;
    // The host that started the pre-backup hook may be down, and no further attempt follows.
    let is_inherited = cancelled
        && message.attempt > 1
        && !work.before_command.is_empty()
        && !context.command_reports.last_was(AFTER);
    let is_due = is_inherited || hooks.pending().await.is_some();
    if is_due {
        context.command_reports.add(hooks.run_after(&call).await);
    }
    let reports = context.command_reports.reports();
    ((is_due || lost.is_some()) && !reports.is_empty()).then_some(LateHook { call, reports })
}

/// Takes the VM's hooks, and runs one that another attempt than that of `own` has left pending.
async fn catch_up<'a>(
    context: &'a JobContext,
    own: &HookCall,
    warnings: &mut Vec<String>,
) -> VmHooks<'a> {
    let hooks = context.commands.of(own.vm, &context.state_dir, &*context.clock).await;
    if let Some(earlier) = hooks.pending().await.filter(|call| !call.is_of_same_attempt(own)) {
        let _uninterrupted = context.lease.begin_call();
        let failure = report(context, AFTER, hooks.run_after(&earlier).await);
        warnings.extend(failure.as_ref().map(ToString::to_string));
    }
    hooks
}

fn post_backup_call(
    context: &JobContext,
    message: &rpc::JobLease,
    vm: &VmKey,
    work: &rpc::BackupWork,
) -> HookCall {
    let kind = match work.kind() {
        rpc::BackupKind::Full => "full",
        rpc::BackupKind::ConsistencyCheck => "consistency check",
        rpc::BackupKind::Incremental | rpc::BackupKind::Unspecified => "incremental",
    };
    HookCall {
        name: work.after_command.clone(),
        host: context.host.clone(),
        realm: vm.realm.clone(),
        vm: vm.guid,
        vm_name: message.vm_name.clone(),
        job: message.job_id.clone(),
        lease_epoch: message.lease_epoch,
        attempt: message.attempt,
        kind: kind.into(),
        end: None,
    }
}

/// Adds a run to the attempt's report. Returns its failure.
fn report(context: &JobContext, when: &'static str, run: rpc::CommandReport) -> Option<JobError> {
    let failure = (!run.good).then(|| JobError::Hook {
        name: run.name.clone(),
        when,
        how: run.end.clone(),
        output: run.output.lines().last().unwrap_or_default().to_owned(),
    });
    context.command_reports.add(run);
    failure
}
