//! A process of the harness whose failures fail the test. It never outlives the test.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use outrider_harness::process::{self as harness, Attachment, ProcessSpec};
use outrider_process::net::ports::Ready;

use crate::binary::Program;
use crate::wait::DEADLINE;

/// Number of log lines that a failed test shows.
const MAX_LOG_LINES: usize = 60;

/// A running `outrider`. When the test fails, the end of its log is shown.
#[derive(Debug)]
pub struct Process {
    name: String,
    inner: harness::Process,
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
        let file = dir.join(format!("{role}-{name}.toml"));
        std::fs::write(&file, config).expect("the folder is writable");
        let spec = ProcessSpec {
            name: format!("{role} {name}"),
            program: program.into_words(),
            arguments: ProcessSpec::member_arguments(role, &file),
            log: file.with_extension("log"),
            attachment: Attachment::Child,
        };
        Self::spawn(name, spec)
    }

    /// Starts `outrider ARGUMENTS` as an operator types it, with its log in `dir`. `name` must be new
    /// for each call.
    #[must_use]
    pub fn with_arguments<A: AsRef<OsStr>>(dir: &Path, name: &str, arguments: &[A]) -> Self {
        let spec = ProcessSpec {
            name: name.to_owned(),
            program: Program::native().into_words(),
            arguments: arguments.iter().map(Into::into).collect(),
            log: dir.join(format!("{name}.log")),
            attachment: Attachment::Child,
        };
        Self::spawn(name, spec)
    }

    fn spawn(name: &str, spec: ProcessSpec) -> Self {
        let inner = harness::Process::start(spec).expect("the program starts");
        Self { name: name.to_owned(), inner }
    }

    /// Kills the process if it runs, and starts it again.
    pub fn restart(&mut self) {
        self.inner.restart().expect("the program starts");
    }

    /// Kills the process if it runs, and starts it again with another configuration.
    pub fn restart_with(&mut self, config: &str) {
        std::fs::write(self.spec.log.with_extension("toml"), config)
            .expect("the folder is writable");
        self.restart();
    }

    /// Stops the process in order, and starts another build of the program with the same files.
    pub async fn replace(&mut self, program: Program) {
        self.stop().await;
        self.start_as(program);
    }

    /// Kills the process if it runs, and starts another build of the program with the same files.
    pub fn start_as(&mut self, program: Program) {
        self.spec.program = program.into_words();
        self.restart();
    }

    /// Name of the member in the fabric.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Path of the log, which contains all starts.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.spec.log.clone()
    }

    /// The process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.id().expect("it runs")
    }

    /// Waits until the process serves requests.
    ///
    /// # Errors
    /// The process exits instead; the message has the end of its log.
    pub async fn try_ready(&mut self) -> Result<Ready, String> {
        self.wait_ready(DEADLINE).await.map_err(|error| error.to_string())
    }

    /// Waits until the process serves requests. Panics with its log if it does not.
    pub async fn ready(&mut self) -> Ready {
        self.try_ready().await.unwrap_or_else(|reason| panic!("{reason}"))
    }

    /// The address for metrics and health.
    pub async fn observability(&mut self) -> SocketAddr {
        let ready = self.ready().await;
        let mut named = ["metrics", "observability"].iter().filter_map(|n| ready.addresses.get(*n));
        *named.next().unwrap_or_else(|| panic!("no address for metrics: {ready:?}"))
    }

    /// Sends SIGKILL, and waits for the process to exit.
    pub fn kill(&mut self) {
        self.inner.kill();
    }

    /// Sends SIGTERM, and returns the exit status.
    pub async fn stop(&mut self) -> ExitStatus {
        self.inner.stop(DEADLINE).await.unwrap_or_else(|error| panic!("{error}"))
    }
}

impl Deref for Process {
    type Target = harness::Process;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.inner
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("---- {}\n{}", self.spec.name, self.log_tail(MAX_LOG_LINES));
        }
    }
}
