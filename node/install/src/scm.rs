//! Windows: a service of the service manager, a source in the event log, and a firewall rule.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_process::telemetry::event_log::SOURCE;
use windows_registry::LOCAL_MACHINE;
use windows_service::Error;
use windows_service::service::{
    Service as Handle, ServiceAccess, ServiceAction, ServiceActionType, ServiceErrorControl,
    ServiceFailureActions, ServiceFailureResetPeriod, ServiceInfo, ServiceSidType,
    ServiceStartType, ServiceState, ServiceType,
};
use windows_service::service_manager::{ServiceManager, ServiceManagerAccess};

use crate::machine::{self, Machine, ServiceStatus, StepOutcome};
use crate::paths::InstallPaths;
use crate::plan::InstallStep;
use crate::{InstallError, ServerRole};

/// Name of the agent's service.
pub const SERVICE_NAME: &str = "OutriderNode";
/// Delays in seconds before the service is restarted. The last one repeats.
const RESTART_DELAYS: [u64; 3] = [5, 30, 120];
/// After this time without a failure, the delays start again from the first.
const FAILURE_RESET_PERIOD: Duration = Duration::from_secs(24 * 3600);
/// Time that jobs get to close their files before the machine shuts down.
const PRESHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// Full access for the system account. The id works in every language of Windows.
const SYSTEM: &str = "*S-1-5-18:(OI)(CI)F";
const ADMINISTRATORS: &str = "*S-1-5-32-544:(OI)(CI)F";

const ACCESS_DENIED: i32 = 5;
const NO_SUCH_SERVICE: i32 = 1060;
const ALREADY_RUNNING: i32 = 1056;
const NOT_ACTIVE: i32 = 1062;
const MARKED_FOR_DELETE: i32 = 1072;

/// How Windows knows the service of a role.
struct ServiceNames {
    name: &'static str,
    display: &'static str,
    description: &'static str,
    firewall_rule: &'static str,
}

impl ServiceNames {
    /// `None` stands for the agent.
    fn of(role: Option<ServerRole>) -> Self {
        let (display, description) = match role {
            None => (
                "Outrider node agent",
                "Backs up the virtual machines of this host for an Outrider fabric, and restores them.",
            ),
            Some(ServerRole::Coordinator) => (
                "Outrider coordinator",
                "Schedules the backups of an Outrider fabric, and serves its console.",
            ),
            Some(ServerRole::Storage) => {
                ("Outrider storage node", "Stores the backups of an Outrider fabric.")
            }
            Some(ServerRole::Up) => {
                ("Outrider", "Coordinator, storage and node agent for this machine.")
            }
        };
        let name = role.map_or(SERVICE_NAME, ServerRole::service_name);
        let firewall_rule = if role.is_some() { display } else { "Outrider node metrics" };
        Self { name, display, description, firewall_rule }
    }
}

/// This machine, for one service.
pub(crate) struct Windows {
    paths: InstallPaths,
    system: PathBuf,
    /// `None` stands for the agent.
    role: Option<ServerRole>,
    names: ServiceNames,
}

impl Windows {
    pub(crate) fn new(role: Option<ServerRole>) -> Result<Self, InstallError> {
        let folder = |variable: &'static str| {
            let path = std::env::var_os(variable).map(PathBuf::from);
            path.filter(|path| path.is_absolute()).ok_or(InstallError::NoSystemFolder(variable))
        };
        let paths = InstallPaths::windows(&folder("ProgramFiles")?, &folder("ProgramData")?);
        let paths = role.into_iter().fold(paths, InstallPaths::of_server);
        Ok(Self {
            paths,
            system: folder("SystemRoot")?.join("System32"),
            role,
            names: ServiceNames::of(role),
        })
    }

    fn run(&self, program: &str, args: &[&str]) -> Result<String, InstallError> {
        // The full path ensures that a program in the current folder is never run with
        // administrator rights.
        let program = self.system.join(program);
        machine::run(&program.display().to_string(), args)
    }

    /// Restricts a folder to the system and administrators. New files in it inherit that.
    fn restrict_access(&self, path: &Path) -> Result<(), InstallError> {
        let path = path.display().to_string();
        self.run("icacls.exe", &[&path, "/setowner", "*S-1-5-32-544", "/T", "/C", "/Q"])?;
        let grant = "/grant:r";
        self.run(
            "icacls.exe",
            &[&path, "/inheritance:r", grant, SYSTEM, grant, ADMINISTRATORS, "/Q"],
        )?;
        Ok(())
    }

    /// Whether another service of Outrider is installed. They share the event log source.
    fn has_other_services(&self) -> Result<bool, InstallError> {
        let all = ServerRole::ALL.map(ServerRole::service_name).into_iter().chain([SERVICE_NAME]);
        for name in all.filter(|name| *name != self.names.name) {
            if open(name, ServiceAccess::QUERY_STATUS)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn event_source() -> String {
        format!(r"SYSTEM\CurrentControlSet\Services\EventLog\Application\{SOURCE}")
    }
}

fn manager(access: ServiceManagerAccess) -> Result<ServiceManager, InstallError> {
    ServiceManager::local_computer(None::<&str>, access)
        .map_err(|e| failed("open the service manager", e))
}

/// The service, if it is installed.
fn open(name: &str, access: ServiceAccess) -> Result<Option<Handle>, InstallError> {
    match manager(ServiceManagerAccess::CONNECT)?.open_service(name, access) {
        Ok(service) => Ok(Some(service)),
        Err(error) if code(&error) == Some(NO_SUCH_SERVICE) => Ok(None),
        Err(error) => Err(failed("open the service", error)),
    }
}

fn installed(name: &str, access: ServiceAccess) -> Result<Handle, InstallError> {
    open(name, access)?.ok_or(InstallError::NotInstalled)
}

fn code(error: &Error) -> Option<i32> {
    match error {
        Error::Winapi(io) => io.raw_os_error(),
        _ => None,
    }
}

fn failed(action: &'static str, error: Error) -> InstallError {
    if code(&error) == Some(ACCESS_DENIED) {
        return InstallError::NotAdministrator { action };
    }
    InstallError::System { action, source: Box::new(error) }
}

fn info(machine: &Windows, program: &Path, config: &Path) -> ServiceInfo {
    let launch_arguments: Vec<OsString> = match machine.role {
        None => vec!["node".into(), "service".into(), "--config".into(), config.into()],
        // The paths are given, because a service has another environment than its installer.
        Some(role) => {
            let head = ["service", "run", role.as_str()].map(OsString::from);
            let log = machine.paths.log.iter().map(OsString::from);
            head.into_iter().chain([config.into()]).chain(log).collect()
        }
    };
    ServiceInfo {
        name: machine.names.name.into(),
        display_name: machine.names.display.into(),
        service_type: ServiceType::OWN_PROCESS,
        start_type: ServiceStartType::AutoStart,
        error_control: ServiceErrorControl::Normal,
        executable_path: program.to_owned(),
        launch_arguments,
        dependencies: Vec::new(),
        // LocalSystem: required for WMI, virtual disks and cluster shared volumes.
        account_name: None,
        account_password: None,
    }
}

fn create(machine: &Windows, program: &Path, config: &Path) -> Result<StepOutcome, InstallError> {
    let access = ServiceAccess::QUERY_STATUS | ServiceAccess::CHANGE_CONFIG | ServiceAccess::START;
    let info = info(machine, program, config);
    let (service, outcome) = match open(machine.names.name, access)? {
        Some(service) => {
            service.change_config(&info).map_err(|e| failed("change the service", e))?;
            (service, StepOutcome::Unchanged)
        }
        None => {
            let manager =
                manager(ServiceManagerAccess::CONNECT | ServiceManagerAccess::CREATE_SERVICE)?;
            let created = manager.create_service(&info, access).map_err(|error| {
                if code(&error) == Some(MARKED_FOR_DELETE) {
                    return InstallError::ServiceMarkedForDeletion;
                }
                failed("create the service", error)
            })?;
            (created, StepOutcome::Changed)
        }
    };
    let action = |seconds| ServiceAction {
        action_type: ServiceActionType::Restart,
        delay: Duration::from_secs(seconds),
    };
    let failures = ServiceFailureActions {
        reset_period: ServiceFailureResetPeriod::After(FAILURE_RESET_PERIOD),
        reboot_msg: None,
        command: None,
        actions: Some(RESTART_DELAYS.map(action).to_vec()),
    };
    // The agent works without each of these settings, so a system that lacks one is accepted.
    let settings = [
        ("a description", service.set_description(machine.names.description)),
        ("a delayed start", service.set_delayed_auto_start(true)),
        ("to be started again", service.update_failure_actions(failures)),
        (
            "to be started again after an error",
            service.set_failure_actions_on_non_crash_failures(true),
        ),
        (
            "an identifier of its own",
            service.set_config_service_sid_info(ServiceSidType::Unrestricted),
        ),
        ("time before a shutdown", service.set_preshutdown_timeout(PRESHUTDOWN_TIMEOUT)),
    ];
    for (what, result) in settings {
        if let Err(error) = result {
            eprintln!("note: the service was not given {what}: {error}");
        }
    }
    Ok(outcome)
}

impl Machine for Windows {
    fn paths(&self) -> &InstallPaths {
        &self.paths
    }

    fn paths_inside(&self) -> InstallPaths {
        self.paths.clone()
    }

    fn check_rights(&self) -> Result<(), InstallError> {
        manager(ServiceManagerAccess::CONNECT | ServiceManagerAccess::CREATE_SERVICE).map(drop)
    }

    fn hypervisor(&self) -> &'static str {
        "hyperv"
    }

    fn cluster(&self) -> Option<String> {
        // The hive of the cluster database is loaded only while the cluster service runs.
        let keys = ["Cluster", r"SYSTEM\CurrentControlSet\Services\ClusSvc\Parameters"];
        keys.into_iter().find_map(|key| {
            let name = LOCAL_MACHINE.open(key).and_then(|key| key.get_string("ClusterName"));
            name.ok().filter(|name| !name.is_empty())
        })
    }

    fn is_windows(&self) -> bool {
        true
    }

    fn service(&self) -> Result<ServiceStatus, InstallError> {
        let Some(service) = open(self.names.name, ServiceAccess::QUERY_STATUS)? else {
            return Ok(ServiceStatus::Absent);
        };
        let status = service.query_status().map_err(|e| failed("query the service", e))?;
        Ok(match status.current_state {
            ServiceState::Running => ServiceStatus::Running,
            ServiceState::Stopped => ServiceStatus::Stopped,
            _ => ServiceStatus::Changing,
        })
    }

    fn start(&self) -> Result<(), InstallError> {
        match installed(self.names.name, ServiceAccess::START)?.start::<&str>(&[]) {
            Err(error) if code(&error) != Some(ALREADY_RUNNING) => {
                Err(failed("start the service", error))
            }
            _ => Ok(()),
        }
    }

    fn stop(&self) -> Result<(), InstallError> {
        match installed(self.names.name, ServiceAccess::STOP)?.stop() {
            Err(error) if code(&error) != Some(NOT_ACTIVE) => {
                Err(failed("stop the service", error))
            }
            _ => Ok(()),
        }
    }

    fn apply(&self, step: &InstallStep) -> Result<StepOutcome, InstallError> {
        match step {
            InstallStep::Folder { path, private } => {
                let outcome = machine::folder(path)?;
                // The other folders are inside this one and inherit its permissions.
                if *private && *path == self.paths.config_dir {
                    self.restrict_access(path)?;
                }
                Ok(outcome)
            }
            InstallStep::Program { from, to } => machine::program(from, to),
            InstallStep::Config { path, content } => machine::config(path, content),
            InstallStep::EventSource => {
                let existed = LOCAL_MACHINE.open(Self::event_source()).is_ok();
                let registered = LOCAL_MACHINE.create(Self::event_source()).and_then(|key| {
                    key.set_expand_string(
                        "EventMessageFile",
                        r"%SystemRoot%\System32\EventCreate.exe",
                    )?;
                    key.set_u32("TypesSupported", 7)
                });
                registered.map_err(InstallError::system("register the event log source"))?;
                Ok(if existed { StepOutcome::Unchanged } else { StepOutcome::Changed })
            }
            InstallStep::Firewall { port, program } => {
                self.undo(step)?;
                let name = format!("name={}", self.names.firewall_rule);
                let program = format!("program={}", program.display());
                let port = port.map(|port| format!("localport={port}"));
                let mut rule = vec![
                    "advfirewall",
                    "firewall",
                    "add",
                    "rule",
                    &name,
                    "dir=in",
                    "action=allow",
                    &program,
                ];
                rule.extend(port.iter().flat_map(|port| ["protocol=TCP", port]));
                self.run("netsh.exe", &rule).map(|_| StepOutcome::Changed)
            }
            InstallStep::Service { program, config } => create(self, program, config),
        }
    }

    fn undo(&self, step: &InstallStep) -> Result<StepOutcome, InstallError> {
        match step {
            InstallStep::Service { .. } => match open(self.names.name, ServiceAccess::DELETE)? {
                Some(service) => {
                    service.delete().map_err(|e| failed("remove the service", e))?;
                    Ok(StepOutcome::Changed)
                }
                None => Ok(StepOutcome::Unchanged),
            },
            InstallStep::EventSource => {
                if LOCAL_MACHINE.open(Self::event_source()).is_err() || self.has_other_services()? {
                    return Ok(StepOutcome::Unchanged);
                }
                LOCAL_MACHINE
                    .remove_tree(Self::event_source())
                    .map_err(InstallError::system("remove the event log source"))?;
                Ok(StepOutcome::Changed)
            }
            InstallStep::Firewall { .. } => {
                let name = format!("name={}", self.names.firewall_rule);
                let args = ["advfirewall", "firewall", "delete", "rule", name.as_str()];
                // The command fails if the rule does not exist.
                Ok(if self.run("netsh.exe", &args).is_ok() {
                    StepOutcome::Changed
                } else {
                    StepOutcome::Unchanged
                })
            }
            InstallStep::Config { path, .. } => machine::remove_file(path),
            InstallStep::Program { to, .. } => self.remove_program(to),
            InstallStep::Folder { path, .. } => Ok(machine::remove_if_empty(path)),
        }
    }

    fn remove_program(&self, path: &Path) -> Result<StepOutcome, InstallError> {
        let running = std::env::current_exe().ok();
        let same =
            running.and_then(|r| std::fs::canonicalize(r).ok()) == std::fs::canonicalize(path).ok();
        if same && path.exists() {
            // A running program cannot be removed. A helper process removes it shortly after this
            // one exits.
            self_replace::self_delete_outside_path(&self.paths.program_dir)
                .map_err(InstallError::file("remove", path))?;
            return Ok(StepOutcome::Changed);
        }
        machine::remove_file(path)
    }
}
