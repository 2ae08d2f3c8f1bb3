//! The demo's processes, which all run this binary. One that exits unexpectedly is restarted, as a
//! service manager would do. Only with `--keep` do they outlive the demo.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use outrider_harness::fabric::{LAB, MemberProcess};
use outrider_harness::process::{Attachment, Process, ProcessSpec};
use outrider_process::net::ports::Ready;
use outrider_terminal::CommandError;
use tokio::sync::{Mutex, watch};
use tokio_util::task::AbortOnDropHandle;

use crate::progress::Progress;

/// Generous, because two cores may be busy with three disks.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval at which the processes are checked for unexpected exits.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A process that needs more starts than this is considered faulty.
const MAX_STARTS: u32 = 20;
/// Each role needs those after it for an orderly stop. Process names begin with their role.
const STOP_ORDER: [&str; 4] = ["node", "storage", "coordinator", LAB];

type ProcessTable = Arc<Mutex<BTreeMap<String, Process>>>;

/// The state of a process.
#[derive(Debug)]
pub(super) struct ProcessStatus {
    pub(super) name: String,
    /// Process id, while it runs.
    pub(super) pid: Option<u32>,
    /// Addresses by purpose.
    pub(super) ready: Option<Ready>,
    /// Largest resident set size over all starts; 0 if the system does not report it.
    pub(super) peak_rss_bytes: u64,
    pub(super) starts: u32,
}

/// All processes of the demo.
#[derive(Debug)]
pub(super) struct Processes {
    logs: PathBuf,
    clock: PathBuf,
    attachment: Attachment,
    running: ProcessTable,
    fatal: watch::Receiver<Option<String>>,
    supervisor: AbortOnDropHandle<()>,
}

impl Processes {
    pub(super) fn new(dir: &Path, keep: bool, progress: Progress) -> Result<Self, CommandError> {
        let logs = dir.join("logs");
        std::fs::create_dir_all(&logs)?;
        let attachment = if keep { Attachment::Detached } else { Attachment::Supervised };
        let running = ProcessTable::default();
        let (sender, fatal) = watch::channel(None);
        let supervisor = tokio::spawn(supervise(Arc::clone(&running), progress, sender));
        Ok(Self {
            logs,
            clock: dir.join("clock"),
            attachment,
            running,
            fatal,
            supervisor: AbortOnDropHandle::new(supervisor),
        })
    }

    /// Resolves when a process cannot be kept running.
    pub(super) fn fatal_error(&self) -> impl Future<Output = CommandError> + use<> {
        let mut fatal = self.fatal.clone();
        async move {
            let message = fatal.wait_for(Option::is_some).await.ok().and_then(|m| m.clone());
            CommandError::new(
                message.unwrap_or_else(|| "the processes' supervisor ended".to_owned()),
            )
        }
    }

    /// Sets the clocks of all processes behind the real one. The first call precedes their start.
    pub(super) fn set_lag(&self, lag_ms: u64) -> std::io::Result<()> {
        let new = self.clock.with_extension("new");
        std::fs::write(&new, lag_ms.to_string())?;
        std::fs::rename(new, &self.clock)
    }

    /// Starts processes in parallel and returns when all serve requests.
    pub(super) async fn start(&self, members: &[MemberProcess]) -> Result<(), CommandError> {
        let mut running = self.running.lock().await;
        for member in members {
            let mut spec = member.spec(&self.logs, self.attachment)?;
            if self.clock.exists() {
                spec.arguments.splice(..0, ["--demo-clock".into(), self.clock.clone().into()]);
            }
            running.insert(member.name.clone(), Process::start(spec)?);
        }
        for process in running.values_mut() {
            process.wait_ready(START_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Kills a process with SIGKILL and does not restart it. Returns its process id.
    pub(super) async fn kill(&self, name: &str) -> Result<u32, CommandError> {
        let mut running = self.running.lock().await;
        let process = running.get_mut(name).ok_or_else(|| unknown(name))?;
        let pid = process.id().unwrap_or_default();
        process.kill();
        Ok(pid)
    }

    /// Starts a process that was killed.
    pub(super) async fn restart(&self, name: &str) -> Result<(), CommandError> {
        let mut running = self.running.lock().await;
        restart(running.get_mut(name).ok_or_else(|| unknown(name))?).await
    }

    /// The state of all processes.
    pub(super) async fn all(&self) -> Vec<ProcessStatus> {
        let status = |process: &Process| ProcessStatus {
            name: process.spec.name.clone(),
            pid: process.id(),
            ready: process.announced().cloned(),
            peak_rss_bytes: process.memory().peak,
            starts: process.starts(),
        };
        self.running.lock().await.values().map(status).collect()
    }

    /// Stops all processes. Returns a message for each one that did not exit in order.
    pub(super) async fn stop(&self) -> Vec<String> {
        self.supervisor.abort();
        let mut running = self.running.lock().await;
        let mut problems = Vec::new();
        for role in STOP_ORDER {
            let group =
                running.values_mut().filter(|p| p.spec.name.starts_with(role) && p.id().is_some());
            problems.extend(join_all(group.map(stop)).await.into_iter().flatten());
        }
        problems
    }
}

fn unknown(name: &str) -> CommandError {
    CommandError::new(format!("the demo has no process {name:?}"))
}

async fn restart(process: &mut Process) -> Result<(), CommandError> {
    process.restart()?;
    process.wait_ready(START_TIMEOUT).await?;
    Ok(())
}

async fn stop(process: &mut Process) -> Option<String> {
    match process.stop(STOP_TIMEOUT).await {
        Ok(status) if status.success() => None,
        Ok(status) => Some(format!("{} exited with {status}", process.spec.name)),
        Err(error) => Some(error.to_string()),
    }
}

/// Restarts the processes that exit unexpectedly, until one cannot be kept running.
async fn supervise(
    running: ProcessTable,
    progress: Progress,
    fatal: watch::Sender<Option<String>>,
) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for process in running.lock().await.values_mut() {
            if let Err(error) = restart_if_exited(process, progress).await {
                fatal.send_replace(Some(error.sentence()));
                return;
            }
        }
    }
}

async fn restart_if_exited(process: &mut Process, progress: Progress) -> Result<(), CommandError> {
    let Some(status) = process.exited() else { return Ok(()) };
    let ProcessSpec { name, log, .. } = &process.spec;
    let fatal = match process.starts() {
        _ if name == LAB => "the simulated cluster died, and its VMs with it".to_owned(),
        starts if starts > MAX_STARTS => format!("{name} died {starts} times"),
        _ => {
            progress.line(format!("    ! {name} exited unexpectedly ({status}); restarting it"));
            return restart(process).await;
        }
    };
    Err(CommandError::new(format!("{fatal} ({status}); its log is {}", log.display())))
}
