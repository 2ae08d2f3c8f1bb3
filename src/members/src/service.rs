//! `outrider service`: coordinators, storage nodes and `outrider up` as Windows services.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use outrider_install::{Server, ServerReport, ServerRole, ServiceStatus};
use outrider_setup::config::{ProcessRole, load};
use outrider_terminal::{CommandError, CommandResult, output};

use crate::roles::up::SiteArgs;

/// How long an upgrade of `up` waits for running jobs.
const JOBS_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Subcommand)]
pub(crate) enum ServiceCommand {
    /// Install a service and start it; upgrades an installed one to this program
    #[command(subcommand)]
    Install(InstallCommand),
    /// Remove a service. Its keys, configuration and data stay
    Uninstall(RoleArg),
    /// Start a service
    Start(RoleArg),
    /// Stop a service
    Stop(RoleArg),
    /// Show the status of a service; exits with 1 when it does not run
    Status(RoleArg),
    /// The entry point for the Windows service manager
    #[cfg(windows)]
    #[command(hide = true)]
    Run {
        #[command(flatten)]
        role: RoleArg,
        config: PathBuf,
        log_file: Option<PathBuf>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum InstallCommand {
    /// A coordinator
    Coordinator(MemberFolder),
    /// A storage node
    Storage(MemberFolder),
    /// Everything in one process; the first installation creates the fabric
    Up(SiteArgs),
}

#[derive(Debug, Args)]
pub(crate) struct MemberFolder {
    /// The member's folder with its identity and configuration. It is copied at the first installation
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct RoleArg {
    /// Which service
    #[arg(value_parser = role_parser())]
    role: ServerRole,
}

fn role_parser() -> impl TypedValueParser<Value = ServerRole> {
    PossibleValuesParser::new(ServerRole::ALL.map(ServerRole::as_str)).try_map(|name| {
        ServerRole::ALL.into_iter().find(|role| role.as_str() == name).ok_or("unknown role")
    })
}

pub(crate) async fn run(command: ServiceCommand, json: bool) -> CommandResult {
    let mut ok = true;
    let report = match command {
        ServiceCommand::Install(command) => install(command).await?,
        ServiceCommand::Uninstall(RoleArg { role }) => Server::open(role)?.uninstall().await?,
        ServiceCommand::Start(RoleArg { role }) => Server::open(role)?.start().await?,
        ServiceCommand::Stop(RoleArg { role }) => Server::open(role)?.stop().await?,
        ServiceCommand::Status(RoleArg { role }) => {
            let server = Server::open(role)?;
            let status = server.status()?;
            ok = status == ServiceStatus::Running;
            server.report(status)
        }
        #[cfg(windows)]
        ServiceCommand::Run { role: RoleArg { role }, config, log_file } => {
            use crate::roles::service::{Launch, dispatch};
            return dispatch(Launch { role: Some(role), config, log_file }).await;
        }
    };
    if json {
        output::result(ok, &report);
    } else {
        println!("service  {}", report.service);
        println!("config   {}", report.config.display());
        report.log.iter().for_each(|log| println!("log      {}", log.display()));
    }
    Ok(if ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// A wrong configuration is reported here, before a running service is stopped.
async fn install(command: InstallCommand) -> Result<ServerReport, CommandError> {
    let server = match command {
        InstallCommand::Coordinator(MemberFolder { from }) => {
            let server = Server::open(ServerRole::Coordinator)?;
            let config = server.prepare(from.as_deref())?;
            load::<outrider_coordinator::Config>(ProcessRole::Coordinator, &config)?;
            server
        }
        InstallCommand::Storage(MemberFolder { from }) => {
            let server = Server::open(ServerRole::Storage)?;
            let config = server.prepare(from.as_deref())?;
            load::<outrider_storage::Config>(ProcessRole::Storage, &config)?;
            server
        }
        InstallCommand::Up(site) => {
            let server = Server::open(ServerRole::Up)?;
            let (site, first_start) = site.prepare(&server.prepare(None)?)?;
            if let Some(first_start) = first_start {
                first_start.succeeded();
                let operator = site.operator.display();
                eprintln!(
                    "In an administrator's PowerShell:\n\n  $env:OUTRIDER_CONFIG = '{operator}'\n  outrider status\n"
                );
            }
            server
        }
    };
    Ok(server.install(JOBS_TIMEOUT, |line| eprintln!("{line}")).await?)
}
