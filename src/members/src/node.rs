//! `outrider node`: runs an agent, and manages the service that runs it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use outrider_install::{InstallOptions, ServiceStatus, UninstallOptions};
use outrider_process::identity::Identity;
use outrider_setup::config::ProcessRole;
use outrider_terminal::{CommandResult, duration, output};
use serde::Serialize;

use super::doctor::{self, Doctor};
use super::qualify::{self, QualifyArgs};
use super::standby;

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Join this machine to a fabric, and run the agent as a service; upgrades an installed agent
    Install(InstallArgs),
    /// Remove the agent from this machine
    Uninstall(UninstallArgs),
    /// Start the installed agent
    Start,
    /// Stop the installed agent
    Stop,
    /// Show the status of the installed agent; exits with 1 when it is not connected
    Status {
        /// An image of a Linux machine instead of this one
        #[arg(long, value_name = "DIR")]
        root: Option<PathBuf>,
    },
    /// Check this host against the requirements of backups; changes nothing. Exits with 1 when something would stop backups
    Doctor(Doctor),
    /// Test what the agent assumes of Hyper-V, and run backups and restores, with small VMs that it creates and removes. Exits with 1 when backups or restores cannot be relied on
    Qualify(QualifyArgs),
    /// List the standby VMs of this host, or start them, without coordinators
    Standby(standby::local::Args),
    /// The entry point for the Windows service manager
    #[cfg(windows)]
    #[command(hide = true)]
    Service {
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct InstallArgs {
    /// The token that `outrider fabric token create --role node` printed; @FILE reads it from a file. Not needed again once
    /// this machine has joined
    #[arg(long, env = "OUTRIDER_JOIN_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    join: Option<String>,
    /// Name of the host; this machine's host name by default
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// The failover cluster; detected on Windows, the host's own name where there is none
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
    #[arg(long = "timeout", default_value = "10m", value_parser = duration, value_name = "TIME")]
    wait: Duration,
    /// How long to wait until the agent is connected; exits with 4 if it is not
    #[arg(
        long = "connect-timeout",
        default_value = "60s",
        value_parser = duration,
        value_name = "TIME"
    )]
    connect: Duration,
    /// Print errors only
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
pub(crate) struct UninstallArgs {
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
    #[arg(long = "timeout", default_value = "10m", value_parser = duration, value_name = "TIME")]
    wait: Duration,
    /// Print errors only
    #[arg(long)]
    quiet: bool,
    /// Remove it from an image of a Linux machine
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
}

pub(crate) async fn run(command: NodeCommand, version: &'static str, json: bool) -> CommandResult {
    match command {
        NodeCommand::Install(args) => install(args, json).await,
        NodeCommand::Uninstall(args) => uninstall(args, json).await,
        NodeCommand::Start => Ok(print_service(outrider_install::start().await?, json)),
        NodeCommand::Stop => Ok(print_service(outrider_install::stop().await?, json)),
        NodeCommand::Status { root } => status(root, json),
        NodeCommand::Standby(args) => standby::local::run(args, json).await,
        NodeCommand::Qualify(args) => Box::pin(qualify::run(args, version, json)).await,
        NodeCommand::Doctor(options) => doctor::run(ProcessRole::Node, options, json).await,
        #[cfg(windows)]
        NodeCommand::Service { config } => {
            use crate::roles::service::{Launch, dispatch};
            dispatch(Launch { role: None, config, log_file: None }).await
        }
    }
}

/// Prints progress on standard error.
fn progress(quiet: bool) -> impl Fn(&str) + Copy {
    move |line| {
        if !quiet {
            eprintln!("{line}");
        }
    }
}

async fn install(args: InstallArgs, json: bool) -> CommandResult {
    let InstallArgs {
        join,
        name,
        realm,
        hypervisor,
        metrics,
        settings,
        wait,
        connect,
        quiet,
        dry_run,
        root,
    } = args;
    let options =
        InstallOptions { join, name, realm, hypervisor, metrics, settings, root, wait, connect };
    if dry_run {
        let plan = outrider_install::dry_run(&options)?;
        match json {
            true => output::result(true, &plan),
            false => plan.steps.iter().for_each(|step| println!("{step}")),
        }
        return Ok(ExitCode::SUCCESS);
    }
    let progress = progress(quiet);
    let installed = Box::pin(outrider_install::install(&options, progress)).await;
    let installed = installed.map_err(outrider_terminal::CommandError::from);

    // Windows Installer shows no output, and its rollback removes the program.
    #[cfg(windows)]
    if let Err(error) = &installed {
        use outrider_process::telemetry::{event_log, host_events};
        let text = format!("The agent could not be installed: {}", error.sentence());
        event_log::report(host_events::Kind::Error, host_events::FAILED, &text);
    }
    let report = installed?;
    if report.connected {
        doctor::try_volumes(&report.config, progress).await?;
    }
    if json {
        output::result(true, &report);
        return Ok(ExitCode::SUCCESS);
    }
    report.changed.iter().for_each(|step| progress(step));
    let state = match report.connected {
        true => "is installed, runs, and is connected",
        false => "is installed; its service starts with the machine",
    };
    progress(&format!("node/{} {state}", report.name));
    Ok(ExitCode::SUCCESS)
}

async fn uninstall(args: UninstallArgs, json: bool) -> CommandResult {
    let UninstallArgs { keep_identity, clean, force, wait, quiet, root } = args;
    let options = UninstallOptions { keep_identity, clean, force, root, wait };
    let progress = progress(quiet);
    let report = outrider_install::uninstall(&options, progress).await?;
    if json {
        output::result(true, &report);
        return Ok(ExitCode::SUCCESS);
    }
    for line in &report.left {
        progress(&format!("left behind: {line}"));
    }
    if report.vms_without_base > 0 {
        let vms = report.vms_without_base;
        progress(&format!("the next backup of {vms} VM(s) that run here reads everything"));
    }
    if report.removed.is_empty() {
        progress("nothing of an agent is installed here");
    }
    for line in &report.removed {
        progress(&format!("removed: {line}"));
    }
    Ok(ExitCode::SUCCESS)
}

#[derive(Serialize)]
struct ServiceOutput {
    service: &'static str,
}

fn print_service(status: ServiceStatus, json: bool) -> ExitCode {
    if json {
        output::result(true, &ServiceOutput { service: status.as_str() });
    }
    ExitCode::SUCCESS
}

#[derive(Serialize)]
struct StatusOutput<'a> {
    service: &'static str,
    connected: bool,
    agent: Option<AgentOutput<'a>>,
    config: &'a Path,
    certificate_ends_unix: Option<i64>,
}

#[derive(Serialize)]
struct AgentOutput<'a> {
    version: &'a str,
    jobs: i64,
    reason: &'a str,
    pid: u32,
}

/// Fails when the agent is not connected, so that scripts can wait for it.
fn status(root: Option<PathBuf>, json: bool) -> CommandResult {
    let agent = outrider_install::inspect(root)?;
    let connected = agent.live_status().is_some_and(|status| status.connected);
    let exit = if connected { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    if json {
        let status = StatusOutput {
            service: agent.service.as_str(),
            connected,
            agent: agent.last_status.as_ref().map(|s| AgentOutput {
                version: &s.version,
                jobs: s.jobs,
                reason: &s.reason,
                pid: s.pid,
            }),
            config: &agent.config,
            certificate_ends_unix: agent.identity.as_ref().map(Identity::not_after_unix).ok(),
        };
        output::result(connected, &status);
        return Ok(exit);
    }
    println!("service      {}", agent.service.as_str());
    match agent.live_status() {
        Some(status) => {
            match status.connected {
                true => println!("coordinator  connected"),
                false => println!("coordinator  not connected: {}", status.reason),
            }
            println!("jobs         {}", status.jobs);
            println!("release      {}", status.version);
        }
        None => println!("coordinator  not connected: the agent does not run"),
    }
    match &agent.identity {
        Ok(identity) => {
            let expiry = u64::try_from(identity.not_after_unix()).unwrap_or(0) * 1000;
            println!("identity     {}, until {}", identity.peer(), output::time(expiry));
        }
        Err(error) => println!("identity     {error}"),
    }
    println!("config       {}", agent.config.display());
    Ok(exit)
}
