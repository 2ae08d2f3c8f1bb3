//! The commands that run, install and maintain the members of a fabric.

#![allow(missing_docs, reason = "clap would print the comments of arguments as help")]
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "names could forge lines")]

#[macro_use]
extern crate outrider_terminal;

mod config;
mod coordinator;
mod doctor;
mod fabric;
mod key;
mod node;
mod notification;
mod qualify;
mod report;
mod roles;
mod service;
mod standby;
mod storage;
pub mod support_bundle;

use clap::Subcommand;
use futures::future::LocalBoxFuture;
use outrider_cli_data::{recover, restore};
use outrider_cli_manage::{audit, connect, show, wait};
use outrider_terminal::{CommandError, CommandResult};

use self::roles::{CoordinatorArgs, NodeArgs, ServiceHandle, StorageArgs, up};

#[derive(Debug, Subcommand)]
#[allow(private_interfaces, clippy::large_enum_variant, reason = "it is only parsed and run, once")]
pub enum Command {
    /// Run coordinator, storage and agent on this machine
    Up(up::UpArgs),
    /// Print, explain and check configuration files
    #[command(subcommand)]
    Config(config::Command),
    /// Mail addresses and webhooks that alarms are sent to
    #[command(subcommand)]
    Notification(Box<notification::Command>),
    /// Standby VMs: keep copies on other hosts, fail over and back
    #[command(subcommand)]
    Standby(standby::Command),
    /// Report which VMs met their RPO and passed a test restore
    Report(report::ReportArgs),
    /// Create a fabric; its join tokens, certificates and keys
    #[command(subcommand)]
    Fabric(fabric::Command),
    /// Rotate the key-encryption key, and issue a new recovery kit
    #[command(subcommand)]
    Key(key::Command),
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
    Lab(roles::RoleArgs),
}

impl Command {
    /// `version` is that of the program, with its commit. The future is boxed, so that it is compiled in
    /// this crate and not in the binary.
    #[inline(never)]
    pub fn run(self, version: &'static str, json: bool) -> LocalBoxFuture<'static, CommandResult> {
        Box::pin(run(self, version, json))
    }
}

async fn run(command: Command, version: &'static str, json: bool) -> CommandResult {
    match command {
        Command::Up(options) => Box::pin(up::run(options, ServiceHandle::default())).await,
        Command::Service(command) => service::run(command, json).await,
        Command::Config(command) => config::run(command, json),
        Command::Notification(command) => notification::run(*command, json).await,
        Command::Standby(command) => standby::run(command, json).await,
        Command::Report(args) => report::run(args, json).await,
        Command::Fabric(command) => fabric::run(command, json).await,
        Command::Key(command) => key::run(command, json).await,
        Command::Coordinator(CoordinatorArgs { command: Some(command), .. }) => {
            coordinator::run(command, json).await
        }
        Command::Coordinator(CoordinatorArgs { role: Some(role), .. }) => {
            roles::coordinator(role, ServiceHandle::default()).await
        }
        Command::Coordinator(_) => {
            Err(CommandError::usage("neither a configuration nor a command")
                .hint("outrider coordinator --config FILE, or outrider coordinator list"))
        }
        Command::Storage(StorageArgs { command: Some(command), .. }) => {
            storage::run(command, json).await
        }
        Command::Storage(StorageArgs { role: Some(role), .. }) => {
            roles::storage(role, ServiceHandle::default()).await
        }
        Command::Storage(_) => Err(CommandError::usage("neither a configuration nor a command")
            .hint("outrider storage --config FILE, or outrider storage inspect SEGMENT")),
        Command::Node(NodeArgs { command: Some(command), .. }) => {
            node::run(command, version, json).await
        }
        Command::Node(NodeArgs { role: Some(role), .. }) => {
            roles::node(role, ServiceHandle::default()).await
        }
        Command::Node(_) => Err(CommandError::usage("neither a configuration nor a command")
            .hint("outrider node --config FILE, or outrider node install --join TOKEN")),
        #[cfg(feature = "lab")]
        Command::Lab(args) => roles::lab(args).await,
    }
}
