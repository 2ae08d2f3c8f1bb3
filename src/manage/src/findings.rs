//! `outrider scan findings | dismiss` and `outrider point mark`.

use std::process::ExitCode;

use clap::{ArgGroup, Args};
use outrider_api as api;
use outrider_terminal::CommandResult;
use outrider_terminal::output::{self, time};

use crate::connect::Connection;

#[derive(Debug, Args)]
pub(crate) struct FindingsArgs {
    /// Only the findings of this VM (name or id)
    #[arg(long)]
    vm: Option<String>,
    /// Only those of the VMs of this protection group
    #[arg(long)]
    group: Option<String>,
    /// Only those that this recovery point has
    #[arg(long)]
    point: Option<String>,
    /// Only those of this rule
    #[arg(long)]
    rule: Option<String>,
    /// Also the dismissed ones
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("which").required(true)))]
pub(crate) struct DismissArgs {
    /// Ids of findings, as `outrider scan findings` shows them
    #[arg(value_name = "FINDING", group = "which")]
    findings: Vec<String>,
    /// All present findings of this rule
    #[arg(long, group = "which")]
    rule: Option<String>,
    /// With --rule: only those of this VM (name or id)
    #[arg(long, conflicts_with = "findings")]
    vm: Option<String>,
    /// Why they are harmless, or settled; it stays with the findings and in the audit log
    #[arg(long, value_name = "TEXT", required_unless_present = "undo")]
    reason: Option<String>,
    /// Open dismissed findings again
    #[arg(long, conflicts_with = "reason")]
    undo: bool,
    /// Also if a repaired VM's old recovery points and copies still have the finding
    #[arg(long, conflicts_with = "undo")]
    accept_infected: bool,
    /// Show what would be done, and do nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("mark").required(true)))]
pub struct MarkArgs {
    /// Ids of recovery points, as `outrider point list` shows them
    #[arg(required = true, value_name = "POINT")]
    points: Vec<String>,
    /// They count as infected, and so do the later points of their VMs
    #[arg(long, group = "mark")]
    suspect: bool,
    /// You vouch for them, whatever a scan could not read and whatever they follow
    #[arg(long, group = "mark")]
    clean: bool,
    /// Remove their marks
    #[arg(long, group = "mark")]
    clear: bool,
    /// Why; it stays with the points and in the audit log
    #[arg(long, value_name = "TEXT", required_unless_present = "clear")]
    reason: Option<String>,
    /// Show what would be done, and do nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn list(args: FindingsArgs, json: bool) -> CommandResult {
    let operator = args.connection.open()?;
    let mut query = api::FindingQuery {
        vm: args.vm.unwrap_or_default(),
        group: args.group.unwrap_or_default(),
        point: args.point.unwrap_or_default(),
        rule: args.rule.unwrap_or_default(),
        with_dismissed: args.all,
        limit: api::MAX_PAGE_SIZE,
        ..api::FindingQuery::default()
    };

    let mut all = operator.call(api::finding_calls::list(), &query).await?;
    while let Some(next) = all.next.take() {
        query.after = next;
        let page = operator.call(api::finding_calls::list(), &query).await?;
        all.findings.extend(page.findings);
        all.next = page.next;
    }

    if json {
        output::result(true, &all);
        return Ok(ExitCode::SUCCESS);
    }
    if all.findings.is_empty() {
        println!("no open findings; `outrider point list` shows which points were scanned");
    } else {
        print_findings(&all.findings);
    }
    if all.omitted_dismissed > 0 {
        output::note(format!("--all also lists the dismissed ones: {}", all.omitted_dismissed));
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn print_findings(findings: &[api::Finding]) {
    let point = |point: &api::FindingPoint| {
        let id = point.point_id.get(..8).unwrap_or_default();
        let remark = if point.is_listed { "" } else { ", gone" };
        format!("{id} ({}{remark})", time(point.taken_unix_ms))
    };

    let rows = findings.iter().map(|finding| {
        let file = match finding.path.as_str() {
            _ if finding.is_unlisted => "(further files, too many to list)",
            "" => "(not shown to your role)",
            path => path,
        };
        let state = match &finding.dismissal {
            Some(dismissal) => format!("dismissed by {}: {}", dismissal.by, dismissal.reason),
            None => "open".to_owned(),
        };
        [
            finding.finding_id.clone(),
            finding.vm_name.clone(),
            if finding.rule.is_empty() { "(several)".to_owned() } else { finding.rule.clone() },
            file.to_owned(),
            point(&finding.first_point),
            point(&finding.last_point),
            state,
        ]
    });

    let headers = ["finding", "vm", "rule", "file", "first point", "last point", "state"];
    output::table(headers, rows.collect()).print();
}

pub(crate) async fn dismiss(args: DismissArgs, json: bool) -> CommandResult {
    let request = api::DismissRequest {
        finding_ids: args.findings,
        rule: args.rule.unwrap_or_default(),
        vm: args.vm.unwrap_or_default(),
        reason: args.reason.unwrap_or_default(),
        undo: args.undo,
        accept_infected: args.accept_infected,
        dry_run: args.dry_run,
    };
    let effects = args.connection.open()?.call(api::finding_calls::dismiss(), &request).await?;

    let action = if args.undo { "findings opened again" } else { "findings dismissed" };
    Ok(print_effects(&effects, action, args.dry_run, json))
}

pub async fn mark(args: MarkArgs, json: bool) -> CommandResult {
    let (mark, action) = if args.suspect {
        (api::MarkKind::Suspect, "recovery points marked suspect")
    } else if args.clean {
        (api::MarkKind::Clean, "recovery points marked clean")
    } else {
        (api::MarkKind::Clear, "marks removed")
    };
    let request = api::MarkRequest {
        point_ids: args.points,
        mark,
        reason: args.reason.unwrap_or_default(),
        dry_run: args.dry_run,
    };

    let effects = args.connection.open()?.call(api::finding_calls::mark(), &request).await?;
    Ok(print_effects(&effects, action, args.dry_run, json))
}

fn print_effects(
    effects: &api::FindingEffects,
    action: &str,
    dry_run: bool,
    json: bool,
) -> ExitCode {
    if let Some(warning) = &effects.not_durable {
        output::note(warning);
    }
    if json {
        output::result(true, effects);
        return ExitCode::SUCCESS;
    }

    println!("{}{action}: {}", if dry_run { "dry run; " } else { "" }, effects.changed);
    if effects.released_points > 0 {
        println!("recovery points that retention may expire again: {}", effects.released_points);
    }
    if effects.needs_approval {
        println!("a second operator has to agree");
    }

    let rows = effects.vms.iter().map(|vm| {
        let last_clean = match &vm.last_clean {
            Some(point) => format!("{} ({})", point.point_id, time(point.taken_unix_ms)),
            None => "unknown".to_owned(),
        };
        [vm.vm_name.clone(), vm.open_findings.to_string(), last_clean]
    });
    if !effects.vms.is_empty() {
        output::table(["vm", "open findings", "last clean point"], rows.collect()).print();
    }
    ExitCode::SUCCESS
}
