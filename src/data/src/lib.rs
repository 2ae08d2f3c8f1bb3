//! The commands that read or write the data of recovery points.

#![allow(missing_docs, reason = "clap would print the comments of arguments as help")]
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "names could forge lines")]

#[macro_use]
extern crate outrider_terminal;

mod backup;
mod disk;
mod export;
mod external_copy;
mod files;
mod instant;
mod point;
pub mod postgres;
pub mod recover;
pub mod restore;
mod rollback;
mod settings;
mod tape;
mod verify;
pub mod verify_storage;
mod warnings;
mod which;
mod without_coordinators;

use clap::Subcommand;
pub use export::local::export_point;
use futures::future::LocalBoxFuture;
use outrider_cli_manage::{connect, group, job, targets, wait};
use outrider_terminal::CommandResult;
pub use point::lock_length;

#[derive(Debug, Subcommand)]
#[allow(private_interfaces, clippy::large_enum_variant, reason = "it is only parsed and run, once")]
pub enum Command {
    /// Export and apply groups, policies and alert settings
    #[command(subcommand)]
    Settings(settings::Command),
    /// Back up now
    #[command(subcommand)]
    Backup(backup::Command),
    /// Archive and fetch the write-ahead log of PostgreSQL
    #[command(subcommand)]
    Postgres(postgres::Command),
    /// Recovery points
    #[command(subcommand)]
    Point(point::Command),
    /// Put the disks of an existing VM back to a recovery point
    Rollback(rollback::Args),
    /// Restore a VM on a host, or a stream
    Restore(restore::Args),
    /// Instant recovery: run VMs from their recovery points
    #[command(subcommand)]
    Instant(instant::Command),
    /// Write the disks of a point as VHDX, VHD, raw, qcow2 or VMDK
    Export(export::Args),
    /// Write and read off-site copies as one archive, for tape
    #[command(subcommand)]
    Tape(tape::Command),
    /// Verify that recovery points can be restored
    #[command(subcommand)]
    Verify(verify::Command),
    /// Find and restore single files of a recovery point
    #[command(subcommand)]
    Files(files::Command),
    /// Restore one disk; inspect and create virtual disk files
    #[command(subcommand)]
    Disk(disk::Command),
}

impl Command {
    /// Parses a valid line of `outrider postgres` without defining all other commands. A server runs
    /// one for each WAL file.
    #[must_use]
    pub fn of_postgres(line: &[std::ffi::OsString]) -> Option<Self> {
        line.get(1).filter(|noun| *noun == "postgres")?;
        let parser = postgres::Command::augment_subcommands(clap::Command::new("postgres"));
        let matches = parser.try_get_matches_from(&line[1..]).ok()?;
        clap::FromArgMatches::from_arg_matches(&matches).ok().map(Self::Postgres)
    }

    /// The future is boxed, so that it is compiled in this crate and not in the binary.
    #[inline(never)]
    pub fn run(self, json: bool) -> LocalBoxFuture<'static, CommandResult> {
        Box::pin(run(self, json))
    }
}

async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::Settings(command) => Box::pin(settings::run(command, json)).await,
        Command::Backup(command) => backup::run(command, json).await,
        Command::Postgres(command) => Box::pin(postgres::run(command, json)).await,
        Command::Point(command) => point::run(command, json).await,
        Command::Rollback(args) => Box::pin(rollback::run(args, json)).await,
        Command::Restore(args) => restore::run(args, json).await,
        Command::Instant(command) => instant::run(command, json).await,
        Command::Export(args) => export::run(args, json).await,
        Command::Tape(command) => Box::pin(tape::run(command, json)).await,
        Command::Verify(command) => Box::pin(verify::run(command, json)).await,
        Command::Files(command) => files::run(command, json).await,
        Command::Disk(command) => disk::run(command, json).await,
    }
}
