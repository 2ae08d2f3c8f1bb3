//! Coordinators, storage nodes and `outrider up` as Windows services. On Linux, the packages have
//! systemd units for them.
//!
//! Each service has its own copy of the program, so that one is upgraded while the others run.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;

use crate::InstallError;
use crate::machine::{self, Machine, ServiceStatus};
use crate::plan::{self, InstallStep};
use crate::service::{stop_service, upgrade, wait_until};

/// A process other than the agent that can run as a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerRole {
    /// A coordinator.
    Coordinator,
    /// A storage node.
    Storage,
    /// A coordinator, storage nodes and the agent in one process.
    Up,
}

impl ServerRole {
    /// All roles.
    pub const ALL: [Self; 3] = [Self::Coordinator, Self::Storage, Self::Up];

    /// The role's name on the command line, and that of its folder.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Coordinator => "coordinator",
            Self::Storage => "storage",
            Self::Up => "up",
        }
    }

    /// The name of its service.
    pub fn service_name(self) -> &'static str {
        match self {
            Self::Coordinator => "OutriderCoordinator",
            Self::Storage => "OutriderStorage",
            Self::Up => "Outrider",
        }
    }
}

/// A service, and where its files are.
#[derive(Debug, Serialize)]
pub struct ServerReport {
    /// Its status in words.
    pub service: &'static str,
    /// The configuration file; for `up`, the folder of the fabric.
    pub config: PathBuf,
    /// The log file.
    pub log: Option<PathBuf>,
    /// The steps that changed the machine.
    pub changed: Vec<String>,
}

/// The service of one role on this machine, installed or not.
pub struct Server {
    role: ServerRole,
    machine: Box<dyn Machine>,
}

impl Server {
    /// Fails on other systems than Windows.
    pub fn open(role: ServerRole) -> Result<Self, InstallError> {
        Ok(Self { role, machine: machine::open_server(role)? })
    }

    /// Creates the service's folder, closed to all but administrators, and fills it with the member's
    /// folder `from` unless it has a configuration already. Returns the path of the configuration.
    pub fn prepare(&self, from: Option<&Path>) -> Result<PathBuf, InstallError> {
        self.machine.check_rights()?;
        let paths = self.machine.paths();
        if self.role == ServerRole::Up && machine::open(None)?.service()? != ServiceStatus::Absent {
            return Err(InstallError::AgentInstalled);
        }
        let is_missing = self.role != ServerRole::Up && !paths.config.exists();
        let file = paths.config.file_name().unwrap_or_default();
        let from = from.filter(|from| is_missing && from.join(file).is_file());
        if is_missing && from.is_none() {
            return Err(InstallError::NoMemberFolder(self.role.as_str()));
        }
        for step in plan::server_folders(paths) {
            self.machine.apply(&step)?;
        }
        if let Some(from) = from {
            // The configuration comes last, so that an interrupted copy is repeated.
            copy_folder(from, &paths.state, &from.join(file))?;
            copy_file(&from.join(file), &paths.config)?;
        }
        Ok(paths.config.clone())
    }

    /// Installs the running program as the service, or upgrades the service to it, and starts it.
    /// An upgrade of `up` waits at most `timeout` for the jobs of its agent.
    pub async fn install(
        &self,
        timeout: Duration,
        progress: impl Fn(&str),
    ) -> Result<ServerReport, InstallError> {
        let program = std::env::current_exe()
            .map_err(InstallError::system("determine the path of this program"))?;
        let installing = async {
            let mut changed = Vec::new();
            for step in plan::server_steps(self.machine.paths(), program.clone()) {
                changed.extend(self.machine.apply(&step)?.describe(&step));
            }
            Ok(ServerReport { changed, ..self.start().await? })
        };
        upgrade(&*self.machine, &program, timeout, progress, installing).await
    }

    /// Removes the service and its program. Keys, configuration and data stay.
    pub async fn uninstall(&self) -> Result<ServerReport, InstallError> {
        self.machine.check_rights()?;
        if self.machine.service()? != ServiceStatus::Absent {
            stop_service(&*self.machine).await?;
        }
        let paths = self.machine.paths();
        let mut steps = plan::server_steps(paths, PathBuf::new());
        steps.insert(0, InstallStep::Folder { path: paths.program_dir.clone(), private: false });
        let mut changed = Vec::new();
        for step in steps.iter().rev() {
            changed.extend(self.machine.undo(step)?.describe(step));
        }
        Ok(ServerReport { changed, ..self.report(ServiceStatus::Absent) })
    }

    /// Starts the service, and waits until it runs.
    pub async fn start(&self) -> Result<ServerReport, InstallError> {
        self.require_installed()?;
        self.machine.start()?;
        let has_settled = |status| status != ServiceStatus::Changing;
        match wait_until(&*self.machine, "start", has_settled).await? {
            ServiceStatus::Running => Ok(self.report(ServiceStatus::Running)),
            _ => Err(InstallError::ServiceFailed {
                name: self.role.service_name(),
                log: self.machine.paths().log.clone().unwrap_or_default(),
            }),
        }
    }

    /// Stops the service, and waits until it has stopped.
    pub async fn stop(&self) -> Result<ServerReport, InstallError> {
        self.require_installed()?;
        Ok(self.report(stop_service(&*self.machine).await?))
    }

    /// What the service manager reports.
    pub fn status(&self) -> Result<ServiceStatus, InstallError> {
        self.machine.service()
    }

    /// The service with this status.
    pub fn report(&self, status: ServiceStatus) -> ServerReport {
        let paths = self.machine.paths();
        let (config, log) = (paths.config.clone(), paths.log.clone());
        ServerReport { service: status.as_str(), config, log, changed: Vec::new() }
    }

    fn require_installed(&self) -> Result<(), InstallError> {
        match self.status()? {
            ServiceStatus::Absent => Err(InstallError::NoSuchService(self.role.as_str())),
            _ => self.machine.check_rights(),
        }
    }
}

fn copy_folder(from: &Path, to: &Path, except: &Path) -> Result<(), InstallError> {
    machine::folder(to)?;
    for entry in fs::read_dir(from).map_err(InstallError::file("read", from))? {
        let entry = entry.map_err(InstallError::file("read", from))?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_folder(&from, &to, except)?;
        } else if from != except {
            copy_file(&from, &to)?;
        }
    }
    Ok(())
}

/// The copy is a new file, so that it has the permissions of its new folder.
fn copy_file(from: &Path, to: &Path) -> Result<(), InstallError> {
    let content = fs::read(from).map_err(InstallError::file("read", from))?;
    Ok(outrider_process::io::fs::write_private(to, &content)?)
}
