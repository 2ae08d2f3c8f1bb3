//! Streams: the output of a configured command, or what a local program sends to the agent
//! (docs/guides/streams.md). `backup::stream` is the job that stores one.
//!
//! | file | job |
//! | --- | --- |
//! | `command` | runs the configured command |
//! | `upload` | cuts a stream into chunks, and stores them with their tree |
//! | `protocol` | what programs and the agent exchange |
//! | `passed_file` | a WAL file that the agent reads or writes itself |
//! | `socket` | the Unix socket or named pipe, and who is at its other end |
//! | `server`, [`client`] | the two ends |

pub mod client;
pub(crate) mod command;
mod passed_file;
mod protocol;
pub(crate) mod server;
mod socket;
pub(crate) mod upload;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use outrider_postgres::{BaseBackup, InvalidWalFile, LogEntry, UnusableBase};
use outrider_proto::error_code::IDENTITY_SHARED;
use outrider_proto::ids::DiskId;
use outrider_proto::quantity::config::time;
use outrider_proto::rpc::{OpenStreamReply, OpenStreamRequest};
use outrider_proto::source::check_stream_name;
use serde::Deserialize;
use tokio::sync::{Mutex, RwLock, oneshot};

pub use self::protocol::{Failure, StoredStream};
pub use self::socket::DEFAULT_SOCKET;
use crate::postgres::watch::ArchiveWatch;

/// How long a new job waits for others to end. If its own stream is still busy, it is tried again.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

/// `[streams.NAME]`
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StreamConfig {
    /// The program that writes the stream, and its arguments. Empty: programs send it.
    pub command: Vec<String>,
    /// Runs the command, and may send and read this stream.
    pub user: Option<String>,
    /// The command is killed after this time.
    #[serde(with = "time")]
    pub timeout: Duration,
}

impl Default for StreamConfig {
    fn default() -> Self {
        Self { command: Vec::new(), user: None, timeout: Duration::from_secs(24 * 3600) }
    }
}

impl StreamConfig {
    /// Why the entry of this name is invalid.
    pub(crate) fn flaw(&self, name: &str) -> Option<String> {
        let flaw = if self.command.first().is_some_and(|it| std::path::Path::new(it).is_relative())
        {
            "expected an absolute path in `command`: the search path is not used"
        } else if self.timeout.is_zero() {
            "expected a timeout of more than 0s"
        } else if cfg!(windows) && self.user.is_some() {
            "`user` is not supported on Windows"
        } else {
            return check_stream_name(name).err().map(|error| error.to_string());
        };
        Some(flaw.to_owned())
    }
}

/// Why a stream has no recovery point.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum StreamError {
    #[error("the stream's command failed: {0}")]
    Command(String),
    #[error("the sender of the stream stopped before its end")]
    Interrupted,
    #[error("the stream is empty; check the command that writes it")]
    Empty,
    #[error(
        "the stream's sender is no longer connected, and the agent's configuration has no command for it; send it again"
    )]
    NoInput,
    #[error(transparent)]
    Wal(#[from] InvalidWalFile),
    #[error(
        "the archive has another WAL file {0}, and never replaces one; give each PostgreSQL cluster a stream of its own"
    )]
    Conflict(String),
    #[error("WAL file {0} has changed while it was read; archive it again")]
    Changed(String),
    #[error("the base backup ends before its last file; check the command that writes it")]
    CutOff,
    #[error(
        "the database cannot be recovered from this backup, because {0}; let its stream run \
         `pg_basebackup -D - -Ft -X fetch`, and give other backups a stream of their own"
    )]
    UnusableBase(UnusableBase),
    #[error(
        "the server has an additional tablespace, which a base backup cannot hold; move its tables \
         to `pg_default` and drop it, or back up the machine's volumes instead"
    )]
    Tablespace,
    #[error(
        "{} in the server's data folder is a symbolic link, whose data `pg_basebackup` leaves out; \
         stop the server, and replace the link with that data or with a bind mount",
        .0.display()
    )]
    LinkedData(std::path::PathBuf),
    #[error(
        "the backup is of another PostgreSQL cluster than the one in {}, which archives under this \
         name; give the stream's command that server's port with `-p`",
        .0.display()
    )]
    OtherCluster(std::path::PathBuf),
    #[error(
        "the backup is of a promoted replica or a copy, and not of the primary in {}; give the \
         stream's command that primary's address, or stop it if it is no longer production",
        .0.display()
    )]
    PromotedCopy(std::path::PathBuf),
    #[error("{0}")]
    CommitRefused(String),
    #[error("the database was not recovered: {0}")]
    Recovery(String),
}

/// The bytes of a stream. They end with an error unless the stream is complete.
pub type StreamInput = BoxStream<'static, Result<Bytes, StreamError>>;

/// Where the jobs of a host get their streams.
#[derive(Default)]
pub struct StreamSources {
    pub(crate) configured: BTreeMap<String, StreamConfig>,
    pub(crate) watch: ArchiveWatch,
    /// By the id of their job. Locked while a job is created, because its lease may arrive before its id.
    pub(crate) pushed: Mutex<HashMap<String, PushedStream>>,
    /// Shared by the jobs that have answered their senders, and still occupy their streams.
    pub(crate) finishing: Arc<RwLock<()>>,
    /// Set when the agent starts to serve its streams.
    pub(crate) server: OnceLock<Weak<server::StreamServer>>,
    /// The leader has refused this agent, because another one has its identity. Its files and reports
    /// would pass for those of the other machine.
    pub(crate) is_clone: AtomicBool,
}

impl StreamSources {
    pub(crate) fn session_began(&self) {
        self.is_clone.store(false, Ordering::Relaxed);
    }

    pub(crate) fn session_ended(&self, reason: &tonic::Status) {
        if Failure::from(reason.clone()).code.as_deref() == Some(IDENTITY_SHARED.code) {
            self.is_clone.store(true, Ordering::Relaxed);
        }
    }

    /// Refuses the base backup of a server that may not be production, or has data elsewhere. This
    /// precedes its root record, from which offline commands and recovered coordinators would list it.
    pub(crate) async fn admit(&self, name: &str, backup: &BaseBackup) -> Result<(), StreamError> {
        self.watch.check_origin(name, backup).await?;
        self.watch.check_layout(name).await?;

        let server = self.server.get().and_then(Weak::upgrade).ok_or(StreamError::Interrupted)?;
        let log = LogEntry::Base(backup.clone()).to_json();
        let reply = server.open(name, OpenStreamRequest { log, ..Default::default() }).await;
        reply.map(drop).map_err(|failure| StreamError::CommitRefused(failure.message))
    }

    /// Keeps `input` for the job that `open` creates. Returns the job's id, and its future result.
    ///
    /// # Errors
    /// That of `open`, with the unread input.
    pub async fn push<E>(
        &self,
        open: impl Future<Output = Result<OpenStreamReply, E>>,
        (wal_file, entry, id): (&str, Option<LogEntry>, Option<DiskId>),
        input: StreamInput,
    ) -> Result<(String, oneshot::Receiver<StreamAnswer>), (E, StreamInput)> {
        drop(tokio::time::timeout(FINISH_TIMEOUT, self.finishing.write()).await);
        let mut pushed = self.pushed.lock().await;
        let reply = match open.await {
            Ok(reply) => reply,
            Err(error) => return Err((error, input)),
        };
        let (answer, answered) = oneshot::channel();
        let (job_id, name) = (reply.job_id.clone(), wal_file.to_owned());
        if !reply.archived_point_id.is_empty() {
            let (job_id, point_id) = (job_id.clone(), reply.archived_point_id);
            let _ =
                answer.send(Ok(StoredStream { job_id, point_id, read_bytes: 0, sent_bytes: 0 }));
            return Ok((reply.job_id, answered));
        }
        let wal_file = (!name.is_empty()).then_some(WalUpload { name, entry, id, reply });
        pushed.insert(job_id.clone(), PushedStream { input, wal_file, answer });
        Ok((job_id, answered))
    }
}

/// What a local program is sending.
pub(crate) struct PushedStream {
    pub(crate) input: StreamInput,
    pub(crate) wal_file: Option<WalUpload>,
    pub(crate) answer: oneshot::Sender<StreamAnswer>,
}

/// What the sender of a stream learns.
pub type StreamAnswer = Result<StoredStream, Failure>;

pub(crate) struct WalUpload {
    pub(crate) name: String,
    pub(crate) entry: Option<LogEntry>,
    /// The beginning of its hash, if the input fails when the file has changed since.
    pub(crate) id: Option<DiskId>,
    pub(crate) reply: OpenStreamReply,
}
