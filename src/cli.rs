//! The command line: noun, then verb. This file parses it; each noun has one file in `cli/`.

#[cfg(test)]
mod advice;
mod alarm;
mod audit;
pub(crate) mod backup;
mod config;
pub(crate) mod connect;
#[cfg(test)]
mod conventions;
pub(crate) mod coordinator;
mod disk;
#[cfg(test)]
mod docs;
mod doctor;
pub(crate) mod export;
mod external_copy;
mod fabric;
pub(crate) mod files;
mod group;
mod help;
mod history;
mod host;
pub(crate) mod hyphens;
mod instant;
pub(crate) mod job;
mod key;
pub(crate) mod node;
mod notification;
mod point;
pub(crate) mod postgres;
mod qualify;
mod recover;
mod report;
mod restore;
mod service;
mod settings;
mod shell;
mod show;
mod standby;
mod status;
mod storage;
mod stream;
mod targets;
mod token;
mod user;
mod verify;
mod vm;
mod wait;
mod which;
mod without_coordinators;

use clap::{Parser, Subcommand};

use self::help::GroupedHelp;
pub(crate) use self::storage::StorageCommand;
use crate::roles::{CoordinatorArgs, NodeArgs, ServiceHandle, StorageArgs, up};
use outrider_terminal::{CommandError, CommandResult};

/// Protects virtual machines of Hyper-V failover clusters and follows them wherever they move.
#[derive(Debug, Parser)]
#[command(name = "outrider", version = env!("OUTRIDER_VERSION"), propagate_version = true, arg_required_else_help = true)]
#[command(after_help = crate::report::help(), commands_by_task())]
pub(crate) struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Print JSON instead of tables
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Demonstrate backups, a migration and restores on this machine
    #[cfg(feature = "demo")]
    Demo(Box<outrider_demo::Options>),
    /// Run coordinator, storage and agent on this machine
    Up(up::UpArgs),
    /// Print, explain and check configuration files
    #[command(subcommand)]
    Config(config::Command),
    /// Print a completion script for a shell
    Completions(shell::Completions),
    /// Write man pages
    Manual(shell::Manual),
    /// Show the health of the fabric
    Status(status::Options),
    /// Active alarms: list, show and acknowledge them
    #[command(subcommand)]
    Alarm(alarm::Command),
    /// Mail addresses and webhooks that alarms are sent to
    #[command(subcommand)]
    Notification(Box<notification::Command>),
    /// Hypervisor hosts
    #[command(subcommand)]
    Host(host::Command),
    /// Virtual machines
    #[command(subcommand)]
    Vm(vm::Command),
    /// Protection groups: which VMs, when, and how long to keep
    #[command(subcommand)]
    Group(group::Command),
    /// Off-site targets, and the copies of recovery points on them
    #[command(subcommand)]
    Target(targets::Command),
    /// Export and apply groups, policies and alert settings
    #[command(subcommand)]
    Settings(settings::Command),
    /// Back up now
    #[command(subcommand)]
    Backup(backup::Command),
    /// Archive and fetch the write-ahead log of PostgreSQL
    #[command(subcommand)]
    Postgres(postgres::Command),
    /// Running and past backups, restores, copies and maintenance
    #[command(subcommand)]
    Job(job::Command),
    /// Recovery points
    #[command(subcommand)]
    Point(point::Command),
    /// Restore a VM on a host, or a stream
    Restore(restore::Args),
    /// Instant recovery: run VMs from their recovery points
    #[command(subcommand)]
    Instant(instant::Command),
    /// Standby VMs: keep copies on other hosts, fail over and back
    #[command(subcommand)]
    Standby(standby::Command),
    /// Write the disks of a point as VHDX, VHD, raw, qcow2 or VMDK
    Export(export::Args),
    /// Write and read off-site copies as a stream, for tape
    #[command(subcommand)]
    Stream(stream::Command),
    /// Verify that recovery points can be restored
    #[command(subcommand)]
    Verify(verify::Command),
    /// Find and restore single files of a recovery point
    #[command(subcommand)]
    Files(files::Command),
    /// Users, roles and API tokens
    #[command(subcommand)]
    User(user::Command),
    /// Show the audit log
    Audit(audit::AuditArgs),
    /// Report which VMs met their RPO and passed a test restore
    Report(report::ReportArgs),
    /// Count backups and their bytes, by day or by month
    Statistics(history::StatisticsArgs),
    /// Create a fabric; its join tokens, certificates and keys
    #[command(subcommand)]
    Fabric(fabric::Command),
    /// Rotate the key-encryption key, and issue a new recovery kit
    #[command(subcommand)]
    Key(key::Command),
    /// Restore one disk; inspect and create virtual disk files
    #[command(subcommand)]
    Disk(disk::Command),
    /// Run, add, remove or recover coordinators
    Coordinator(CoordinatorArgs),
    /// Run, add, drain or check storage nodes
    Storage(StorageArgs),
    /// Run a node agent, or install it as a service
    Node(NodeArgs),
    /// Run a server or `outrider up` as a Windows service
    #[command(subcommand)]
    Service(service::ServiceCommand),
    /// Run a simulated failover cluster
    #[cfg(feature = "lab")]
    Lab(crate::roles::RoleArgs),
    /// Measure this machine
    #[cfg(feature = "bench")]
    #[command(subcommand)]
    Bench(outrider_bench::Command),
}

impl Cli {
    pub(crate) fn wants_json(&self) -> bool {
        #[cfg(feature = "demo")]
        if matches!(self.command, Command::Demo(_)) {
            // `demo` prints its own single JSON object, whether it fails or not.
            return false;
        }
        self.json
    }

    pub(crate) async fn run(self) -> CommandResult {
        let json = self.json;
        match self.command {
            #[cfg(feature = "demo")]
            Command::Demo(options) => outrider_demo::run(*options, json).await,
            Command::Up(options) => Box::pin(up::run(options, ServiceHandle::default())).await,
            Command::Service(command) => service::run(command, json).await,
            Command::Config(command) => config::run(command, json),
            Command::Completions(options) => shell::completions(&options),
            Command::Manual(options) => shell::manual(&options),
            Command::Status(options) => status::run(&options, json).await,
            Command::Alarm(command) => alarm::run(command, json).await,
            Command::Notification(command) => notification::run(*command, json).await,
            Command::Host(command) => host::run(command, json).await,
            Command::Vm(command) => vm::run(command, json).await,
            Command::Target(command) => Box::pin(targets::run(command, json)).await,
            Command::Group(command) => Box::pin(group::run(command, json)).await,
            Command::Settings(command) => Box::pin(settings::run(command, json)).await,
            Command::Backup(command) => backup::run(command, json).await,
            Command::Postgres(command) => Box::pin(postgres::run(command, json)).await,
            Command::Job(command) => job::run(command, json).await,
            Command::Point(command) => point::run(command, json).await,
            Command::Restore(args) => restore::run(args, json).await,
            Command::Instant(command) => instant::run(command, json).await,
            Command::Standby(command) => standby::run(command, json).await,
            Command::Export(args) => export::run(args, json).await,
            Command::Stream(command) => Box::pin(stream::run(command, json)).await,
            Command::Verify(command) => Box::pin(verify::run(command, json)).await,
            Command::Files(command) => files::run(command, json).await,
            Command::User(command) => user::run(command, json).await,
            Command::Audit(args) => audit::audit(args, json).await,
            Command::Statistics(args) => history::statistics(args, json).await,
            Command::Report(args) => report::run(args, json).await,
            Command::Fabric(command) => fabric::run(command, json).await,
            Command::Key(command) => key::run(command, json).await,
            Command::Disk(command) => disk::run(command, json).await,
            Command::Coordinator(CoordinatorArgs { command: Some(command), .. }) => {
                coordinator::run(command, json).await
            }
            Command::Coordinator(CoordinatorArgs { role: Some(role), .. }) => {
                crate::roles::coordinator(role, ServiceHandle::default()).await
            }
            Command::Coordinator(_) => {
                Err(CommandError::usage("neither a configuration nor a command")
                    .hint("outrider coordinator --config FILE, or outrider coordinator list"))
            }
            Command::Storage(StorageArgs { command: Some(command), .. }) => {
                storage::run(command, json).await
            }
            Command::Storage(StorageArgs { role: Some(role), .. }) => {
                crate::roles::storage(role, ServiceHandle::default()).await
            }
            Command::Storage(_) => {
                Err(CommandError::usage("neither a configuration nor a command")
                    .hint("outrider storage --config FILE, or outrider storage inspect SEGMENT"))
            }
            Command::Node(NodeArgs { command: Some(command), .. }) => {
                node::run(command, json).await
            }
            Command::Node(NodeArgs { role: Some(role), .. }) => {
                crate::roles::node(role, ServiceHandle::default()).await
            }
            Command::Node(_) => Err(CommandError::usage("neither a configuration nor a command")
                .hint("outrider node --config FILE, or outrider node install --join TOKEN")),
            #[cfg(feature = "lab")]
            Command::Lab(args) => crate::roles::lab(args).await,
            #[cfg(feature = "bench")]
            Command::Bench(command) => outrider_bench::run(command, json).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_definition_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn node_is_a_process_and_a_service() {
        Cli::try_parse_from(["outrider", "node", "--config", "n.toml"]).expect("a process");
        Cli::try_parse_from(["outrider", "node", "install", "--quiet"]).expect("a service");
        Cli::try_parse_from(["outrider", "node"]).expect_err("neither");
    }

    #[test]
    fn coordinator_is_a_process_and_a_noun() {
        Cli::try_parse_from(["outrider", "coordinator", "--config", "c.toml"]).expect("a process");
        Cli::try_parse_from(["outrider", "coordinator", "add", "4", "a:1"]).expect("a command");
        Cli::try_parse_from(["outrider", "coordinator"]).expect_err("neither");
    }

    #[test]
    fn storage_is_a_process_and_a_tool() {
        Cli::try_parse_from(["outrider", "storage", "--config", "s.toml"]).expect("a process");
        Cli::try_parse_from(["outrider", "storage", "inspect", "seg"]).expect("a tool");
        Cli::try_parse_from(["outrider", "storage"]).expect_err("neither");
    }
}
