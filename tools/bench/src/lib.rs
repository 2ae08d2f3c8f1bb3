//! `outrider bench`: measures how fast this machine runs each stage of the pipeline.

#[macro_use]
extern crate outrider_terminal;

mod compare;
mod coordinator;
mod disk;
mod distribution;
mod end_to_end;
mod facts;
mod files;
mod gc;
mod index;
mod link;
mod measure;
mod memory;
mod network;
mod offsite;
mod peers;
mod pipeline;
mod restore;
mod sample;
mod stages;
mod storage;
mod tier;
mod year;

use clap::Subcommand;

use outrider_terminal::CommandResult;

/// The benchmarks.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Backups and restores of five disks, beside other backup programs and the limits of this machine
    Compare(compare::Args),
    /// The backup pipeline: each stage alone, then end to end
    Pipeline(pipeline::Args),
    /// Restores: one, several at once, after many backups, and reading from a recovery point as a VM does
    Restore(restore::Args),
    /// Virtual disks: reading through one, mapping the largest, operations on range sets
    Disk(disk::Args),
    /// Coordinators under load: simulated agents, migrations, commits, and leader failover
    Coordinator(coordinator::Args),
    /// Storage nodes: writing and reading, as shares of what the disk and QUIC do alone
    Storage(storage::Args),
    /// The chunk index of a storage node: memory, disk space, lookups, and time to open
    Index(index::Args),
    /// Garbage collection in a store with millions of tiny chunks: time and memory
    Collect(gc::Args),
    /// Off-site copies: to a MinIO on this machine and back, also over a long link; memory of their index
    Offsite(offsite::Args),
    /// A year of backups, retention and garbage collection, on a real store
    Year(year::Args),
}

/// Runs a benchmark and prints its results.
pub async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::Compare(args) => Box::pin(compare::run(args, json)).await,
        Command::Index(args) => index::run(&args, json),
        Command::Pipeline(args) => Box::pin(pipeline::run(args, json)).await,
        Command::Restore(args) => Box::pin(restore::run(args, json)).await,
        Command::Disk(args) => disk::run(&args, json),
        Command::Coordinator(args) => Box::pin(coordinator::run(args, json)).await,
        Command::Storage(args) => Box::pin(storage::run(args, json)).await,
        Command::Collect(args) => Box::pin(gc::run(args, json)).await,
        Command::Offsite(args) => Box::pin(offsite::run(args, json)).await,
        Command::Year(args) => Box::pin(year::run(args, json)).await,
    }
}
