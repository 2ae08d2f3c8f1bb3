//! A QEMU process that never outlives its owner.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::error::Error;
use crate::wait::until;
use crate::watchdog::Watchdog;

/// Runs its arguments as a command, prints the process id, and kills the process when standard
/// input closes.
const WATCHDOG_SCRIPT: &str = r#"
exec 3<&0
"$@" 3<&- </dev/null >>"$OUTRIDER_VM_LOG" 2>&1 &
vm=$!
echo $vm
{ cat >/dev/null; kill -9 $vm; } <&3 >/dev/null 2>&1 &
watcher=$!
exec 3<&- 0<&-
wait $vm
code=$?
kill $watcher
exit $code
"#;

/// One QEMU process.
#[derive(Debug)]
pub struct Process {
    pid: Pid,
    /// `None` for a process that was started elsewhere.
    watchdog: Option<Watchdog>,
}

impl Process {
    /// Starts a command line. Its output goes to `log`.
    ///
    /// # Errors
    /// [`Error::Start`].
    pub fn start(command_line: &[OsString], log: &Path) -> Result<Self, Error> {
        let text = || command_line.first().map_or_else(String::new, |c| c.display().to_string());
        let fail = |source| Error::Start { command: text(), source };
        let mut shell = Command::new("sh");
        shell
            .args(["-c", WATCHDOG_SCRIPT, "outrider-watchdog"])
            .args(command_line)
            .env("OUTRIDER_VM_LOG", log);
        let (watchdog, line) = Watchdog::start(&mut shell).map_err(fail)?;
        let pid = line.parse().ok().and_then(Pid::from_raw);
        let pid = pid.ok_or_else(|| fail(std::io::Error::other("it tells no process id")))?;
        Ok(Self { pid, watchdog: Some(watchdog) })
    }

    /// Takes over a process that was started elsewhere.
    #[must_use]
    pub fn adopt(pid: Pid) -> Self {
        Self { pid, watchdog: None }
    }

    /// The process id.
    #[must_use]
    pub fn pid(&self) -> Pid {
        self.pid
    }

    /// Whether the process is still running.
    pub fn runs(&mut self) -> bool {
        match &mut self.watchdog {
            Some(watchdog) => watchdog.runs(),
            None => test_kill_process(self.pid).is_ok() && !is_zombie(self.pid),
        }
    }

    /// Sends SIGKILL, like a power cut of this VM.
    pub fn kill(&mut self) {
        if self.runs() {
            // This fails only if the process has already exited.
            let _ = kill_process(self.pid, Signal::KILL);
        }
        if let Some(watchdog) = self.watchdog.take() {
            watchdog.wait();
        }
    }

    /// Sends SIGSTOP or SIGCONT. While suspended, the whole VM is frozen, including its
    /// monitors.
    pub fn pause(&self, paused: bool) {
        let signal = if paused { Signal::STOP } else { Signal::CONT };
        let _ = kill_process(self.pid, signal);
    }

    /// Waits until the process has exited.
    ///
    /// # Errors
    /// [`Error::Late`].
    pub async fn ended(&mut self, vm: &str, timeout: Duration) -> Result<(), Error> {
        until(&format!("the end of {vm}'s process"), timeout, async || {
            Ok(if self.runs() { Err("it runs".to_owned()) } else { Ok(()) })
        })
        .await
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Whether the process has exited, but its parent has not yet collected its status.
fn is_zombie(pid: Pid) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()));
    stat.is_ok_and(|s| s.rsplit(") ").next().is_some_and(|rest| rest.starts_with('Z')))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sleeper(dir: &Path) -> Process {
        let line = ["sleep", "600"].map(OsString::from);
        Process::start(&line, &dir.join("log")).expect("starts")
    }

    #[tokio::test]
    async fn it_ends_with_its_owner_however_that_ends() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut first = sleeper(dir.path());
        assert!(first.runs());
        let mut watched = Process::adopt(first.pid());
        first.kill();
        watched.ended("sleeper", Duration::from_secs(10)).await.expect("killed");

        // Simulates the end of the owner, which closes the watchdog's input.
        let mut second = sleeper(dir.path());
        let mut watched = Process::adopt(second.pid());
        second.watchdog.as_mut().expect("it has one").abandon();
        watched.ended("sleeper", Duration::from_secs(10)).await.expect("killed by its watchdog");
    }
}
