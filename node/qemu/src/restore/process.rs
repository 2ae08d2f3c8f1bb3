//! QEMU processes: reads the command line of a running one, and starts VMs that outlive the agent.
//!
//! With systemd, each VM is a separate unit that systemd itself starts. The agent's unit can then
//! be stopped, killed or upgraded without affecting VMs, and its restrictions (no new privileges,
//! no writable code, killed first when memory is short) do not apply to them. Without systemd, a VM
//! is a separate process group.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use outrider_process::runtime::tasks::TaskSpawner;
use uuid::Uuid;

use crate::definition::VmDefinition;
use crate::error::QemuError;

/// How often to check whether the process is alive while waiting for its monitor.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for a QEMU to open its monitor.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The arguments and the working directory of a process; empty if the system does not provide them.
pub(crate) fn started_with(pid: Option<i32>) -> (Vec<String>, PathBuf) {
    let Some(pid) = pid else { return (Vec::new(), PathBuf::from("/")) };
    let folder = PathBuf::from(format!("/proc/{pid}"));
    let line = std::fs::read(folder.join("cmdline")).unwrap_or_default();
    let argv = line.split(|b| *b == 0).map(|a| String::from_utf8_lossy(a).into_owned());
    let mut argv: Vec<String> = argv.collect();
    // The command line ends with a zero byte.
    argv.pop();
    let cwd = std::fs::read_link(folder.join("cwd")).unwrap_or_else(|_| "/".into());
    (argv, cwd)
}

/// Starts a VM as a separate process group or unit, and waits until its monitor answers. The
/// returned value becomes true when the process has ended. (Do not connect to the monitor to find
/// that out: QEMU accepts one client at a time, and the next one waits.)
pub(crate) async fn start(
    definition: &VmDefinition,
    tasks: &TaskSpawner,
) -> Result<Arc<AtomicBool>, QemuError> {
    let log = definition.qmp.with_extension("log");
    let failed = |reason: String| QemuError::NotStarted {
        vm: definition.name.clone(),
        reason,
        log: log.clone(),
    };
    let mut started = StartingVm::new(definition, &log).map_err(|e| failed(e.to_string()))?;
    let began = tokio::time::Instant::now();
    loop {
        if let Ok(Some(status)) = started.child.try_wait() {
            // A QEMU that refuses its command line exits by itself.
            if status.signal().is_some() {
                let said = status.to_string();
                return Err(QemuError::ExitedEarly { vm: definition.name.clone(), said, log });
            }
            return Err(failed(format!("QEMU ended at once ({status}): {}", last_line(&log))));
        }
        if tokio::net::UnixStream::connect(&definition.qmp).await.is_ok() {
            break;
        }
        if began.elapsed() > START_TIMEOUT {
            let reason = format!(
                "its monitor {} did not appear within {START_TIMEOUT:?}",
                definition.qmp.display()
            );
            started.end();
            return Err(failed(reason));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // Wait for the process, so that it does not become a zombie. It does not end with the agent.
    let name = definition.name.clone();
    let stop = tasks.token();
    let ended = Arc::new(AtomicBool::new(false));
    let flag = ended.clone();
    tasks.spawn(&format!("process {name}"), async move {
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(Duration::from_secs(1)) => {}
            }
            match started.child.try_wait() {
                Ok(None) => continue,
                Ok(Some(status)) => {
                    tracing::info!(vm = name, %status, "a VM that a restore had started has ended");
                }
                Err(_) => {}
            }
            flag.store(true, Ordering::Release);
            return;
        }
    });
    Ok(ended)
}

/// A VM that is starting.
struct StartingVm {
    /// QEMU itself, or the `systemd-run` that waits for its unit.
    child: Child,
    unit: Option<String>,
}

impl StartingVm {
    fn new(definition: &VmDefinition, log: &Path) -> std::io::Result<Self> {
        let output = std::fs::File::create(log)?;
        let unit = systemd_starts().then(|| unit_of(definition.uuid, Uuid::new_v4()));
        let folder =
            if definition.cwd.is_dir() { definition.cwd.as_path() } else { Path::new("/") };
        let mut command = match &unit {
            Some(unit) => {
                let mut command = Command::new("systemd-run");
                command.args(as_unit(definition, unit, folder, log));
                command
            }
            None => {
                let (program, arguments) =
                    definition.argv.split_first().ok_or(std::io::ErrorKind::InvalidInput)?;
                let mut command = Command::new(program);
                command.args(arguments).current_dir(folder);
                command
            }
        };
        // VMs must not inherit the agent's own variables, which may contain secrets.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("OUTRIDER_") {
                command.env_remove(name);
            }
        }
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).process_group(0);
        Ok(Self { child: command.spawn()?, unit })
    }

    /// Kills a VM that failed to start.
    fn end(&mut self) {
        if let Some(unit) = &self.unit {
            let kill = ["kill", "--signal=KILL", unit];
            if let Err(e) = Command::new("systemctl").args(kill).stdin(Stdio::null()).status() {
                tracing::warn!(unit, error = %e, "cannot stop the unit; the VM may still be running");
            }
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Whether systemd manages this machine and the agent may start units, which requires root.
fn systemd_starts() -> bool {
    let in_path = |program: &str| {
        let path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&path).any(|folder| folder.join(program).is_file())
    };
    // The test that sd_booted(3) documents.
    Path::new("/run/systemd/system").is_dir()
        && rustix::process::geteuid().is_root()
        && in_path("systemd-run")
}

/// Name of the unit. It is unique per start, because systemd may still remember the previous start
/// of the VM.
fn unit_of(vm: Uuid, start: Uuid) -> String {
    let start = start.simple().to_string();
    format!("outrider-vm-{vm}-{}.service", &start[..8])
}

/// Arguments of `systemd-run`, which waits for the VM's end and returns its exit status.
fn as_unit(definition: &VmDefinition, unit: &str, folder: &Path, log: &Path) -> Vec<String> {
    let options = [
        "--quiet".to_owned(),
        "--wait".to_owned(),
        "--collect".to_owned(),
        "--slice=machine.slice".to_owned(),
        format!("--unit={unit}"),
        format!("--description=VM {} (restored by Outrider)", definition.name),
        format!("--property=WorkingDirectory={}", folder.display()),
        format!("--property=StandardOutput=append:{}", log.display()),
        format!("--property=StandardError=append:{}", log.display()),
        "--property=UMask=0077".to_owned(),
        "--".to_owned(),
    ];
    // A single dollar sign would begin a variable.
    let line = definition.argv.iter().map(|argument| argument.replace('$', "$$"));
    options.into_iter().chain(line).collect()
}

pub(crate) fn last_line(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let last = text.lines().rev().find(|l| !l.trim().is_empty());
    last.unwrap_or("it said nothing").chars().take(400).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_of_its_own_starts_exactly_the_command_line() {
        let text = serde_json::json!({
            "format": "outrider-qemu-vm/1", "name": "web", "uuid": Uuid::nil(), "cwd": "/", "qmp": "/s/web.qmp",
            "qga": "/s/web.qga", "disks": [], "argv": ["/usr/bin/qemu-system-x86_64", "-name", "$web,a=b c"],
        });
        let definition = VmDefinition::parse(text.to_string().as_bytes()).expect("a definition");
        let unit = unit_of(definition.uuid, Uuid::max());
        assert_eq!(unit, "outrider-vm-00000000-0000-0000-0000-000000000000-ffffffff.service");
        let line = as_unit(&definition, &unit, Path::new("/srv/a b"), Path::new("/s/web.log"));
        let (options, command) =
            line.split_at(line.iter().position(|a| a == "--").expect("an end of the options"));
        assert_eq!(command[1..], ["/usr/bin/qemu-system-x86_64", "-name", "$$web,a=b c"]);
        for wanted in [
            "--wait",
            "--slice=machine.slice",
            "--property=WorkingDirectory=/srv/a b",
            "--property=StandardError=append:/s/web.log",
        ] {
            assert!(options.iter().any(|o| o == wanted), "{wanted}: {options:?}");
        }
        assert!(!options.iter().any(|o| o == "--scope"), "a scope inherits all from the agent");
    }
}
