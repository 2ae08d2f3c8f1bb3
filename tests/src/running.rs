//! A process that is started with a given command line, as an operator types it.

use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::time::Duration;

use outrider_process::net::ports::Ready;
use rustix::process::{Pid, Signal, kill_process};

use crate::binary::Program;
use crate::eventually;

/// A running process. It is killed when this value is dropped.
#[derive(Debug)]
pub struct Running {
    child: Child,
    ready: PathBuf,
    log: PathBuf,
}

impl Running {
    /// Starts `outrider ARGUMENTS`, with its log and its ready file in `dir`. `name` must be new
    /// for each start.
    #[must_use]
    pub fn start<A: AsRef<OsStr>>(dir: &Path, name: &str, arguments: &[A]) -> Self {
        let (ready, log) = (dir.join(format!("{name}.ready")), dir.join(format!("{name}.log")));
        let file = File::create(&log).expect("a log");
        let mut command = Program::native().command();
        command.args(arguments).arg("--ready-file").arg(&ready).arg("--until-stdin-closes");
        command.stdin(Stdio::piped()).stdout(file.try_clone().expect("a handle")).stderr(file);
        Self { child: command.spawn().expect("the program starts"), ready, log }
    }

    /// The content of the log so far.
    #[must_use]
    pub fn logged(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Waits until the process serves requests.
    pub async fn ready(&mut self) -> Ready {
        let path = self.ready.clone();
        eventually("the process serves", async || {
            let ended = self.child.try_wait().expect("a child of this test");
            assert!(ended.is_none(), "it ended: {}", self.logged());
            let ready = Ready::wait(&path, Duration::from_millis(50)).await;
            ready.ok_or_else(|| self.logged())
        })
        .await
    }

    /// Sends SIGTERM, and returns the exit status.
    pub async fn stop(&mut self) -> ExitStatus {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw).expect("a process");
        kill_process(pid, Signal::TERM).expect("a child of this test can be signalled");
        eventually("the process has ended", async || {
            let ended = self.child.try_wait().expect("a child of this test");
            ended.ok_or_else(|| self.logged())
        })
        .await
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // This fails only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("---- {}\n{}", self.log.display(), self.logged());
        }
    }
}
