//! `outrider backup`

pub(super) mod stream;

use clap::{Args, Subcommand, ValueEnum};
use outrider_api as api;
use outrider_terminal::{CommandError, CommandResult};

use super::connect::Connection;
use super::job;
use super::wait::WaitArgs;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Back up now
    Run(Run),
    /// Back up the output of a command, or standard input, through the agent of this machine
    Stream(stream::StreamArgs),
}

#[derive(Debug, Args)]
pub(super) struct Run {
    #[command(flatten)]
    what: BackupSubject,
    /// What to read
    #[arg(long, value_enum, default_value = "incremental")]
    kind: Kind,
    /// Of a group: only VMs whose last run failed
    #[arg(long, requires = "group")]
    failed: bool,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct BackupSubject {
    /// A VM by name or id
    #[arg(long)]
    vm: Option<String>,
    /// All VMs of a group
    #[arg(long)]
    group: Option<String>,
}

/// Kinds of backups as they are typed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// All that is allocated
    Full,
    /// What changed since the last point; full where there is no valid base
    Incremental,
    /// All that is allocated, compared with what is stored
    Check,
    /// Refused with an explanation
    #[value(hide = true)]
    Differential,
}

impl From<Kind> for api::BackupKind {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Full => Self::Full,
            Kind::Incremental | Kind::Differential => Self::Incremental,
            Kind::Check => Self::ConsistencyCheck,
        }
    }
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    let Run { what, kind, failed, wait, connection } = match command {
        Command::Run(run) => run,
        Command::Stream(args) => return Box::pin(stream::run(args, json)).await,
    };
    if kind == Kind::Differential {
        return Err(CommandError::usage(
            "there are no differential backups, because each recovery point is complete",
        )
        .hint(
            "Use --kind incremental to read only what changed, or --kind full to read everything.",
        ));
    }
    let operator = connection.open()?;
    let request = api::BackupRequest {
        vm: what.vm.unwrap_or_default(),
        group: what.group.unwrap_or_default(),
        kind: kind.into(),
        failed_only: failed,
    };
    let began = operator.call(api::job_calls::back_up(), &request).await?;
    for skipped in &began.skipped {
        eprintln!("{} is skipped: {}", skipped.name, skipped.reason);
    }
    job::report(&operator, began, wait, json).await
}
