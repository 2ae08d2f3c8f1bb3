//! `outrider postgres`

mod check;
mod fetch;
mod recover;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use outrider_node::postgres::{WaitBudget, WalSource, is_standby, is_stopping};
use outrider_node::stream::DEFAULT_SOCKET;
use outrider_postgres::{BranchSpan, DatabaseStatus, LogQuery, WalFile};
use outrider_reader::CopyScope;
use outrider_terminal::{CommandError, CommandResult, output};

use super::backup::stream::LocalStream;
use super::connect::Connection;
use super::restore::stream::{StreamSource, ThroughAgent};
use super::without_coordinators::OfflineAccess;

/// PostgreSQL stops its recovery after a code above 125. It takes any other failure for the end of the log.
const STOP_RECOVERY: u8 = 255;

/// The exit code of a failed `restore_command`, which runs in its server's data folder. A recovery must
/// not end early, and a replica must not stop.
pub fn fetch_failure() -> ExitCode {
    if is_standby(Path::new(".")) { ExitCode::FAILURE } else { STOP_RECOVERY.into() }
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show from when to when a database can be recovered
    Status(Box<Database>),
    /// Prepare a data folder that PostgreSQL recovers to a moment
    Recover(Box<recover::Recover>),
    /// Check the set-up of a running server. Lets it archive a WAL file, and reads that back
    Check(Box<check::Check>),
    /// The archive_command: store a WAL file. Exits with 0 when it is durable
    Archive {
        /// %p
        path: PathBuf,
        #[command(flatten)]
        stream: LocalStream,
    },
    /// The restore_command: write a WAL file. Exits with 1 at the end of the log, and with 255 after any error, or at a gap that PostgreSQL would take for the end. On a replica, it exits with 1 instead
    Fetch(Box<fetch::Fetch>),
}

#[derive(Debug, Args)]
pub(super) struct Database {
    /// The database: the name of its stream
    #[arg(long)]
    name: String,
    #[command(flatten)]
    through: ThroughAgent,
    #[command(flatten)]
    offline: OfflineAccess,
    #[command(flatten)]
    connection: Connection,
}

impl Database {
    /// A user without an operator's identity gets the installed agent.
    async fn open(&self, scope: CopyScope<'_>) -> Result<StreamSource, CommandError> {
        let is_local = |socket: &PathBuf| {
            !self.offline.is_requested() && socket.exists() && self.connection.open().is_err()
        };
        let socket = std::env::var_os("OUTRIDER_AGENT").unwrap_or_else(|| DEFAULT_SOCKET.into());
        let agent =
            self.through.agent.clone().or_else(|| Some(PathBuf::from(socket)).filter(is_local));
        let place = (&ThroughAgent { agent }, &self.offline, &self.connection);
        StreamSource::open(place, scope, &self.name).await
    }

    async fn open_all(&self) -> Result<StreamSource, CommandError> {
        self.open(CopyScope::Prefix("")).await
    }
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::Status(database) => Box::pin(status(&database, json)).await,
        Command::Recover(args) => Box::pin(recover::run(&args, json)).await,
        Command::Check(args) => Box::pin(check::run(&args, json)).await,
        Command::Archive { path, stream } => archive(&path, &stream, json)
            .await
            .map_err(|error| error.during(format!("cannot archive {}", path.display()))),
        Command::Fetch(args) => Ok(Box::pin(fetch::run(&args, json)).await),
    }
}

async fn archive(path: &Path, stream: &LocalStream, json: bool) -> CommandResult {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.parse::<WalFile>()?;
    let archiving = async {
        let source = WalSource::read(path, &name)?;
        let stored = stream.at_agent().archive(&name, source, std::fs::File::open(path)?).await?;
        Ok::<_, CommandError>(stored)
    };

    // A file that is not archived stays in `pg_wal`, and the server offers it again after its start.
    let absolute_path = std::path::absolute(path)?;
    let folder = absolute_path.ancestors().nth(2).unwrap_or(&absolute_path);
    let stored = WaitBudget::of(folder).limit(|| is_stopping(folder), Box::pin(archiving)).await?;
    if json {
        output::result(true, &stored);
    }
    Ok(ExitCode::SUCCESS)
}

async fn status(database: &Database, json: bool) -> CommandResult {
    let mut source = database.open_all().await?;
    source.find_damage().await?;
    let mut status: DatabaseStatus = source.ask(LogQuery::Status).await?;
    // A state backup does not know what the targets have now.
    status.windows.retain(|it| it.target.is_empty() || !database.offline.is_requested());
    print(database, &status, true, json);
    Ok(ExitCode::SUCCESS)
}

fn print(database: &Database, status: &DatabaseStatus, ok: bool, json: bool) {
    if json {
        return output::result(ok, status);
    }
    if status.timeline > 0 {
        let (name, system) = (&database.name, output::or_dash(&status.system_identifier));
        println!("{name}: system identifier {system}, timeline {}", status.timeline);
    }
    let here = if database.offline.is_copy() { "this copy" } else { "fabric" };
    let rows = status.windows.iter().map(|window| {
        let place = if window.target.is_empty() { here } else { &window.target };
        [
            place.to_owned(),
            output::exact_time(window.from_unix_ms),
            output::exact_time(window.until_unix_ms),
        ]
    });
    if !status.windows.is_empty() {
        output::table(["place", "recoverable from", "until"], rows.collect()).print();
    }
    for branch in &status.branches {
        println!("with --timeline: {}", describe(branch));
    }
    for problem in &status.problems {
        println!("problem: {problem}");
    }
}

fn describe(branch: &BranchSpan) -> String {
    let [from, until] = [branch.from_unix_ms, branch.until_unix_ms].map(output::exact_time);
    let commit = match branch.last_commit_unix_ms {
        0 => "no commit".to_owned(),
        at_ms => format!("last commit {}", output::exact_time(at_ms)),
    };
    let pauses = branch.pauses_unix_ms.iter().map(|(from, until)| {
        format!("down or idle from {} to {}", output::exact_time(*from), output::exact_time(*until))
    });
    let notes = Vec::from_iter(pauses.chain([commit])).join(", ");
    format!("timeline {} has {from} to {until} ({notes})", branch.timeline)
}
