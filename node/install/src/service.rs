//! Starts, stops and inspects the installed agent.

use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_node::agent::status::AgentStatus;
use outrider_process::identity::{Identity, IdentityError};
use tokio::time::Instant;

use crate::machine::{self, Machine, ServiceStatus};
use crate::{InstallError, running_jobs};

/// How long the service may take to start or stop.
const TRANSITION_TIMEOUT: Duration = Duration::from_secs(120);
/// Not every system notifies about the changes of a service.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The agent that is installed on a machine.
#[derive(Debug)]
pub struct InstalledAgent {
    /// What the service manager reports.
    pub service: ServiceStatus,
    /// What the agent last wrote into its status file, even if it has stopped since.
    pub last_status: Option<AgentStatus>,
    /// Its certificate and keys.
    pub identity: Result<Identity, IdentityError>,
    /// Its configuration file.
    pub config: PathBuf,
}

impl InstalledAgent {
    /// The status of an agent that runs.
    pub fn live_status(&self) -> Option<&AgentStatus> {
        self.last_status
            .as_ref()
            .filter(|status| self.service != ServiceStatus::Stopped && !status.ended)
    }
}

/// Reads the state of this machine's agent, or of that in the Linux image below `root`.
pub fn inspect(root: Option<PathBuf>) -> Result<InstalledAgent, InstallError> {
    let machine = installed(root)?;
    let paths = machine.paths();
    Ok(InstalledAgent {
        service: machine.service()?,
        last_status: AgentStatus::read(&paths.status),
        identity: Identity::load(&paths.identity),
        config: paths.config.clone(),
    })
}

/// Where an installation on this machine has its configuration file.
pub fn config_path() -> Result<PathBuf, InstallError> {
    Ok(machine::open(None)?.paths().config.clone())
}

/// Starts the service, and waits until it runs.
pub async fn start() -> Result<ServiceStatus, InstallError> {
    let machine = installed(None)?;
    machine.check_rights()?;
    if machine.service()? != ServiceStatus::Running {
        machine.start()?;
    }
    wait_until(&*machine, "start", |status| status == ServiceStatus::Running).await
}

/// Stops the service, and waits until it has stopped.
pub async fn stop() -> Result<ServiceStatus, InstallError> {
    let machine = installed(None)?;
    machine.check_rights()?;
    stop_service(&*machine).await
}

fn installed(root: Option<PathBuf>) -> Result<Box<dyn Machine>, InstallError> {
    let machine = machine::open(root)?;
    match machine.service()? {
        ServiceStatus::Absent => Err(InstallError::NotInstalled),
        _ => Ok(machine),
    }
}

/// Runs `install`. If that replaces the program of a running service, the service is stopped first,
/// once its jobs have ended, and is started again if `install` fails.
pub(crate) async fn upgrade<T>(
    machine: &dyn Machine,
    program: &Path,
    timeout: Duration,
    progress: impl Fn(&str),
    install: impl Future<Output = Result<T, InstallError>>,
) -> Result<T, InstallError> {
    let paths = machine.paths();
    let must_stop = matches!(machine.service()?, ServiceStatus::Running | ServiceStatus::Changing)
        && machine::differs(program, &paths.program)?;
    if must_stop {
        running_jobs::wait_for_jobs(&paths.status, timeout, &progress).await?;
        stop_service(machine).await?;
        progress("the old service has stopped");
    }
    let installed = install.await;
    if installed.is_err() && must_stop && machine.service()? == ServiceStatus::Stopped {
        // The program on disk is intact, be it the old or the new one.
        machine.start()?;
        progress("the service runs again");
    }
    installed
}

pub(crate) async fn stop_service(machine: &dyn Machine) -> Result<ServiceStatus, InstallError> {
    machine.stop()?;
    let has_stopped = |status| {
        matches!(status, ServiceStatus::Stopped | ServiceStatus::Absent | ServiceStatus::Unknown)
    };
    wait_until(machine, "stop", has_stopped).await
}

pub(crate) async fn wait_until(
    machine: &dyn Machine,
    action: &'static str,
    is_done: impl Fn(ServiceStatus) -> bool,
) -> Result<ServiceStatus, InstallError> {
    let deadline = Instant::now() + TRANSITION_TIMEOUT;
    loop {
        let status = machine.service()?;
        if is_done(status) {
            return Ok(status);
        }
        if Instant::now() >= deadline {
            return Err(InstallError::ServiceTimeout { action, status });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
