//! `outrider standby`: policies, and the state of the standbys.

pub(super) mod local;
mod operation;
mod policy;

use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use outrider_api as api;
use outrider_proto::rpc::StandbyOperation;
use outrider_terminal::{CommandResult, output};

use self::operation::{FailbackArgs, FailoverArgs, Selection, StartArgs, UndoArgs};
use self::policy::PolicyArgs;
use super::connect::Connection;
use super::show;

const HEADERS: [&str; 7] = ["VM", "host", "state", "data from", "lag", "last test", "doing"];

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Keep a standby of each VM of a group; replaces the group's standby policy
    #[command(mut_arg("to_host", |arg| arg.required(true)))]
    Enable(PolicyArgs),
    /// Change the standby policy of a group; the options that you omit keep their values
    Edit(PolicyArgs),
    /// Stop updating the standbys of a group; they stay until `remove`
    Disable {
        /// Its name or id
        group: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// List the standbys and their policies
    List(Connection),
    /// Show the standby of a VM
    Show {
        /// Its name or id
        vm: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Boot standbys together in isolation, and discard what they write
    Test(StartArgs),
    /// Start standbys in place of their originals
    Failover(FailoverArgs),
    /// Copy the standbys' changes to the originals, and start the originals
    Failback(FailbackArgs),
    /// Start the originals without the standbys' changes, which are kept only as recovery points
    Undo(UndoArgs),
    /// Make a failover permanent
    Commit {
        #[command(flatten)]
        selection: Selection,
        /// Show the plan, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Bring standbys to the newest recovery point now
    Update(Selection),
    /// Read standbys, and compare them with their recovery points
    Verify(Selection),
    /// Discard what was changed in standbys outside Outrider
    Resync(Selection),
    /// Delete standbys; their group's standby policy builds new ones
    Remove {
        #[command(flatten)]
        selection: Selection,
        /// Delete them even if they were changed outside Outrider, lack files, or share their disks with
        /// a linked clone, which that damages
        #[arg(long)]
        force: bool,
    },
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    let pending = match command {
        Command::Enable(args) => return Ok(list(&args.enable().await?, json)),
        Command::Edit(args) => return Ok(list(&args.edit().await?, json)),
        Command::Disable { group, connection } => {
            let endpoint = api::standby_calls::disable().of(&group);
            return Ok(list(&connection.open()?.call(endpoint, &()).await?, json));
        }
        Command::List(connection) => {
            return Ok(list(&connection.open()?.standbys().await?, json));
        }
        Command::Show { vm, connection } => {
            let standby = connection.open()?.call(api::standby_calls::show().of(&vm), &()).await?;
            show::print(
                json,
                ("standby", &standby),
                HEADERS.into_iter().zip(row(&standby)).chain(details(&standby)),
            );
            return Ok(ExitCode::SUCCESS);
        }
        Command::Test(args) => args.prepare(StandbyOperation::Test),
        Command::Failover(args) => args.prepare(),
        Command::Failback(args) => args.prepare(),
        Command::Undo(args) => args.prepare(),
        Command::Commit { selection, dry_run } => {
            selection.prepare(StandbyOperation::Commit).dry(dry_run)
        }
        Command::Update(selection) => selection.prepare(StandbyOperation::Update),
        Command::Verify(selection) => selection.prepare(StandbyOperation::Verify),
        Command::Resync(selection) => selection.prepare(StandbyOperation::Resync),
        Command::Remove { selection, force } => {
            selection.prepare(StandbyOperation::Remove).with(|request| request.force = force)
        }
    };
    pending.run(json).await
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn list(all: &api::StandbyList, json: bool) -> ExitCode {
    if json {
        output::result(true, all);
        return ExitCode::SUCCESS;
    }
    match all.standbys.is_empty() {
        true => println!(
            "no VM has a standby; `outrider standby enable GROUP --to-host HOST` gives one to each VM of a group"
        ),
        false => output::table(HEADERS, all.standbys.iter().map(row).collect()).print(),
    }
    for api::GroupStandbyPolicy { group, policy } in &all.policies {
        println!("group {group} {}", policy::describe(policy));
    }
    for standby in all.standbys.iter().filter(|it| it.problem.is_empty()) {
        if let Some(last) = standby.last_operation.as_ref().filter(|it| !it.failure.is_empty()) {
            let (name, when) = (&standby.name, output::ago(last.ended_unix_ms));
            println!("{name}, {when}: {}", sentence(last));
        }
    }
    for api::SkippedStandby { name, reason } in &all.uncovered {
        println!("{name}: {reason}");
    }
    for standby in all.standbys.iter().filter(|it| !it.problem.is_empty()) {
        println!("{}: {}; {}", standby.name, standby.problem, standby.remedy);
    }
    ExitCode::SUCCESS
}

fn row(standby: &api::Standby) -> [String; 7] {
    let test = standby.last_test.as_ref().map(|it| {
        format!(
            "{}, {}",
            if it.failure.is_empty() { took(it) } else { "failed".into() },
            output::ago(it.ended_unix_ms)
        )
    });
    let lack = Some(standby.missing_disks)
        .filter(|it| *it > 0)
        .map(|it| format!(", without {it} of its disks"));
    [
        standby.name.clone(),
        standby.host.clone(),
        standby.state.clone() + &lack.unwrap_or_default(),
        output::time(standby.taken_unix_ms),
        Some(standby.lag_ms).filter(|it| *it > 0).map(output::millis).unwrap_or_default(),
        test.unwrap_or_default(),
        standby.progress.as_ref().map(|it| it.step.clone()).unwrap_or_default(),
    ]
    .map(|it| output::or_dash(&it))
}

fn details(standby: &api::Standby) -> impl Iterator<Item = (&'static str, String)> {
    let result = |it: &Option<api::StandbyResult>| it.as_ref().map(sentence).unwrap_or_default();
    let all = [
        ("job", standby.progress.as_ref().map(|it| it.job_id.clone()).unwrap_or_default()),
        ("recovery point", standby.point_id.clone()),
        ("update", result(&standby.last_update)),
        ("test", result(&standby.last_test)),
        ("operation", result(&standby.last_operation)),
        ("problem", standby.problem.clone()),
        ("next", standby.remedy.clone()),
    ];
    all.into_iter().filter(|(_, value)| !value.is_empty())
}

fn took(result: &api::StandbyResult) -> String {
    output::millis(result.ended_unix_ms.saturating_sub(result.began_unix_ms))
}

fn sentence(result: &api::StandbyResult) -> String {
    let outcome = match result.failure.as_str() {
        "" => format!("the {} took {}", result.operation, took(result)),
        failure => format!("the {} failed {failure}", result.operation),
    };
    let since = |from: u64| output::millis(result.started_unix_ms.saturating_sub(from));
    let measured = match (result.operation, result.stopped_unix_ms, result.started_unix_ms) {
        (StandbyOperation::Test, _, 1..) => {
            format!("time to start: {}", since(result.began_unix_ms))
        }
        (_, stopped @ 1.., 1..) => format!("downtime: {}", since(stopped)),
        _ => String::new(),
    };
    let parts = [&outcome, &measured, &result.summary]
        .into_iter()
        .chain(&result.warnings)
        .filter(|it| !it.is_empty());
    Vec::from_iter(parts.map(String::as_str)).join("; ")
}
