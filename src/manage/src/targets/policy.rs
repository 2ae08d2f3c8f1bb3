//! `outrider target policy`

use std::process::ExitCode;

use clap::{Args, Subcommand};
use outrider_api as api;
use outrider_client::Operator;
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
    policies: Vec<api::CopyPolicy>,
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::Add { policy, to, settings } => add(policy, to, settings, json).await,
        Command::Edit { policy, settings, replace } => edit(policy, settings, replace, json).await,
        Command::Remove(policy) => remove(policy, json).await,
        Command::List(connection) => list(&connection, json).await,
        Command::Show { name, connection } => {
            let policy = find(&connection.open()?, &name).await?;
            show::print(json, ("policy", &policy), text::policy(&policy));
            Ok(ExitCode::SUCCESS)
        }
    }
}

async fn add(
    PolicyArgs { name, dry_run, connection }: PolicyArgs,
    target: String,
    mut settings: CopyPolicyChanges,
    json: bool,
) -> CommandResult {
    let group = settings.group.take().unwrap_or_default();
    let request = api::NewCopyPolicy { name, target, group, settings, dry_run };

    print(
        &connection.open()?.call(api::target_calls::add_policy(), &request).await?,
        dry_run,
        json,
    );
    Ok(ExitCode::SUCCESS)
}

async fn edit(
    PolicyArgs { name, dry_run, connection }: PolicyArgs,
    settings: CopyPolicyChanges,
    replace: bool,
    json: bool,
) -> CommandResult {
    let operator = connection.open()?;
    let old = find(&operator, &name).await?;
    if let Some(new) = &settings.schedule {
        ListEdit { option: "--schedule", old: &old.schedule, new, kind: |_| "" }
            .accept("--replace", replace || dry_run)?;
    }

    let endpoint = if dry_run {
        api::target_calls::preview_policy_edit()
    } else {
        api::target_calls::edit_policy()
    };
    print(&operator.call(endpoint.of(&name), &settings).await?, dry_run, json);
    Ok(ExitCode::SUCCESS)
}

async fn remove(PolicyArgs { name, dry_run, connection }: PolicyArgs, json: bool) -> CommandResult {
    let (endpoint, done) = if dry_run {
        (api::target_calls::preview_policy_removal(), "would be removed")
    } else {
        (api::target_calls::remove_policy(), "is removed")
    };
    let reply = connection.open()?.call(endpoint.of(&name), &()).await?;

    if json {
        output::result(true, &reply);
    } else {
        losses::warn(reply.copy_loss.as_ref());
        eprintln!(
            "copy policy {name:?} {done}; its copies stay until `outrider target delete-points` \
             names them"
        );
    }
    Ok(ExitCode::SUCCESS)
}

fn print(reply: &api::CopyPolicyChange, dry_run: bool, json: bool) {
    if json {
        return output::result(true, reply);
    }

    losses::warn(reply.copy_loss.as_ref());
    let estimates = [
        ("expiring copies", reply.expiring.to_string()),
        ("queued, about", text::usage(reply.first_copy)),
        ("each day, about", text::usage(reply.daily)),
    ];
    output::fields(reply.policy.iter().flat_map(text::policy).chain(estimates));
    if dry_run {
        eprintln!("nothing was changed");
    }
}

async fn list(connection: &Connection, json: bool) -> CommandResult {
    let policies = all(&connection.open()?).await?;
    if json {
        output::result(true, &PolicyList { policies });
    } else {
        output::table(text::POLICY_HEADERS, policies.iter().map(text::policy_row).collect())
            .print();
    }
    Ok(ExitCode::SUCCESS)
}

async fn find(operator: &Operator, name: &str) -> Result<api::CopyPolicy, CommandError> {
    show::named("target policy", name, all(operator).await?, |policy| &policy.name)
}

async fn all(operator: &Operator) -> Result<Vec<api::CopyPolicy>, CommandError> {
    Ok(operator.targets("").await?.targets.into_iter().flat_map(|target| target.policies).collect())
}
