//! The parent's side of a scanning process: starts it, watches it, and replaces it.

use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use outrider_proto::scan::{PointScan, RuleCounts, RuleError, RuleFile, ScanError, ScanProgress};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::{Instant, timeout, timeout_at};

use super::messages::{Heartbeat, Report, Request, ScanRequest, StoredPoint, to_line};
use super::{MAX_MEMORY, SUBCOMMAND};
use crate::point::Journal;

const COMPILE_TIMEOUT: Duration = Duration::from_secs(120);
/// Longer than the rules may take for the largest file that is scanned in one piece.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// For one point. Each file that is given up costs two.
const MAX_RESTARTS: u32 = 200;
/// For one point, while no file is being scanned.
const MAX_UNEXPLAINED_CRASHES: u32 = 2;
/// More than the longest result takes.
const MAX_REPORT_BYTES: u64 = 64 << 20;

/// A scanning process with its rules. Dropping it ends the process.
pub struct ScanProcess {
    launcher: Launcher,
    rule_counts: RuleCounts,
    /// `None` during a scan, so that one that is cancelled takes its process with it.
    idle: Option<Connection>,
}

struct Launcher {
    command: Command,
    /// The encoded request to compile the rules.
    rules: Vec<u8>,
    stall_timeout: Duration,
}

struct Connection {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

/// Why an attempt has no answer.
enum Interruption {
    Crashed,
    Stalled { is_reading: bool },
}

impl ScanProcess {
    /// Starts this program again, and has it compile the rules.
    ///
    /// # Errors
    /// [`ScanError::Rules`] or [`ScanError::Process`].
    pub async fn start(rules: Vec<RuleFile>) -> Result<Self, ScanError> {
        let mut command = Command::new(this_program().map_err(cannot_start)?);
        command.arg(SUBCOMMAND);
        Self::start_with(command, rules, STALL_TIMEOUT).await
    }

    async fn start_with(
        mut command: Command,
        rules: Vec<RuleFile>,
        stall_timeout: Duration,
    ) -> Result<Self, ScanError> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let rules = to_line(&Request::Compile(rules)).map_err(cannot_start)?;

        let mut launcher = Launcher { command, rules, stall_timeout };
        let (connection, rule_counts) = launcher.launch().await?;
        Ok(Self { launcher, rule_counts, idle: Some(connection) })
    }

    /// What the rules hold.
    #[must_use]
    pub fn rule_counts(&self) -> RuleCounts {
        self.rule_counts
    }

    /// Scans a point. A file that ends or blocks the process is reported as unread, and another
    /// process continues.
    ///
    /// # Errors
    /// [`ScanError::Storage`] or [`ScanError::Process`].
    ///
    /// # Cancel safety
    /// Dropping the future ends the process. The next call starts another one.
    pub async fn scan(
        &mut self,
        point: StoredPoint,
        baseline: Option<(StoredPoint, PointScan)>,
        progress: &(dyn Fn(ScanProgress) + Send + Sync),
    ) -> Result<PointScan, ScanError> {
        let mut request = ScanRequest { point, baseline, journal: Journal::default() };
        let mut unexplained_crashes = 0;

        for _ in 0..=MAX_RESTARTS {
            let mut connection = match self.idle.take() {
                Some(connection) => connection,
                None => self.launcher.relaunch().await?,
            };
            let stall_timeout = self.launcher.stall_timeout;
            let interruption = match connection.scan(&mut request, stall_timeout, progress).await {
                Ok(answer) => {
                    self.idle = Some(connection);
                    return answer;
                }
                Err(interruption) => interruption,
            };

            let status = connection.end().await;
            let seconds = stall_timeout.as_secs();
            let is_scanning = request.journal.is_scanning();
            let reason = match interruption {
                Interruption::Stalled { is_reading } if is_reading || !is_scanning => {
                    let reason = format!("storage has sent nothing for {seconds} seconds");
                    return Err(ScanError::Storage(reason));
                }
                Interruption::Stalled { .. } => {
                    format!("its scan has made no progress for {seconds} seconds")
                }
                Interruption::Crashed => format!(
                    "its scan has ended the scanning process, which may use {} GiB of memory",
                    MAX_MEMORY >> 30
                ),
            };

            unexplained_crashes += u32::from(!is_scanning);
            if unexplained_crashes > MAX_UNEXPLAINED_CRASHES {
                let reason = format!("it ends while it lists the point's files ({status})");
                return Err(ScanError::Process(reason));
            }
            tracing::warn!(%status, "the scanning process has ended; another one continues");
            request.journal.blame(&reason);
        }

        Err(ScanError::Process(format!(
            "it was restarted {MAX_RESTARTS} times for this point; use simpler rules"
        )))
    }
}

impl Launcher {
    async fn launch(&mut self) -> Result<(Connection, RuleCounts), ScanError> {
        let mut child = self.command.spawn().map_err(cannot_start)?;
        let input = child.stdin.take().expect("it is piped");
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        let mut connection = Connection { child, input, output };

        let compiling = async {
            connection.input.write_all(&self.rules).await.ok()?;
            connection.input.flush().await.ok()?;
            connection.receive().await
        };
        let reason = match timeout(COMPILE_TIMEOUT, compiling).await {
            Ok(Some(Report::Compiled(counts))) => return Ok((connection, counts?)),
            Ok(_) => format!(
                "they have ended the scanning process ({}), which may use {} GiB of memory",
                connection.end().await,
                MAX_MEMORY >> 30
            ),
            Err(_) => format!("that takes more than {} seconds", COMPILE_TIMEOUT.as_secs()),
        };
        Err(RuleError::TooCostly { reason }.into())
    }

    /// The rules have been compiled before, so a failure is not their fault.
    async fn relaunch(&mut self) -> Result<Connection, ScanError> {
        match self.launch().await {
            Ok((connection, _)) => Ok(connection),
            Err(ScanError::Rules(error)) => Err(ScanError::Process(error.to_string())),
            Err(error) => Err(error),
        }
    }
}

impl Connection {
    /// Keeps the request's journal current.
    async fn scan(
        &mut self,
        request: &mut ScanRequest,
        stall_timeout: Duration,
        progress: &(dyn Fn(ScanProgress) + Send + Sync),
    ) -> Result<Result<PointScan, ScanError>, Interruption> {
        let line = match to_line(&Request::Scan(Box::new(request.clone()))) {
            Ok(line) => line,
            Err(error) => return Ok(Err(cannot_start(error))),
        };
        let mut deadline = Instant::now() + stall_timeout;
        let sending = async {
            self.input.write_all(&line).await?;
            self.input.flush().await
        };
        if !matches!(timeout_at(deadline, sending).await, Ok(Ok(()))) {
            return Err(Interruption::Crashed);
        }

        let mut last = Heartbeat::default();
        loop {
            let stalled = Interruption::Stalled { is_reading: last.is_reading };
            match timeout_at(deadline, self.receive()).await.map_err(|_| stalled)? {
                Some(Report::Scanned(result)) => return Ok(result.map(|result| *result)),
                Some(Report::Journal(event)) => request.journal.record(event),
                Some(Report::Heartbeat(heartbeat)) => {
                    if heartbeat.steps != last.steps {
                        deadline = Instant::now() + stall_timeout;
                        progress(heartbeat.progress);
                    }
                    last = heartbeat;
                }
                Some(Report::Compiled(_)) | None => return Err(Interruption::Crashed),
            }
        }
    }

    /// `None` if the process has ended, or has written something else.
    async fn receive(&mut self) -> Option<Report> {
        let mut line = Vec::new();
        (&mut self.output).take(MAX_REPORT_BYTES).read_until(b'\n', &mut line).await.ok()?;
        serde_json::from_slice(&line).ok()
    }

    /// Returns how it has ended.
    async fn end(mut self) -> String {
        // It fails if the process has ended already.
        let _ = self.child.start_kill();
        self.child.wait().await.map_or_else(|error| error.to_string(), |status| status.to_string())
    }
}

/// On Linux, an upgrade may have replaced the file of the running program.
fn this_program() -> io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    Ok(if cfg!(target_os = "linux") && !path.exists() { "/proc/self/exe".into() } else { path })
}

fn cannot_start(error: impl std::error::Error) -> ScanError {
    ScanError::Process(format!("it cannot be started: {error}"))
}

#[cfg(all(test, unix))]
mod tests;
