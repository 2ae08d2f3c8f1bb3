//! `outrider storage`: storage nodes and their data.

mod fsck;
mod gc;
mod inspect;
mod layout;
mod probe;
mod scale;
mod stats;

use std::path::PathBuf;

use clap::Subcommand;
use outrider_cli_data::verify_storage as verify;
use outrider_setup::config::ProcessRole;
use outrider_terminal::CommandResult;

use super::connect::Connection;
use super::doctor::{self, Doctor};

#[derive(Debug, Subcommand)]
pub(crate) enum StorageCommand {
    /// Which records a segment file holds, and whether each is intact
    Inspect {
        /// The file
        segment: PathBuf,
    },
    /// List the storage nodes: their replicas, pending moves, and what to do next
    List(Connection),
    /// Show a storage node
    Show {
        /// Its name
        node: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show or change the layout: which storage nodes hold which replicas
    #[command(subcommand)]
    Layout(layout::Layout),
    /// Move all replicas of a storage node to the others, so that it can leave
    Drain(layout::Drain),
    /// Remove a storage node that is drained, or whose machine is gone
    Remove(layout::Remove),
    /// Replace a storage node, running or not, with a new one
    Replace(layout::Replace),
    /// Let a storage node continue with an empty data folder, after its disk was lost.
    /// If the disk is only not mounted, mount it instead
    AcceptEmpty {
        /// The storage node
        node: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Set a storage node's capacity, overriding its configuration
    SetCapacity(layout::SetCapacity),
    /// Set a storage node's zone (failure domain), overriding its configuration. Replicas
    /// go to different zones where possible
    SetZone(layout::SetZone),
    /// Fit the layout to a numbered set of storage nodes; the Helm chart runs this
    #[command(subcommand)]
    Scale(scale::Scale),
    /// Garbage collection: reclaim the space of removed recovery points
    #[command(subcommand)]
    Gc(gc::Gc),
    /// Scrub all data now, or that of one recovery point, and repair damaged replicas. Exits with 1 when something is
    /// lost, or not all storage nodes took part
    Verify(verify::Verify),
    /// Show the space of each group, when storage will be full, and what new VMs need
    Stats(stats::Args),
    /// Check the files of a stopped storage node, without a fabric. Exits with 1 when records are damaged
    Fsck(fsck::Fsck),
    /// Measure this machine's UDP path to the storage nodes: speed and packet size.
    /// Exits with 1 when one cannot be reached
    Probe(Connection),
    /// Diagnose problems of this machine's storage node; changes nothing. Exits with 1 if one would stop it
    Doctor(Doctor),
}

pub(super) async fn run(command: StorageCommand, json: bool) -> CommandResult {
    match command {
        StorageCommand::Inspect { segment } => inspect::run(&segment, json),
        StorageCommand::List(connection) => layout::list(&connection, json).await,
        StorageCommand::Show { node, connection } => {
            layout::show_node(&node, &connection, json).await
        }
        StorageCommand::Layout(command) => layout::layout(command, json).await,
        StorageCommand::Drain(args) => layout::drain(args, json).await,
        StorageCommand::Remove(args) => layout::remove(args, json).await,
        StorageCommand::Replace(args) => layout::replace(args, json).await,
        StorageCommand::AcceptEmpty { node, connection } => {
            layout::accept_empty(&node, &connection, json).await
        }
        StorageCommand::SetCapacity(args) => layout::set_capacity(args, json).await,
        StorageCommand::SetZone(args) => layout::set_zone(args, json).await,
        StorageCommand::Scale(command) => scale::run(command, json).await,
        StorageCommand::Gc(command) => gc::run(command, json).await,
        StorageCommand::Verify(args) => verify::run(args, json).await,
        StorageCommand::Stats(args) => stats::run(&args, json).await,
        StorageCommand::Fsck(args) => fsck::run(&args, json),
        StorageCommand::Probe(connection) => probe::run(&connection, json).await,
        StorageCommand::Doctor(options) => doctor::run(ProcessRole::Storage, options, json).await,
    }
}
