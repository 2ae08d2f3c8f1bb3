//! Controls a guest over its serial port, and reads all its output.
//!
//! The output is read from QEMU's log of the port. So nothing is lost without a listener, and VMs
//! that were started by another process can be queried as well.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::task::JoinHandle;

use crate::error::Error;
use crate::wait::until;

/// Timeout for a guest's reply, long enough for software emulation on a busy machine.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(120);

/// The result of a guest's comparison of its disks with its journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalCheck {
    /// Everything up to this sequence had to be on disk.
    pub committed: u64,
    /// Number of records read from the journal.
    pub records: u64,
    /// Number of compared blocks.
    pub blocks: u64,
    /// Number of records with an intent but without a commit.
    pub pending: u64,
    /// Number of blocks with wrong content.
    pub bad: u64,
    /// Number of errors that the file systems counted.
    pub errors: u64,
    /// The complete line that the guest printed.
    pub line: String,
}

/// Latencies of the guest's fsync calls in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Latency {
    /// Number of calls.
    pub count: u64,
    /// Median.
    pub p50: u64,
    /// 99th percentile.
    pub p99: u64,
    /// Longest.
    pub max: u64,
}

/// The state of a guest after its start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootReport {
    /// State of each disk's file system before it was mounted: `clean`, `replay`, `errors` or `none`.
    pub file_systems: Vec<String>,
    /// Whether the guest agent runs.
    pub agent: bool,
}

/// One guest's serial port on one host.
#[derive(Debug)]
pub struct Guest {
    vm: String,
    socket: PathBuf,
    said: PathBuf,
    /// Output of earlier runs on this host. A migration can end it in the middle of a line.
    earlier_bytes: usize,
    port: Option<Port>,
}

/// A connection to the port. Received data is discarded, because the log contains it. Otherwise a
/// full socket would block the guest.
#[derive(Debug)]
struct Port {
    write: OwnedWriteHalf,
    drain: JoinHandle<()>,
}

impl Port {
    async fn connect(socket: &Path) -> std::io::Result<Self> {
        let (mut read, write) = UnixStream::connect(socket).await?.into_split();
        let drain = tokio::spawn(async move {
            // The copy ends when QEMU closes the connection.
            let _ = tokio::io::copy(&mut read, &mut tokio::io::sink()).await;
        });
        Ok(Self { write, drain })
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        self.drain.abort();
    }
}

impl Guest {
    /// Uses the port's socket and log. Lines that are already in the log belong to an earlier VM
    /// and are skipped.
    #[must_use]
    pub fn new(vm: &str, socket: &Path, said: &Path) -> Self {
        let mut guest = Self::everything(vm, socket, said);
        guest.earlier_bytes = std::fs::read(said).unwrap_or_default().len();
        guest
    }

    /// Like [`Self::new`], but includes all earlier output.
    #[must_use]
    pub fn everything(vm: &str, socket: &Path, said: &Path) -> Self {
        let (socket, said) = (socket.to_owned(), said.to_owned());
        Self { vm: vm.to_owned(), socket, said, earlier_bytes: 0, port: None }
    }

    /// Complete lines that the guest has printed since its start.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        let text = std::fs::read(&self.said).unwrap_or_default();
        let text = String::from_utf8_lossy(text.get(self.earlier_bytes..).unwrap_or_default());
        let whole = text.rfind('\n').map_or("", |end| &text[..end]);
        whole.lines().map(|l| l.trim().to_owned()).collect()
    }

    /// Waits for a line that starts with `word`, beginning at line `from`. Returns the line.
    ///
    /// # Errors
    /// [`Error::Late`].
    pub async fn wait_for_line(&self, word: &str, from: usize) -> Result<String, Error> {
        until(&format!("{}'s word {word:?}", self.vm), REPLY_TIMEOUT, async || {
            let lines = self.lines();
            let found = lines.iter().skip(from).find(|l| l.split(' ').next() == Some(word));
            Ok(found.cloned().ok_or_else(|| lines.last().cloned().unwrap_or_default()))
        })
        .await
    }

    /// Sends a command without waiting for its result.
    ///
    /// # Errors
    /// [`Error::Gone`].
    pub async fn send(&mut self, command: &str) -> Result<(), Error> {
        let gone = |e: std::io::Error| Error::Gone { vm: self.vm.clone(), reason: e.to_string() };
        let mut port = match self.port.take() {
            Some(port) => port,
            None => Port::connect(&self.socket).await.map_err(gone)?,
        };
        port.write.write_all(format!("{command}\n").as_bytes()).await.map_err(gone)?;
        self.port = Some(port);
        Ok(())
    }

    /// Sends a command and waits for its reply.
    ///
    /// # Errors
    /// [`Error::Gone`], [`Error::Late`].
    pub async fn ask(&mut self, command: &str) -> Result<String, Error> {
        let from = self.lines().len();
        self.send(command).await?;
        let word = match command.split(' ').next().unwrap_or_default() {
            "verify" => "verified",
            word => word,
        };
        self.wait_for_line(word, from).await
    }

    /// The state that the guest reported after its start.
    ///
    /// # Errors
    /// [`Error::Late`].
    pub async fn ready(&self) -> Result<BootReport, Error> {
        let line = self.wait_for_line("ready", 0).await?;
        let states = text(&line, "fs").unwrap_or_default();
        Ok(BootReport {
            file_systems: states.split(',').map(str::to_owned).collect(),
            agent: text(&line, "agent") == Some("yes"),
        })
    }

    /// The result of the journal check that the guest made after its start.
    ///
    /// # Errors
    /// [`Error::Late`].
    pub async fn verified(&self) -> Result<JournalCheck, Error> {
        Ok(verdict(&self.wait_for_line("verified", 0).await?))
    }

    /// Lets the guest compare its disks with its journal now. No writer may be running.
    ///
    /// # Errors
    /// [`Error::Gone`], [`Error::Late`].
    pub async fn verify(&mut self) -> Result<JournalCheck, Error> {
        Ok(verdict(&self.ask("verify").await?))
    }

    /// Starts a writer that writes `rate` bytes per second until it is stopped.
    ///
    /// # Errors
    /// [`Error::Gone`], [`Error::Late`].
    pub async fn write_at(&mut self, seed: u64, rate: u64) -> Result<(), Error> {
        self.ask(&format!("write seed={seed} rate={rate}")).await.map(drop)
    }

    /// Writes `bytes` as fast as possible, and waits until everything is on disk. Returns the
    /// number of bytes actually written.
    ///
    /// # Errors
    /// [`Error::Gone`], [`Error::Late`].
    pub async fn write(&mut self, seed: u64, bytes: u64) -> Result<u64, Error> {
        let before = self.bytes().await?;
        let from = self.lines().len();
        self.ask(&format!("write seed={seed} bytes={bytes}")).await?;
        self.wait_for_line("written", from).await?;
        Ok(self.bytes().await? - before)
    }

    /// Stops a running writer. Returns the last sequence that is on disk.
    ///
    /// # Errors
    /// [`Error::Gone`], [`Error::Late`].
    pub async fn stop(&mut self) -> Result<u64, Error> {
        Ok(number(&self.ask("stop").await?, "committed"))
    }

    /// Number of bytes written since the guest's disks were created. Stops a running writer.
    async fn bytes(&mut self) -> Result<u64, Error> {
        Ok(number(&self.ask("stop").await?, "bytes"))
    }

    /// The last sequence that the guest reported as being on disk.
    #[must_use]
    pub fn last_committed(&self) -> u64 {
        let lines = self.lines();
        let said = |line: &String| match line.split(' ').next() {
            Some("committed") => Some(number(line, "sequence")),
            Some("verified" | "stop") => Some(number(line, "committed")),
            _ => None,
        };
        lines.iter().rev().find_map(said).unwrap_or(0)
    }

    /// Number of bytes, data and journal, that the guest reported as written since its disks were
    /// created.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        let lines = self.lines();
        let said = lines.iter().rev().find_map(|line| text(line, "bytes"));
        said.and_then(|v| v.parse().ok()).unwrap_or(0)
    }

    /// Waits until the guest has committed a sequence greater than `sequence`, and returns it.
    ///
    /// # Errors
    /// [`Error::Late`].
    pub async fn commits_beyond(&self, sequence: u64) -> Result<u64, Error> {
        until(&format!("{} writing beyond {sequence}", self.vm), REPLY_TIMEOUT, async || {
            let now = self.last_committed();
            Ok(if now > sequence { Ok(now) } else { Err(now.to_string()) })
        })
        .await
    }

    /// Latencies since the last query.
    ///
    /// # Errors
    /// [`Error::Gone`], [`Error::Late`].
    pub async fn latency(&mut self) -> Result<Latency, Error> {
        let line = self.ask("latency").await?;
        let get = |key| number(&line, key);
        Ok(Latency { count: get("count"), p50: get("p50"), p99: get("p99"), max: get("max") })
    }

    /// Suspends or resumes the guest agent. While suspended, its process exists but does not
    /// answer.
    ///
    /// # Errors
    /// [`Error::Gone`], [`Error::Late`], [`Error::Missing`] if the guest has no agent.
    pub async fn hang_agent(&mut self, hang: bool) -> Result<(), Error> {
        let command = if hang { "agent hang" } else { "agent resume" };
        if number(&self.ask(command).await?, "done") == 1 {
            return Ok(());
        }
        Err(Error::Missing {
            what: format!("the guest agent of {}", self.vm),
            remedy: "install qemu-guest-agent".to_owned(),
        })
    }
}

fn text<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    line.split(' ').filter_map(|w| w.split_once('=')).find(|(k, _)| *k == key).map(|(_, v)| v)
}

fn number(line: &str, key: &str) -> u64 {
    text(line, key).and_then(|v| v.parse().ok()).unwrap_or(0)
}

fn verdict(line: &str) -> JournalCheck {
    let get = |key| number(line, key);
    JournalCheck {
        committed: get("committed"),
        records: get("records"),
        blocks: get("blocks"),
        pending: get("pending"),
        bad: get("bad"),
        errors: get("errors"),
        line: line.to_owned(),
    }
}
