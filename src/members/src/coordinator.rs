//! `outrider coordinator`: runs a coordinator, and manages the members of the fabric.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use outrider_api as api;
use outrider_setup::config::ProcessRole;
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;

use super::connect::Connection;
use super::doctor::{self, Doctor};
use super::recover::{self, ForceNew, Recover};
use super::show;
use super::wait::AwaitedWork;

/// Polling interval while a new coordinator catches up.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum CoordinatorCommand {
    /// List the coordinators and what each one does
    List(Connection),
    /// Show a coordinator
    Show {
        /// Its number or name
        coordinator: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Add a coordinator that was started with an empty data folder and waits; it votes once it has the state
    Add(Add),
    /// Remove a coordinator, running or not; the others continue without it
    Remove(Remove),
    /// Transfer leadership to another coordinator, before this one is stopped for maintenance
    TransferLeader(TransferLeader),
    /// Rebuild a coordinator from the storage nodes and the recovery kit, when all are lost
    Recover(Recover),
    /// Continue from this coordinator alone, when the quorum is permanently lost
    ForceNew(ForceNew),
    /// Send a test message to each receiver of `[alerts]`. Exits with 1 if one does not take it
    TestAlerts(TestAlerts),
    /// Diagnose problems of this machine's coordinator; changes nothing. Exits with 1 if one would stop it
    Doctor(Doctor),
}

#[derive(Debug, Args)]
pub(crate) struct TestAlerts {
    /// The coordinator's configuration
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct Add {
    /// Its number: `id` in its configuration; a number that no coordinator ever had
    id: u64,
    /// host:port under which the other coordinators reach it
    address: String,
    /// How long to wait until it votes; afterwards it continues by itself and the command can be repeated
    #[arg(
        long,
        default_value = "10m",
        value_parser = outrider_terminal::duration,
        value_name = "TIME"
    )]
    timeout: Duration,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(crate) struct Remove {
    /// Its number, as `outrider coordinator list` shows it
    id: u64,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(crate) struct TransferLeader {
    /// The number of the one that is to lead; without it the nearest one that can
    id: Option<u64>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct AddedOutput {
    added: u64,
}

#[derive(Serialize)]
struct RemovedOutput {
    removed: u64,
}

#[derive(Serialize)]
struct AlertTestOutput {
    receivers: Vec<AlertTestResult>,
}

#[derive(Serialize)]
struct AlertTestResult {
    receiver: String,
    ok: bool,
    error: Option<String>,
}

pub(super) async fn run(command: CoordinatorCommand, json: bool) -> CommandResult {
    match command {
        CoordinatorCommand::List(connection) => list(&connection, json).await,
        CoordinatorCommand::Show { coordinator: wanted, connection } => {
            let all = connection.open()?.coordinators().await?.into_iter();
            let found =
                all.filter(|member| member.id.to_string() == wanted || member.name == wanted);
            let member = show::one("coordinator", &wanted, found)?;
            let fields = HEADERS.into_iter().zip(row(member.clone()));
            show::print(json, ("coordinator", member), fields);
            Ok(ExitCode::SUCCESS)
        }
        CoordinatorCommand::Add(args) => add(args, json).await,
        CoordinatorCommand::TestAlerts(args) => test_alerts(&args, json).await,
        CoordinatorCommand::Doctor(options) => {
            doctor::run(ProcessRole::Coordinator, options, json).await
        }
        CoordinatorCommand::Recover(args) => Box::pin(recover::recover(args, json)).await,
        CoordinatorCommand::ForceNew(args) => Box::pin(recover::force_new(args, json)).await,
        CoordinatorCommand::Remove(args) => {
            let remove = api::coordinator_calls::remove().of(&args.id.to_string());
            args.connection.open()?.call(remove, &()).await?;
            let text = format!(
                "coordinator {} is removed; stop its process, and take it out of `members` and of the lists of coordinators",
                args.id
            );
            Ok(describe(json, &text, &RemovedOutput { removed: args.id }))
        }
        CoordinatorCommand::TransferLeader(args) => {
            let operator = args.connection.open()?;
            let request = api::TransferLeaderRequest { id: args.id.unwrap_or_default() };
            let new = operator.call(api::coordinator_calls::transfer_leader(), &request).await?;
            Ok(describe(json, &format!("coordinator {} leads", new.leader), &new))
        }
    }
}

fn describe(json: bool, text: &str, object: &impl Serialize) -> ExitCode {
    if json {
        output::result(true, object);
    } else {
        eprintln!("{text}");
    }
    ExitCode::SUCCESS
}

async fn list(connection: &Connection, json: bool) -> CommandResult {
    let membership = connection.open()?.call(api::coordinator_calls::membership(), &()).await?;
    if json {
        output::result(true, &membership);
        return Ok(ExitCode::SUCCESS);
    }

    let all = membership.coordinators;
    let voters = all.iter().filter(|c| c.votes).count();
    let rows = all.into_iter().map(row);
    output::right(output::table(HEADERS, rows.collect()), &[0, 5, 6]).print();
    if voters > 0 && voters.is_multiple_of(2) {
        eprintln!(
            "{voters} coordinators vote, which survives no more losses than {}: add one or remove one",
            voters - 1
        );
    }
    Ok(ExitCode::SUCCESS)
}

async fn add(args: Add, json: bool) -> CommandResult {
    let operator = args.connection.open()?;
    let until = Instant::now() + args.timeout;
    let work = AwaitedWork::new(&operator, "the addition", "outrider coordinator list");
    let request = api::AddCoordinatorRequest { id: args.id, address: args.address.clone() };
    let ask = || operator.call(api::coordinator_calls::add(), &request);

    let mut shown = Vec::new();
    loop {
        let time_left = until.saturating_duration_since(Instant::now());
        let waits = work.poll_within(time_left, ask).await?.waits;
        if waits.is_empty() {
            let text = format!(
                "coordinator {} votes; the other members learn its address {} by themselves",
                args.id, args.address
            );
            return Ok(describe(json, &text, &AddedOutput { added: args.id }));
        }
        if Instant::now() >= until {
            return Err(CommandError::unfinished(format!(
                "coordinator {} does not vote yet",
                args.id
            ))
            .because(waits.join("; "))
            .hint("It continues by itself; repeat the command to let it vote."));
        }
        if waits != shown {
            for wait in &waits {
                eprintln!("{wait}");
            }
            shown = waits;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn test_alerts(args: &TestAlerts, json: bool) -> CommandResult {
    let config: outrider_coordinator::Config = outrider_process::config::load(&args.config)?;
    let results = outrider_coordinator::alarms::notify::test_configured(
        &config.alerts,
        &config.proxy,
        &config.fabric.to_string(),
    )
    .await;
    if results.is_empty() {
        return Err(CommandError::refused(format!("{} has no receivers", args.config.display()))
            .hint(
                "Add `mail` or `webhooks` to [alerts]; docs/operations/notifications.md has examples.",
            ));
    }
    Ok(print_alert_test(results, json))
}

pub(super) fn print_alert_test(results: Vec<api::AlertDelivery>, json: bool) -> ExitCode {
    let has_failed = results.iter().any(|result| result.error.is_some());
    if json {
        let receivers = results.into_iter().map(|api::AlertDelivery { name, error }| {
            AlertTestResult { receiver: name, ok: error.is_none(), error }
        });
        output::json(&AlertTestOutput { receivers: receivers.collect() });
    } else {
        for api::AlertDelivery { name, error } in results {
            match error {
                None => println!("{name}: sent"),
                Some(reason) => println!("{name}: NOT SENT, {reason}"),
            }
        }
    }
    if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

const HEADERS: [&str; 8] = ["id", "name", "address", "role", "votes", "entry", "away", "release"];

fn row(c: api::RaftMember) -> [String; 8] {
    let away = match c.round_trip_us {
        0 => "-".to_owned(),
        us => output::millis(us.div_ceil(1000)),
    };
    let has_vote = c.votes && !matches!(c.role.as_str(), "learner" | "outdated");
    [
        c.id.to_string(),
        output::or_dash(&c.name),
        c.address,
        c.role,
        if has_vote { "yes" } else { "no" }.to_owned(),
        c.applied.to_string(),
        away,
        output::or_dash(&c.release),
    ]
}
