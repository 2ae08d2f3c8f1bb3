//! `outrider node`: runs an agent, and manages the service that runs it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::doctor::{self, Doctor};
use super::{Done, duration};
use crate::config::Role;
use crate::install;

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Make this machine a host of a fabric: joins, and runs the agent as a service. Again: upgrades it
    Install(Install),
    /// Remove the agent from this machine
    Uninstall(Uninstall),
    /// Start the installed agent
    Start,
    /// Stop the installed agent
    Stop,
    /// How the installed agent is; exits with 1 when it is not connected
    Status {
        /// An image of a Linux machine instead of this one
        #[arg(long, value_name = "DIR")]
        root: Option<PathBuf>,
    },
    /// Compare this host with what backups need of it; changes nothing. Exits with 1 when something would stop backups
    Doctor(Doctor),
    /// What the service manager of Windows runs
    #[cfg(windows)]
    #[command(hide = true)]
    Service {
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Install {
    /// The token that `outrider fabric token create --role node` printed; @FILE reads it from a file. Not needed again once
    /// this machine has joined
    #[arg(long, env = "OUTRIDER_JOIN_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    join: Option<String>,
    /// Name of the host; this machine's host name by default
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// The failover cluster; found by itself on Windows, the host's own name where there is none
    #[arg(long, value_name = "NAME")]
    realm: Option<String>,
    /// The hypervisor, if it is not the usual one of this system
    #[arg(long, value_name = "KIND")]
    hypervisor: Option<String>,
    /// Serve metrics and health there, such as 0.0.0.0:9803
    #[arg(long, value_name = "ADDRESS")]
    metrics: Option<SocketAddr>,
    /// More settings for the configuration (TOML), such as its table limits
    #[arg(long, value_name = "FILE")]
    settings: Option<PathBuf>,
    /// How long to wait for jobs of an agent that is to be replaced
    #[arg(long, default_value = "10m", value_parser = duration, value_name = "TIME")]
    wait: Duration,
    /// How long to wait until the agent is connected; exits with 4 if it is not
    #[arg(long, default_value = "60s", value_parser = duration, value_name = "TIME")]
    connect: Duration,
    /// Say nothing unless something fails
    #[arg(long)]
    quiet: bool,
    /// Only show what would be done
    #[arg(long)]
    dry_run: bool,
    /// Install into an image of a Linux machine; the service starts when the image does
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct Uninstall {
    /// Keep certificate, keys and configuration, for an installation that follows
    #[arg(long)]
    keep_identity: bool,
    /// First remove Outrider's checkpoints and reference points from the hypervisor, and the host from the fabric:
    /// its name is free and its certificate refused. Needs the agent to run and the coordinators to answer
    #[arg(long, conflicts_with = "keep_identity")]
    clean: bool,
    /// With --clean: remove the agent even if that fails, and list what stays behind
    #[arg(long, requires = "clean")]
    force: bool,
    /// How long to wait for jobs on this host, and for its cleaning
    #[arg(long, default_value = "10m", value_parser = duration, value_name = "TIME")]
    wait: Duration,
    /// Say nothing unless something fails
    #[arg(long)]
    quiet: bool,
    /// Remove it from an image of a Linux machine
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
}

pub(crate) async fn run(command: NodeCommand, json: bool) -> Done {
    match command {
        NodeCommand::Install(i) => {
            let options = install::Install {
                join: i.join,
                name: i.name,
                realm: i.realm,
                hypervisor: i.hypervisor,
                metrics: i.metrics,
                settings: i.settings,
                root: i.root,
                wait: i.wait,
                connect: i.connect,
                quiet: i.quiet,
                dry_run: i.dry_run,
            };
            install::install(options, json).await
        }
        NodeCommand::Uninstall(u) => {
            let options = install::Uninstall {
                keep_identity: u.keep_identity,
                clean: u.clean,
                force: u.force,
                root: u.root,
                wait: u.wait,
                quiet: u.quiet,
            };
            install::uninstall(options, json).await
        }
        NodeCommand::Start => install::steer(true, json).await,
        NodeCommand::Stop => install::steer(false, json).await,
        NodeCommand::Status { root } => install::status(root, json),
        NodeCommand::Doctor(options) => doctor::run(Role::Node, options, json).await,
        #[cfg(windows)]
        NodeCommand::Service { config } => crate::roles::service::dispatch(config).await,
    }
}
