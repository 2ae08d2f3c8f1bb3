//! `outrider target policy`

use std::process::ExitCode;

use clap::{Args, Subcommand};
use outrider_api::targets::{CopyPolicy, CopyPolicyChange};
use outrider_client::Operator;
use outrider_proto::rpc;
use outrider_settings::retention::RetentionRule;
use outrider_settings::target::CopyPolicyChanges;
use outrider_terminal::output::ListEdit;
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;

use super::losses;
use super::text;
use crate::connect::Connection;
use crate::show;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Copy the recovery points of a group to a target, beginning with those that exist
    Add {
        #[command(flatten)]
        policy: PolicyArgs,
        /// The target
        #[arg(long, value_name = "TARGET", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        to: String,
        #[command(flatten)]
        settings: CopyPolicyChanges,
    },
    /// Change a copy policy
    Edit {
        #[command(flatten)]
        policy: PolicyArgs,
        #[command(flatten)]
        settings: CopyPolicyChanges,
        /// Accept that the schedule loses the rules that are not given again
        #[arg(long)]
        replace: bool,
    },
    /// Remove a copy policy. Its copies stay on the target, and no longer expire
    Remove(PolicyArgs),
    /// List the copy policies
    List(Connection),
    /// Show a copy policy
    Show {
        /// Its name
        name: String,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Debug, Args)]
pub(crate) struct PolicyArgs {
    /// Name of the policy
    name: String,
    /// Only show the result and the estimated usage
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct PolicyList {
    policies: Vec<CopyPolicy>,
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    let (policy, request) = match command {
        Command::Add { policy, to: target, mut settings } => {
            let (group, changes) = (
                settings.group.take().unwrap_or_default(),
                settings.into_request(RetentionRule::default()),
            );
            (
                policy,
                rpc::ChangeCopyPolicyRequest {
                    target,
                    group,
                    changes: Some(changes),
                    ..Default::default()
                },
            )
        }
        Command::Edit { policy, settings, replace } => {
            let old = find(&policy.connection.open()?, &policy.name).await?;
            if let Some(new) = &settings.schedule {
                ListEdit { option: "--schedule", old: &old.schedule, new, kind: |_| "" }
                    .accept("--replace", replace || policy.dry_run)?;
            }

            let changes = Some(settings.into_request(old.keep.unwrap_or_default().into()));
            (policy, rpc::ChangeCopyPolicyRequest { changes, ..Default::default() })
        }
        Command::Remove(policy) => {
            (policy, rpc::ChangeCopyPolicyRequest { remove: true, ..Default::default() })
        }
        Command::List(connection) => return list(&connection, json).await,
        Command::Show { name, connection } => {
            let policy = find(&connection.open()?, &name).await?;
            show::print(json, ("policy", CopyPolicy::from(&policy)), text::policy(&policy));
            return Ok(ExitCode::SUCCESS);
        }
    };
    change(policy, request, json).await
}

async fn change(
    args: PolicyArgs,
    request: rpc::ChangeCopyPolicyRequest,
    json: bool,
) -> CommandResult {
    let (PolicyArgs { name, dry_run, connection }, remove) = (args, request.remove);
    let request = rpc::ChangeCopyPolicyRequest { policy: name.clone(), dry_run, ..request };
    let operator = connection.open()?;
    let reply = operator.change_copy_policy(request).await?;
    losses::warn(reply.copy_loss.as_ref().filter(|_| !json));

    if json {
        output::result(true, &CopyPolicyChange::from(&reply));
    } else if remove {
        let done = if dry_run { "would be removed" } else { "is removed" };
        eprintln!(
            "copy policy {name:?} {done}; its copies stay until `outrider target delete-points` \
             names them"
        );
    } else {
        let estimates = [
            ("expiring copies", reply.expiring.to_string()),
            ("queued, about", text::usage(reply.first_copy)),
            ("each day, about", text::usage(reply.daily)),
        ];
        println!("{}", output::fields(reply.policy.iter().flat_map(text::policy).chain(estimates)));
        if dry_run {
            eprintln!("nothing was changed");
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn list(connection: &Connection, json: bool) -> CommandResult {
    let policies = all(&connection.open()?).await?;
    if json {
        output::result(true, &PolicyList { policies: outrider_api::list(&policies) });
    } else {
        println!(
            "{}",
            output::table(text::POLICY_HEADERS, policies.iter().map(text::policy_row).collect())
        );
    }
    Ok(ExitCode::SUCCESS)
}

async fn find(operator: &Operator, name: &str) -> Result<rpc::CopyPolicy, CommandError> {
    show::named("target policy", name, all(operator).await?, |policy| &policy.name)
}

async fn all(operator: &Operator) -> Result<Vec<rpc::CopyPolicy>, CommandError> {
    Ok(operator.targets("").await?.targets.into_iter().flat_map(|target| target.policies).collect())
}
