//! `outrider restore` and `outrider rollback` of one VM.

use outrider_api as api;
use outrider_api::call::Endpoint;
use outrider_client::Operator;
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;

use super::{RunMode, exit_of_dry_run, without_plan};
use crate::job;
use crate::warnings::announce;

/// A restore or a rollback, with its calls.
pub(crate) trait SingleRequest: Serialize + Sized {
    fn plan_call() -> Endpoint<Self, api::RestorePlanAnswer>;
    fn start_call() -> Endpoint<Self, api::JobAnswer>;
    fn set_point(&mut self, point_id: String);
}

impl SingleRequest for api::RestoreRequest {
    fn plan_call() -> Endpoint<Self, api::RestorePlanAnswer> {
        api::restore_calls::plan()
    }

    fn start_call() -> Endpoint<Self, api::JobAnswer> {
        api::restore_calls::start()
    }

    fn set_point(&mut self, point_id: String) {
        self.point_id = point_id;
        self.last_clean = false;
    }
}

impl SingleRequest for api::RollbackRequest {
    fn plan_call() -> Endpoint<Self, api::RestorePlanAnswer> {
        api::rollback_calls::plan()
    }

    fn start_call() -> Endpoint<Self, api::JobAnswer> {
        api::rollback_calls::start()
    }

    fn set_point(&mut self, point_id: String) {
        self.point_id = point_id;
        self.last_clean = false;
    }
}

/// Restores the VM or rolls it back, or shows the plan.
pub(crate) async fn run<Request: SingleRequest>(
    operator: &Operator,
    request: Request,
    RunMode { dry_run, check, wait }: RunMode,
    json: bool,
) -> CommandResult {
    if !dry_run {
        let job = start(operator, request).await?;
        return job::report(operator, api::JobList::new(vec![job]), wait, json).await;
    }

    let answer = operator.call(Request::plan_call(), &request).await;
    let answer = answer.map_err(|error| without_plan(check, error))?;
    let has_passed = answer.plan.obstacles.is_empty() && answer.plan.unchecked.is_empty();

    if json {
        output::result(has_passed, &answer);
    } else {
        show(&answer.plan);
    }
    Ok(exit_of_dry_run(check, has_passed))
}

/// First says which point the job takes, and binds the request to it. Warns of damage then: the job
/// fails only when it reaches the lost data.
pub(super) async fn start<Request: SingleRequest>(
    operator: &Operator,
    mut request: Request,
) -> Result<api::Job, CommandError> {
    let plan = operator.call(Request::plan_call().with(api::SKIP_PREVIEW), &request).await?.plan;

    announce(plan.point.as_ref());
    plan.warnings.iter().for_each(output::note);

    if let Some(point) = plan.point {
        request.set_point(point.point_id);
    }
    Ok(operator.call(Request::start_call(), &request).await?.job)
}

fn show(plan: &api::RestorePlan) {
    let taken = plan.point.as_ref().map_or(0, |point| point.taken_unix_ms);
    let id = plan.point.as_ref().map_or("-", |point| &point.point_id);
    println!("point     {} ({id})", output::time(taken));
    let is_rollback = plan.outline.as_ref().is_some_and(|outline| outline.intent == "rollback");
    if is_rollback {
        println!("vm        {} on {}", plan.name, plan.host);
    } else {
        println!("restores  {} on {}", plan.name, plan.host);
        println!("replaces  {}", output::or_dash(&plan.replaces));
    }
    println!("disks     {}", output::bytes(plan.disk_bytes));

    let vm = plan.point.as_ref().map_or("", |point| &point.vm);
    let name_in_point = plan.point.as_ref().map_or(&plan.name, |point| &point.vm_name);
    let vm_name = if plan.replaces.is_empty() { name_in_point } else { &plan.replaces };
    let outline_lines = |outline| job::outline_lines(outline, vm, vm_name);
    for (label, text) in plan.outline.iter().flat_map(outline_lines) {
        println!("{label:<9} {text}");
    }
    if plan.expected_ms > 0 && !is_rollback {
        println!("takes     about {}", output::millis(plan.expected_ms));
    }
    if let Some(effects) = &plan.effects {
        show_effects(effects, "");
    }
    for remark in &plan.remarks {
        let label = if *remark == plan.unchecked {
            "unchecked"
        } else if plan.warnings.contains(remark) {
            "warning"
        } else {
            "note"
        };
        println!("{label:<9} {remark}");
    }
    for obstacle in &plan.obstacles {
        println!("obstacle  {obstacle}");
    }
}

/// Prints what the host would do, with `prefix` before each subject.
pub(super) fn show_effects(effects: &api::RestoreEffects, prefix: &str) {
    let line = |label: &str, text: String| {
        println!("{label:<9} {prefix}{text}");
    };
    for api::PlannedFile { path, action, reason } in &effects.files {
        line(action, format!("{path}: {reason}"));
    }
    for api::DiskConversion { disk, from, to } in &effects.conversions {
        line("convert", format!("disk {disk}, the {from}, becomes a {to}"));
    }
    for api::MissingResource { kind, name, prevents_start, remedy } in &effects.missing {
        let effect = if *prevents_start { ", without which the VM cannot start" } else { "" };
        line("missing", format!("{kind} {name}{effect}: {remedy}"));
    }
}
