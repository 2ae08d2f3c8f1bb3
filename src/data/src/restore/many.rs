//! `outrider restore` of many VMs, and test restores.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use outrider_api::call::Endpoint;
use outrider_api::{self as api, PlannedState};
use outrider_client::Operator;
use outrider_terminal::{CommandError, CommandResult, Exit, output};
use serde::Serialize;

use super::{Args, RunMode, map, one};
use crate::job;
use crate::wait::WaitArgs;
use crate::warnings::using;

/// Number of VMs that are named in a remark about several.
const NAMED: usize = 3;
/// The lines of a single VM's plan that the plan of many VMs has for each.
const REPEATED_LINES: [&str; 4] = ["disk", "stops", "stores", "expected"];

/// Restores or rollbacks of many VMs, with their calls.
pub(crate) trait BulkRequest: Serialize + Sized {
    fn plan_call() -> Endpoint<Self, api::BulkRestorePlanAnswer>;
    fn start_call() -> Endpoint<Self, api::StartedRestores>;
    fn course(&self) -> Course;
}

/// What a command has to know of its request.
#[derive(Default)]
pub(crate) struct Course {
    is_test: bool,
    is_instant: bool,
    is_in_place: bool,
    will_confirm: bool,
}

impl BulkRequest for api::BulkRestoreRequest {
    fn plan_call() -> Endpoint<Self, api::BulkRestorePlanAnswer> {
        api::restore_calls::plan_bulk()
    }

    fn start_call() -> Endpoint<Self, api::StartedRestores> {
        api::restore_calls::start_bulk()
    }

    fn course(&self) -> Course {
        Course {
            is_test: self.test,
            is_instant: self.options.instant,
            is_in_place: self.options.overwrite,
            will_confirm: self.will_confirm,
        }
    }
}

impl BulkRequest for api::BulkRollbackRequest {
    fn plan_call() -> Endpoint<Self, api::BulkRestorePlanAnswer> {
        api::rollback_calls::plan_bulk()
    }

    fn start_call() -> Endpoint<Self, api::StartedRestores> {
        api::rollback_calls::start_bulk()
    }

    fn course(&self) -> Course {
        Course { is_in_place: true, will_confirm: self.will_confirm, ..Course::default() }
    }
}

/// Restores or tests the VMs, or shows the plan.
pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let api::BulkRestoreRequest { group, mut vms, .. } = args.which.request();
    if let Some(path) = &args.map {
        let map = map::read(path)?;
        if !map.unused.is_empty() {
            output::note(format!(
                "these columns of the map are not used: {}",
                map.unused.join(", ")
            ));
        }
        vms = map.vms;
    }

    let mode = args.run_mode();
    let operator = args.connection.open()?;
    let request = api::BulkRestoreRequest {
        group,
        vms,
        hosts: args.to_host,
        before_unix_ms: args.before.unwrap_or_default(),
        before_change: args.before_change,
        last_clean: args.which.last_clean,
        test: args.test.is_some(),
        disks_only: args.test == Some(super::Check::Disks),
        will_confirm: mode.wait.wait && args.options.0.overwrite,
        options: args.options.0,
    };

    run_request(&operator, request, mode, json).await
}

/// Restores the VMs or rolls them back, or shows the plan.
pub(crate) async fn run_request<Request: BulkRequest>(
    operator: &Operator,
    request: Request,
    RunMode { dry_run, check, wait }: RunMode,
    json: bool,
) -> CommandResult {
    let WaitArgs { wait, timeout } = wait;
    if dry_run {
        let answer = operator.call(Request::plan_call(), &request).await;
        let answer = answer.map_err(|error| super::without_plan(check, error))?;
        let has_passed = has_passed(&answer.plan);

        if json {
            output::result(has_passed, &answer);
        } else {
            show(&answer.plan);
        }
        return Ok(super::exit_of_dry_run(check, has_passed));
    }

    let Course { is_test, is_instant, is_in_place, will_confirm } = request.course();
    if !is_test {
        warn_before(operator, &request).await?;
    }

    let started = operator.call(Request::start_call(), &request).await?;
    let restores = &started.plan.restores;
    let taken = restores.iter().filter(|restore| restore.state == PlannedState::Started);
    for point in taken.filter_map(|restore| restore.point.as_ref()) {
        eprintln!("{}", using(point));
    }

    if wait && is_instant {
        eprintln!(
            "waiting until no VM needs its recovery point any more. On Hyper-V, shut each VM down \
             once when its disks are copied: `outrider instant finish` says when"
        );
    }

    let job_ids = job_ids(&started.plan);
    if !wait {
        // No job is left whose success could finish the command.
        if is_in_place && restores.iter().all(is_settled) {
            confirm(operator, job_ids).await;
        }
        return Ok(begun(&started, json));
    }

    let exit = follow(operator, started.plan, timeout, json).await?;
    if will_confirm && exit == ExitCode::SUCCESS {
        confirm(operator, job_ids).await;
    }
    Ok(exit)
}

/// Without this, a repetition leaves the VMs alone, which does no harm.
async fn confirm(operator: &Operator, job_ids: Vec<String>) {
    let request = api::ConfirmedRestores { job_ids };

    if let Err(error) = operator.call(api::restore_calls::confirm_bulk(), &request).await {
        output::note(format!(
            "the coordinators have not recorded that this command has succeeded, so repeating it \
             may restore nothing: {error}"
        ));
    }
}

fn job_ids(plan: &api::BulkRestorePlan) -> Vec<String> {
    let jobs = plan.restores.iter().filter_map(|restore| restore.job.as_ref());

    jobs.map(|job| job.job_id.clone()).collect()
}

/// Prints the warnings of the plan before any job exists.
async fn warn_before<Request: BulkRequest>(
    operator: &Operator,
    request: &Request,
) -> Result<(), CommandError> {
    let plan = operator.call(Request::plan_call().with(api::SKIP_PREVIEW), request).await?.plan;

    for (text, vms) in by_text(&plan, |restore| &restore.warnings) {
        output::note(format!("{}: {text}", listed(&vms)));
    }
    Ok(())
}

fn is_settled(restore: &api::PlannedRestore) -> bool {
    matches!(restore.state, PlannedState::There | PlannedState::LeftOut)
}

fn is_blocked(restore: &api::PlannedRestore) -> bool {
    restore.state == PlannedState::Blocked
}

fn is_unchecked(restore: &api::PlannedRestore) -> bool {
    !restore.unchecked.is_empty()
}

fn has_passed(plan: &api::BulkRestorePlan) -> bool {
    !plan.restores.iter().any(|restore| is_blocked(restore) || is_unchecked(restore))
}

fn show(plan: &api::BulkRestorePlan) {
    let rows = plan.restores.iter().map(|restore| {
        let place = match (restore.folder.as_str(), restore.volume.as_str()) {
            ("", volume) => output::or_dash(volume),
            (folder, _) => folder.to_owned(),
        };
        let taken = restore.point.as_ref().map_or(0, |point| point.taken_unix_ms);
        let mut state = restore.state.as_str().to_owned();
        if is_unchecked(restore) {
            state.push_str(", unchecked");
        }
        [
            restore.order.map_or_else(|| "-".to_owned(), |order| order.to_string()),
            restore.vm_name.clone(),
            output::time(taken),
            output::or_dash(&restore.host),
            place,
            restore.name.clone(),
            output::bytes(restore.needed_bytes),
            restore.outline.as_ref().map_or("-", |outline| &outline.intent).to_owned(),
            state,
        ]
    });
    let headers = ["order", "vm", "point", "host", "place", "name", "up to", "intent", "what"];
    output::right(output::table(headers, rows.collect()), &[0, 6]).print();

    if !plan.volumes.is_empty() {
        let rows = plan.volumes.iter().map(|volume| {
            [
                volume.host.clone(),
                volume.path.clone(),
                volume.vms.to_string(),
                output::bytes(volume.needed_bytes),
                output::bytes(volume.free_bytes),
            ]
        });
        let headers = ["host", "volume", "vms", "need up to", "free"];
        println!();
        output::right(output::table(headers, rows.collect()), &[2, 3, 4]).print();
    }

    for restore in &plan.restores {
        let vm = restore.point.as_ref().map_or("", |point| &point.vm);
        let outline_lines = |outline| job::outline_lines(outline, vm, &restore.vm_name);
        for (label, text) in restore.outline.iter().flat_map(outline_lines) {
            if REPEATED_LINES.contains(&label) {
                let line = format!("{label:<9} {}: {text}", restore.vm_name);
                println!("{line}");
            }
        }

        if let Some(effects) = &restore.effects {
            one::show_effects(effects, &format!("{}: ", restore.vm_name));
        }
    }
    for (text, vms) in by_text(plan, |restore| &restore.warnings) {
        println!("warning   {}: {text}", listed(&vms));
    }
    remarks(plan);
}

/// Prints remarks and obstacles, each once for all VMs that have it.
fn remarks(plan: &api::BulkRestorePlan) {
    let warnings = by_text(plan, |restore| &restore.warnings);
    for (text, vms) in by_text(plan, |restore| &restore.remarks) {
        if plan.restores.iter().any(|restore| restore.unchecked == text) {
            println!("unchecked {}: {text}", listed(&vms));
        } else if !warnings.contains_key(text) {
            println!("note      {}: {text}", listed(&vms));
        }
    }
    for (text, vms) in by_text(plan, |restore| &restore.obstacles) {
        println!("obstacle  {}: {text}", listed(&vms));
    }

    let blocked = plan.restores.iter().filter(|restore| is_blocked(restore)).count();
    if blocked > 0 {
        println!("{blocked} of {} VMs need a decision and are not restored", plan.restores.len());
    }
    let unchecked = plan.restores.iter().filter(|restore| is_unchecked(restore)).count();
    if unchecked > 0 {
        println!("{unchecked} of {} VMs were not checked", plan.restores.len());
    }
}

/// The names of the VMs that have each text.
fn by_text(
    plan: &api::BulkRestorePlan,
    texts: fn(&api::PlannedRestore) -> &Vec<String>,
) -> BTreeMap<&str, Vec<&str>> {
    let mut vms: BTreeMap<&str, Vec<&str>> = BTreeMap::new();

    for restore in &plan.restores {
        for text in texts(restore) {
            vms.entry(text).or_default().push(&restore.vm_name);
        }
    }
    vms
}

fn listed(vms: &[&str]) -> String {
    match vms.get(..NAMED) {
        Some(first) if vms.len() > NAMED + 1 => {
            format!("{} and {} more", first.join(", "), vms.len() - NAMED)
        }
        _ => vms.join(", "),
    }
}

/// Shows the jobs that were started. Fails if a VM needs a decision.
fn begun(started: &api::StartedRestores, json: bool) -> ExitCode {
    let plan = &started.plan;
    let ok = !plan.restores.iter().any(is_blocked);
    if json {
        output::result(ok, started);
    } else {
        let rows = plan.restores.iter().map(|restore| {
            let job = restore.job.as_ref().map(|job| job.job_id.clone());
            [
                restore.vm_name.clone(),
                restore.name.clone(),
                output::or_dash(&restore.host),
                restore.state.as_str().to_owned(),
                output::or_dash(&job.unwrap_or_default()),
            ]
        });
        output::table(["vm", "name", "host", "what", "job"], rows.collect()).print();
        remarks(plan);
        eprintln!("follow with `outrider job watch`");
    }
    if ok { ExitCode::SUCCESS } else { ExitCode::from(Exit::Failed as u8) }
}

/// Waits for all jobs, and prints how each VM ended.
async fn follow(
    operator: &Operator,
    mut plan: api::BulkRestorePlan,
    timeout: Option<Duration>,
    json: bool,
) -> CommandResult {
    if !json {
        remarks(&plan);
    }

    let ids = job_ids(&plan);
    // Without ids, all jobs of the fabric would be followed.
    let watched = if ids.is_empty() {
        job::Watched::default()
    } else {
        job::watch_started(operator, &ids, timeout, json).await?
    };
    for restore in &mut plan.restores {
        let Some(job) = &mut restore.job else { continue };
        if let Some(last) = watched.seen.iter().find(|seen| seen.job_id == job.job_id) {
            job.clone_from(last);
        }
    }

    let is_done = |restore: &api::PlannedRestore| match &restore.job {
        Some(job) => job.has_succeeded(),
        None => !is_blocked(restore),
    };
    let ok = watched.stopped.is_none() && plan.restores.iter().all(is_done);
    if json {
        output::result(ok, &api::StartedRestores { jobs: watched.seen, plan });
    } else {
        output::table(["vm", "name", "host", "result", "took", "why"], results(&plan)).print();
        for job in plan.restores.iter().flat_map(|restore| &restore.job) {
            for (label, text) in job::way_back_lines(job) {
                println!("{label:<9} {}: {text}", job.vm_name);
            }
        }
    }

    Ok(match watched.stopped {
        Some(code) => ExitCode::from(code),
        None if ok => ExitCode::SUCCESS,
        None => ExitCode::from(Exit::Failed as u8),
    })
}

fn results(plan: &api::BulkRestorePlan) -> Vec<[String; 6]> {
    plan.restores.iter().map(result_row).collect()
}

fn result_row(restore: &api::PlannedRestore) -> [String; 6] {
    let row = |host: &str, result: &str, took: &str, why: &str| {
        [restore.vm_name.as_str(), restore.name.as_str(), host, result, took, why]
            .map(output::or_dash)
    };
    let Some(job) = &restore.job else {
        return row(&restore.host, restore.state.as_str(), "", &restore.obstacles.join("; "));
    };

    // The job may have followed its VM to another host than the planned one.
    let host = job.attempts.last().map_or(&restore.host, |attempt| &attempt.host);
    let started_ms =
        job.attempts.first().map_or(job.ended_unix_ms, |attempt| attempt.started_unix_ms);
    let took = output::millis(job.ended_unix_ms.saturating_sub(started_ms));

    let why = if !job.warnings.is_empty() && (job.reason.is_empty() || job.has_succeeded()) {
        format!("{} warnings: `outrider job show {}`", job.warnings.len(), job.job_id)
    } else {
        job.reason.clone()
    };
    row(host, &job.state, &took, &why)
}

/// Refuses options that mean one VM, or nothing for a test.
pub(super) fn check(args: &Args) -> Result<(), CommandError> {
    let options = &args.options.0;
    if args.offline.is_requested() {
        return Err(CommandError::usage("without coordinators, one VM is restored at a time")
            .hint("Use --point or one --vm with --offline."));
    }
    if !options.replace.is_empty() && (args.which.is_several() || args.map.is_some()) {
        return Err(CommandError::usage(
            "--replace names one VM, so only one can be restored with it",
        ));
    }

    let has_vm_options = !options.name.is_empty()
        || options.overwrite
        || !options.replace.is_empty()
        || options.keep_guid
        || options.connect
        || options.power_on
        || options.highly_available
        || options.instant
        || options.boot_check_seconds > 0;
    if args.test.is_some() && has_vm_options {
        return Err(CommandError::usage("a test restore makes a VM of its own and removes it").hint(
            "Leave out all but --point, --vm, --group or --map, --before, --to-host, --to, --dry-run and --wait.",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remark_about_many_vms_names_a_few() {
        assert_eq!(listed(&["a", "b", "c", "d"]), "a, b, c, d");
        assert_eq!(listed(&["a", "b", "c", "d", "e"]), "a, b, c and 2 more");
    }

    #[test]
    fn each_vm_has_a_line_with_its_result() {
        let restore = |name: &str, state, job| api::PlannedRestore {
            vm_name: name.into(),
            name: name.into(),
            state,
            obstacles: vec!["no recovery point".into()],
            job,
            ..api::PlannedRestore::default()
        };
        let job = api::Job {
            state: "failed".into(),
            reason: "the volume is full".into(),
            attempts: vec![api::JobAttempt {
                host: "hv2".into(),
                started_unix_ms: 1_000,
                ..api::JobAttempt::default()
            }],
            ended_unix_ms: 3_500,
            ..api::Job::default()
        };
        let restores = vec![
            restore("web", PlannedState::Started, Some(job)),
            restore("db", PlannedState::Blocked, None),
        ];
        let rows = results(&api::BulkRestorePlan { restores, volumes: Vec::new() });
        assert_eq!(rows[0], ["web", "web", "hv2", "failed", "2.5 s", "the volume is full"]);
        assert_eq!(rows[1], ["db", "db", "-", "blocked", "-", "no recovery point"]);
    }
}
