//! `outrider job cancel`

use std::process::ExitCode;

use outrider_api as api;
use outrider_client::Operator;
use outrider_terminal::{CommandError, CommandResult, output};

use crate::connect::Connection;
use crate::show;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Job ids
    #[arg(value_name = "JOB", required_unless_present = "group")]
    jobs: Vec<String>,
    /// Instead of ids: the unfinished backups and restores of this protection group's VMs
    #[arg(long, conflicts_with = "jobs")]
    group: Option<String>,
    /// With --group: only jobs of this kind
    #[arg(long, conflicts_with = "jobs", value_parser = ["backup", "restore"])]
    kind: Option<String>,
    #[command(flatten)]
    connection: Connection,
}

/// A job that cannot be cancelled does not spare the others. It decides the exit code.
pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let operator = args.connection.open()?;
    let is_one_job = args.jobs.len() == 1;
    let ids = match &args.group {
        Some(group) => unfinished_jobs(&operator, group, args.kind.as_deref()).await?,
        None => args.jobs,
    };

    let mut cancelled_jobs: Vec<api::Job> = Vec::new();
    let mut first_failure = None;
    for id in ids {
        // A restore that is cancelled twice ends before its host is clean.
        if cancelled_jobs.iter().any(|job| outrider_client::begins(&job.job_id, &id)) {
            continue;
        }

        let cancel = api::job_calls::cancel().of(&id);
        match operator.call(cancel, &()).await.map_err(CommandError::from) {
            Ok(answer) => cancelled_jobs.push(answer.job),
            Err(error) if is_one_job => return Err(error),
            Err(_) if args.group.is_some() && has_ended_meanwhile(&operator, &id).await => {}
            Err(error) => {
                first_failure.get_or_insert(error.exit());
                output::error_block(error.during(format!("job {id} was not cancelled")));
            }
        }
    }

    if json {
        output::result(first_failure.is_none(), &api::JobList::new(cancelled_jobs));
    } else if !cancelled_jobs.is_empty() {
        super::show(&cancelled_jobs);
    } else if first_failure.is_none() {
        println!("the group has no job to cancel");
    }
    Ok(first_failure.map_or(ExitCode::SUCCESS, |exit| ExitCode::from(exit as u8)))
}

/// The queued jobs come first, or they would start in the slots of the running ones.
async fn unfinished_jobs(
    operator: &Operator,
    group: &str,
    kind: Option<&str>,
) -> Result<Vec<String>, CommandError> {
    let group =
        show::named("protection group", group, operator.groups().await?, |group| &group.name)?;
    let is_wanted = |job: &api::Job| {
        ["backup", "restore"].contains(&job.kind.as_str())
            && kind.is_none_or(|kind| job.kind == kind)
    };

    let mut ids = Vec::new();
    for state in ["pending", "running"] {
        let query = api::JobQuery {
            group: group.group_id.clone(),
            state: state.to_owned(),
            ..api::JobQuery::default()
        };
        let jobs = operator.jobs(query).await?;
        ids.extend(jobs.into_iter().filter(is_wanted).map(|job| job.job_id));
    }
    Ok(ids)
}

async fn has_ended_meanwhile(operator: &Operator, id: &str) -> bool {
    operator.job(id).await.is_ok_and(|job| job.has_ended())
}
