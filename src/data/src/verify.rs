//! `outrider verify`

mod on_hosts;
mod report;
mod stored;

use std::process::ExitCode;
use std::time::Instant;

use clap::{Args, Subcommand};
use outrider_api as api;
use outrider_client::Operator;
use outrider_proto::workload::WorkloadAction;
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;

use super::connect::Connection;
use super::which::PointArgs;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Check that enough storage nodes list every page and chunk; reads no disk data
    Presence(Points),
    /// Let the storage nodes read all replicas, and repair damaged ones from good ones
    Content(Points),
    /// Read the VM's disks in full and compare them with storage; makes a new recovery point
    Source(on_hosts::Source),
    /// Restore a test VM without starting it, and remove it
    Restore(on_hosts::Test),
    /// Restore a test VM without a network, see it boot, and remove it
    Boot(on_hosts::Test),
    /// Show the last results and the measured restore times, or write them as a signed report
    Report(report::Report),
    /// Check that a report is unchanged and was signed by the fabric
    Signature(report::Signature),
}

#[derive(Debug, Args)]
pub(super) struct Points {
    #[command(flatten)]
    which: PointArgs,
    /// The latest points of all VMs that have one
    #[arg(long, group = "which", conflicts_with_all = ["point", "vm", "group"])]
    all: bool,
    #[command(flatten)]
    connection: Connection,
}

impl Points {
    /// `--all` takes the workloads whose kind has the action, if the check needs one.
    async fn open(
        mut self,
        action: Option<WorkloadAction>,
    ) -> Result<(Operator, PointArgs), CommandError> {
        let purpose = api::ReadPurpose::new(api::ReadAction::Verify, "");
        let operator = self.connection.reading(purpose).open()?;
        if self.all {
            let vms = backed_up_workloads(&operator, action).await?;
            if vms.is_empty() {
                return Err(CommandError::new("the fabric has no recovery points to verify")
                    .hint("Make one with `outrider backup run`."));
            }
            self.which.vm = vms;
        }
        Ok((operator, self.which))
    }
}

/// The ids of the workloads that have a recovery point, and whose kind has the action.
async fn backed_up_workloads(
    operator: &Operator,
    action: Option<WorkloadAction>,
) -> Result<Vec<String>, CommandError> {
    let is_wanted = |point: &api::RecoveryPoint| {
        !point.is_log() && action.is_none_or(|action| point.workload_kind().supports(action))
    };
    let mut query = api::LastPointQuery { limit: api::MAX_PAGE_SIZE, after: String::new() };
    let mut vms = Vec::new();
    loop {
        let page = operator.call(api::point_calls::list_last(), &query).await?;
        vms.extend(page.points.into_iter().filter(is_wanted).map(|point| point.vm));

        let Some(next) = page.next else { break };
        query.after = next;
    }

    vms.sort();
    Ok(vms)
}

/// The result for one recovery point.
#[derive(Debug, Default, Serialize)]
struct Finding {
    vm_name: String,
    point_id: String,
    took_ms: u64,
    /// Empty if the point passed.
    failure: String,
}

impl Finding {
    fn unchecked(vm_name: String, why: &str) -> Self {
        Self { vm_name, failure: format!("not checked: {why}"), ..Self::default() }
    }
}

#[derive(Serialize)]
struct VerifyOutput<'a> {
    level: &'a str,
    took_ms: u64,
    points: &'a [Finding],
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    let began = Instant::now();
    let (level, findings) = match command {
        Command::Presence(points) => ("presence", stored::run(points, false, json).await?),
        Command::Content(points) => ("content", stored::run(points, true, json).await?),
        Command::Source(args) => ("source", on_hosts::source(args, json).await?),
        Command::Restore(args) => ("restore", on_hosts::test(args, false, json).await?),
        Command::Boot(args) => ("boot", on_hosts::test(args, true, json).await?),
        Command::Report(args) => return report::make(args, json).await,
        Command::Signature(args) => return report::check(args, json).await,
    };
    let passed = findings.iter().filter(|finding| finding.failure.is_empty()).count();
    let (ok, took_ms) = (passed > 0 && passed == findings.len(), millis_since(began));
    if json {
        output::result(ok, &VerifyOutput { level, took_ms, points: &findings });
    } else {
        let rows = findings.iter().map(|f| {
            let (vm, point) = (output::or_dash(&f.vm_name), output::or_dash(&f.point_id));
            [vm, point, output::millis(f.took_ms), verdict(&f.failure)]
        });
        let table = output::table(["vm", "point", "took", level], rows.collect());
        output::right(table, &[2]).print();
        println!("{passed} of {} passed in {}", findings.len(), output::millis(took_ms));
    }
    Ok(if ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// A result in words.
pub(super) fn verdict(failure: &str) -> String {
    if failure.is_empty() { "passed".to_owned() } else { format!("FAILED: {failure}") }
}

fn millis_since(began: Instant) -> u64 {
    u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX)
}
