//! One process of the fabric: start, wait, stop and kill. It never outlives the test.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use outrider_lab::site;
use outrider_process::net::ports::Ready;
use rustix::process::{Pid, Signal, kill_process};

use crate::binary::Program;
use crate::wait::DEADLINE;

/// Number of log lines that a failed test shows.
const TAIL: usize = 60;

/// A process with its configuration, its log, and the file in which it reports that it serves
/// requests.
#[derive(Debug)]
pub struct Process {
    role: &'static str,
    name: String,
    dir: PathBuf,
    child: Option<Child>,
    starts: u32,
    program: Program,
}

impl Process {
    /// Starts `outrider ROLE --config DIR/ROLE-NAME.toml`.
    #[must_use]
    pub fn start(role: &'static str, name: &str, dir: &Path, config: &str) -> Self {
        Self::start_with(Program::native(), role, name, dir, config)
    }

    /// Like [`Self::start`], with another build of the program.
    #[must_use]
    pub fn start_with(
        program: Program,
        role: &'static str,
        name: &str,
        dir: &Path,
        config: &str,
    ) -> Self {
        let (name, dir) = (name.to_owned(), dir.to_owned());
        let mut process = Self { role, name, dir, child: None, starts: 0, program };
        std::fs::write(process.config_file(), config).expect("the folder is writable");
        process.restart();
        process
    }

    /// Kills the process if it runs, and starts it again.
    pub fn restart(&mut self) {
        self.kill();
        self.starts += 1;
        let (config, ready, log) = (self.config_file(), self.ready_file(), self.log());
        // The process exits whenever the test ends, even by a signal.
        let command = self.program.command();
        let command = site::start(command, self.role, &config, &ready, &log, true);
        let mut command = command.expect("a log");
        self.child = Some(command.spawn().expect("the program starts"));
    }

    /// Kills the process if it runs, and starts it again with another configuration.
    pub fn restart_with(&mut self, config: &str) {
        std::fs::write(self.config_file(), config).expect("the folder is writable");
        self.restart();
    }

    /// Stops the process in order, and starts another build of the program with the same files.
    pub async fn replace(&mut self, program: Program) {
        self.stop().await;
        self.start_as(program);
    }

    /// Kills the process if it runs, and starts another build of the program with the same files.
    pub fn start_as(&mut self, program: Program) {
        self.program = program;
        self.restart();
    }

    /// Name of the member in the fabric.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.dir.join(format!("{}-{}.{extension}", self.role, self.name))
    }

    fn config_file(&self) -> PathBuf {
        self.file("toml")
    }

    fn ready_file(&self) -> PathBuf {
        // Each start has its own file, so that an old file is not mistaken for a report of the new
        // process.
        self.file(&format!("{}.ready", self.starts))
    }

    /// Path of the log, which contains all starts.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.file("log")
    }

    /// The content of the log so far.
    #[must_use]
    pub fn logged(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log()).unwrap_or_default()).into_owned()
    }

    /// Waits until the process serves requests.
    ///
    /// # Errors
    /// The log, if the process exits instead.
    pub async fn try_ready(&mut self) -> Result<Ready, String> {
        let give_up = Instant::now() + DEADLINE;
        loop {
            if let Some(ready) = Ready::wait(&self.ready_file(), Duration::from_millis(200)).await {
                return Ok(ready);
            }
            let ended = self.exited();
            if ended.is_some() || Instant::now() > give_up {
                let state = ended.map_or("is not ready".to_owned(), |s| format!("ended with {s}"));
                return Err(format!("{} {} {state}:\n{}", self.role, self.name, self.tail()));
            }
        }
    }

    /// Waits until the process serves requests. Panics with its log if it does not.
    pub async fn ready(&mut self) -> Ready {
        self.try_ready().await.unwrap_or_else(|reason| panic!("{reason}"))
    }

    /// The address for metrics and health.
    pub async fn observability(&mut self) -> SocketAddr {
        let ready = self.ready().await;
        let mut named = ["metrics", "observability"].iter().filter_map(|n| ready.addresses.get(*n));
        *named.next().unwrap_or_else(|| panic!("it tells where: {ready:?}"))
    }

    /// The exit status, if the process has exited.
    pub fn exited(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().expect("a child of ours")
    }

    /// The process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("it runs").id()
    }

    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.pid()).ok().and_then(Pid::from_raw).expect("a process id");
        kill_process(pid, signal).expect("a child of ours can be signalled");
    }

    /// Sends SIGSTOP. The process is suspended until [`Self::resume`].
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends SIGKILL, and waits for the process to exit.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // This fails only if the process has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Sends SIGTERM, and returns the exit status.
    pub async fn stop(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        crate::eventually(&format!("{} {} leaves", self.role, self.name), async || {
            self.exited().ok_or_else(|| "it still runs".to_owned())
        })
        .await
    }

    fn tail(&self) -> String {
        let log = self.logged();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(TAIL)..].join("\n")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("---- {} {}\n{}", self.role, self.name, self.tail());
        }
    }
}
