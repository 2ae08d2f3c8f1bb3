//! The levels that run as jobs on hosts: source, restore and boot. The coordinators record their
//! results, also if the command is interrupted.

use clap::{ArgGroup, Args};
use outrider_api as api;
use outrider_client::Operator;
use outrider_proto::workload::WorkloadAction;
use outrider_terminal::CommandError;

use super::{Finding, Points, stored};
use crate::connect::Connection;
use crate::job;
use crate::which::PointArgs;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("vms").required(true)))]
pub(crate) struct Source {
    /// A VM (name or id)
    #[arg(long, group = "vms")]
    vm: Option<String>,
    /// All VMs of a protection group
    #[arg(long, group = "vms")]
    group: Option<String>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(crate) struct Test {
    #[command(flatten)]
    points: Points,
    /// A host for the test VMs; may be given several times. Without it, the hosts of their cluster
    #[arg(long, value_name = "HOST")]
    to_host: Vec<String>,
    /// A folder on these hosts; without it, the host chooses a volume
    #[arg(long = "to", value_name = "DIR")]
    folder: Option<String>,
}

/// Runs consistency checks.
pub(super) async fn source(args: Source, json: bool) -> Result<Vec<Finding>, CommandError> {
    let operator = args.connection.open()?;
    let request = api::BackupRequest {
        vm: args.vm.unwrap_or_default(),
        group: args.group.unwrap_or_default(),
        kind: api::BackupKind::ConsistencyCheck,
        ..api::BackupRequest::default()
    };
    let began = operator.call(api::job_calls::back_up(), &request).await?;
    let mut findings = results(&operator, &began.jobs, "source", json).await?;
    findings.extend(began.skipped.into_iter().map(|vm| Finding::unchecked(vm.name, &vm.reason)));
    Ok(findings)
}

/// Runs test restores.
pub(super) async fn test(args: Test, boot: bool, json: bool) -> Result<Vec<Finding>, CommandError> {
    let action = if boot { WorkloadAction::RestoreVm } else { WorkloadAction::TestRestore };
    let (operator, which) = args.points.open(Some(action)).await?;
    let as_test = |which: &PointArgs| api::BulkRestoreRequest {
        hosts: args.to_host.clone(),
        test: true,
        disks_only: !boot,
        ..which.request()
    };
    let (point, mut findings) = stored::newest(&operator, &which, as_test(&which)).await?;
    if point.is_empty() {
        return Ok(findings);
    }
    let folder = args.folder.unwrap_or_default();
    let request = api::BulkRestoreRequest {
        options: api::RestoreRequest { folder, ..api::RestoreRequest::default() },
        ..as_test(&PointArgs { point, ..PointArgs::default() })
    };
    let mut jobs = Vec::new();
    for planned in operator.call(api::restore_calls::start_bulk(), &request).await?.plan.restores {
        let wanted = planned.point.unwrap_or_default().point_id;
        // A test restore that was running already may be of another point.
        match planned.job.filter(|job| job.point_id == wanted) {
            Some(job) => jobs.push(job),
            None => {
                let why =
                    if planned.obstacles.is_empty() { planned.remarks } else { planned.obstacles };
                findings.push(Finding::unchecked(planned.vm_name, &why.join("; ")));
            }
        }
    }
    findings.extend(results(&operator, &jobs, if boot { "boot" } else { "restore" }, json).await?);
    Ok(findings)
}

/// Waits for jobs, and returns what the coordinators have recorded for them at this level.
async fn results(
    operator: &Operator,
    jobs: &[api::Job],
    level: &str,
    json: bool,
) -> Result<Vec<Finding>, CommandError> {
    let ids: Vec<String> = jobs.iter().map(|job| job.job_id.clone()).collect();
    let mut findings = Vec::new();
    // Without ids, all jobs would be watched.
    if ids.is_empty() {
        return Ok(findings);
    }
    let watched = job::watch(operator, &ids, None, json).await?;
    if watched.stopped.is_some() {
        return Err(CommandError::unfinished("interrupted; the jobs continue")
            .hint("`outrider verify report` shows their results when they have ended."));
    }
    for job in watched.seen {
        let mut checks = operator.points(&job.vm).await?.into_iter().flat_map(|p| p.verified);
        let (took_ms, failure) =
            match checks.find(|v| v.level == level && v.by.ends_with(&job.job_id)) {
                Some(check) => (check.took_ms, check.failure),
                None if job.has_succeeded() => {
                    let next = "try again if `outrider vm show` lists it among the actions";
                    (0, format!("not checked: job {} did not test this level; {next}", job.job_id))
                }
                None => (0, job::failure(&job).sentence()),
            };
        findings.push(Finding { vm_name: job.vm_name, point_id: job.point_id, took_ms, failure });
    }
    Ok(findings)
}
