//! Waits for jobs until they end, until a timeout, or until Ctrl-C. The jobs continue in any case.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use outrider_api as api;
use outrider_client::{Follow, Operator};
use outrider_proto::error_code::VM_UNAVAILABLE;
use outrider_terminal::{CommandError, CommandResult, Exit, INTERRUPTED, output};

use super::progress::Progress;
use super::{details, restored_vms, started};
use crate::wait::{AwaitedWork, WaitArgs, elapsed};

/// Prints the created jobs, or waits for them.
pub async fn report(
    operator: &Operator,
    began: api::JobList,
    args: WaitArgs,
    json: bool,
) -> CommandResult {
    if args.wait { wait(operator, began, args.timeout, json).await } else { started(&began, json) }
}

/// Waits for the created jobs.
pub async fn wait(
    operator: &Operator,
    began: api::JobList,
    timeout: Option<Duration>,
    json: bool,
) -> CommandResult {
    let ids: Vec<_> = began.jobs.into_iter().map(|job| job.job_id).collect();
    let watched = watch_started(operator, &ids, timeout, json).await?;
    Ok(print_results(watched, &began.skipped, json))
}

/// Follows jobs and reports their results.
pub async fn follow(
    operator: &Operator,
    ids: &[String],
    timeout: Option<Duration>,
    json: bool,
) -> CommandResult {
    Ok(print_results(watch(operator, ids, timeout, json).await?, &[], json))
}

fn print_results(watched: Watched, skipped: &[api::SkippedVm], json: bool) -> ExitCode {
    let Watched { mut seen, stopped } = watched;
    let gone = take_skipped(&mut seen);
    for vm in gone.iter().filter(|_| !json) {
        eprintln!("{} is skipped: {}", vm.name, vm.reason);
    }
    let skipped = [skipped, &gone].concat();
    let failed: Vec<_> =
        seen.iter().filter(|job| job.has_ended() && !job.has_succeeded()).collect();
    let ok = stopped.is_none()
        && failed.is_empty()
        && skipped.is_empty()
        && seen.iter().all(|job| job.point_damage.is_empty());
    if json {
        output::result(ok, &api::JobList { jobs: seen, skipped });
    } else {
        for line in seen.iter().filter(|job| job.has_succeeded()).flat_map(details::result) {
            println!("{line}");
        }
        for job in &failed {
            for warning in &job.warnings {
                output::note(warning);
            }
            output::error_block(details::failure(job));
        }
        for job in seen.iter().filter(|job| !job.has_ended()) {
            eprintln!("{}", goes_on(job));
        }
        if !skipped.is_empty() {
            let names: Vec<_> =
                skipped.iter().map(|vm| output::plain(&vm.name).to_string()).collect();
            eprintln!("error: this run did not back up {}", names.join(", "));
        }
    }
    match stopped {
        Some(code) => ExitCode::from(code),
        None if ok => ExitCode::SUCCESS,
        None => ExitCode::FAILURE,
    }
}

/// Takes out the backups of VMs that turned out to be off or gone, unless there are no others. They
/// count like VMs that were known to be so when the run began.
fn take_skipped(jobs: &mut Vec<api::Job>) -> Vec<api::SkippedVm> {
    let is_skipped =
        |job: &api::Job| job.state == "cancelled" && job.error_code == VM_UNAVAILABLE.code;
    if jobs.iter().all(is_skipped) {
        return Vec::new();
    }
    let skipped = jobs.extract_if(.., |job| is_skipped(job));
    skipped
        .map(|job| api::SkippedVm { vm: job.vm, name: job.vm_name, reason: job.reason })
        .collect()
}

/// The last state of jobs that were followed.
#[derive(Debug, Default)]
pub struct Watched {
    pub seen: Vec<api::Job>,
    /// The exit code, if the command stopped waiting before their ends.
    pub stopped: Option<u8>,
}

/// Follows jobs and shows their progress. Without ids, it follows all jobs.
pub async fn watch(
    operator: &Operator,
    ids: &[String],
    timeout: Option<Duration>,
    json: bool,
) -> Result<Watched, CommandError> {
    let mut progress = Progress::new(json);
    let mut seen: Vec<api::Job> = Vec::new();
    let watched = operator.watch(ids, |job| {
        progress.update(job);
        match seen.iter_mut().find(|known| known.job_id == job.job_id) {
            Some(known) => known.clone_from(job),
            None => seen.push(job.clone()),
        }
        Follow::On
    });

    let work = AwaitedWork::of_jobs(operator, ids);
    let stopped = tokio::select! {
        jobs = watched => jobs.map(|_| None).map_err(|failure| work.explain(failure)),
        () = elapsed(timeout) => work.check_contact().map(|()| Some(Exit::Unfinished as u8)),
        Ok(()) = tokio::signal::ctrl_c() => Ok(Some(INTERRUPTED)),
    };
    progress.finish();
    Ok(Watched { seen, stopped: stopped? })
}

/// Follows the jobs that a command has started, until the next command can use their restored VMs.
pub async fn watch_started(
    operator: &Operator,
    ids: &[String],
    timeout: Option<Duration>,
    json: bool,
) -> Result<Watched, CommandError> {
    let start = Instant::now();
    let watched = watch(operator, ids, timeout, json).await?;
    if watched.stopped.is_none() {
        let left = timeout.map(|timeout| timeout.saturating_sub(start.elapsed()));
        restored_vms::until_listed(operator, &watched.seen, left).await;
    }
    Ok(watched)
}

/// Describes a job that continues after the command has stopped waiting.
fn goes_on(job: &api::Job) -> String {
    let reason = if job.reason.is_empty() { String::new() } else { format!(" ({})", job.reason) };
    let stop = match job.instant {
        true => "remove the VM with `outrider instant discard",
        false => "stop it with `outrider job cancel",
    };
    format!(
        "the {} of {:?} continues: {}{reason}; follow it with `outrider job watch {}`, {stop} {}`",
        job.kind, job.vm_name, job.state, job.job_id, job.job_id
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vm_that_is_gone_is_skipped_unless_it_is_the_only_one() {
        let by_operator = api::Job { state: "cancelled".into(), ..Default::default() };
        let gone = api::Job { error_code: VM_UNAVAILABLE.code.into(), ..by_operator.clone() };
        assert!(take_skipped(&mut vec![gone.clone()]).is_empty());
        let mut jobs = vec![gone, by_operator.clone()];
        assert_eq!(take_skipped(&mut jobs).len(), 1);
        assert_eq!(jobs, [by_operator]);
    }
}
