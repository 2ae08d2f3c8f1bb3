//! `outrider point`

mod copy;
mod import;
mod iscsi;
mod list;
mod reachable;
mod remarks;
mod retention;
mod serve;
mod show;

use clap::Subcommand;
use outrider_cli_manage::findings;
use outrider_terminal::CommandResult;
pub use retention::lock_length;

use super::connect::Connection;
use super::without_coordinators::OfflineAccess;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List recovery points, newest last
    List {
        /// Only points of this VM (name or id)
        #[arg(long)]
        vm: Option<String>,
        /// Points that are deleted and can still be undeleted, or are being removed
        #[arg(long)]
        deleted: bool,
        #[command(flatten)]
        offline: OfflineAccess,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show a recovery point and why it was made the way it was
    Show {
        /// Its id
        point: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Mark recovery points as suspect or as clean, or remove their marks
    Mark(findings::MarkArgs),
    /// Copy recovery points into a folder, for example on a removable disk, or continue a copy. They stay encrypted, and
    /// are read with `--offline --kit FILE --from DIR`
    Copy(copy::Args),
    /// Import recovery points from such a folder or from an off-site target into this fabric, or continue an import
    Import(import::Args),
    /// Serve the disks of a recovery point to NBD or iSCSI clients; what they write goes into a folder (Linux)
    Serve(serve::Args),
    /// The process that `point serve --iscsi` starts
    #[command(hide = true)]
    IscsiDaemon(iscsi::Args),
    #[command(flatten)]
    Keeping(retention::RetentionCommand),
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::List { vm, deleted: true, connection, .. } => {
            list::deleted(vm.unwrap_or_default(), &connection, json).await
        }
        Command::List { vm, offline, connection, .. } => {
            Box::pin(list::run(&vm.unwrap_or_default(), &offline, &connection, json)).await
        }
        Command::Show { point, connection } => show::run(&point, &connection, json).await,
        Command::Mark(args) => findings::mark(args, json).await,
        Command::Copy(args) => Box::pin(copy::run(args, json)).await,
        Command::Import(args) => Box::pin(import::run(args, json)).await,
        Command::Serve(args) => Box::pin(serve::run(args, json)).await,
        Command::IscsiDaemon(args) => iscsi::run(args).await,
        Command::Keeping(command) => retention::run(command, json).await,
    }
}
