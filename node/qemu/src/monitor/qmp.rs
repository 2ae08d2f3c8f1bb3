//! Client of one QMP monitor: JSON lines over a Unix socket. Answers are matched by id, and events
//! are delivered separately.
//!
//! One task owns the socket. Each request has a deadline, and a later answer is dropped. When the
//! socket closes, all pending requests fail and the stream of events ends.

use std::collections::HashMap;
use std::io::IoSlice;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use outrider_process::runtime::tasks::TaskSpawner;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot};
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::sync::CancellationToken;

use super::commands;
use super::replies::{EventData, Greeting};
use super::wire::{Command, Message, Refusal, ReplyError};

/// Maximum length of a line from QEMU, in bytes.
const MAX_LINE_BYTES: usize = 32 << 20;
/// Capacity of the queue of requests.
const REQUEST_QUEUE_CAPACITY: usize = 64;
/// Capacity of the queue of events. If the reader falls behind further, the monitor is closed.
const EVENT_QUEUE_CAPACITY: usize = 1024;
/// Timeout for the greeting.
const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for an answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// An error of a QMP request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QmpError {
    /// No process listens at the socket.
    #[error("no QEMU listens at {}: {reason}", socket.display())]
    Connect {
        /// Path of the monitor's socket.
        socket: PathBuf,
        /// The error of the operating system.
        reason: String,
    },
    /// The socket accepts connections, but sends no greeting.
    #[error(
        "the monitor at {} sent no greeting: another program holds it (a QMP socket has one client at a time), or QEMU hangs; \
         give Outrider a monitor of its own, see docs/operations/qemu.md",
        socket.display()
    )]
    NoGreeting {
        /// Path of the monitor's socket.
        socket: PathBuf,
    },
    /// The socket was closed.
    #[error("the monitor at {} closed: its QEMU has ended or dropped it", socket.display())]
    Closed {
        /// Path of the monitor's socket.
        socket: PathBuf,
    },
    /// QEMU did not answer in time.
    #[error(
        "QEMU at {} did not answer {command} within {waited:?}; check the VM's process, which may hang on its storage",
        socket.display()
    )]
    TimedOut {
        /// Path of the monitor's socket.
        socket: PathBuf,
        /// The QMP command.
        command: String,
        /// The timeout.
        waited: Duration,
    },
    /// QEMU refused the command.
    #[error("QEMU refused {command}: {desc} ({class})")]
    Refused {
        /// The QMP command.
        command: String,
        /// Error class.
        class: String,
        /// QEMU's message.
        desc: String,
    },
    /// The answer is not valid QMP.
    #[error("unexpected response of {} to {command}: {detail}", socket.display())]
    Odd {
        /// Path of the monitor's socket.
        socket: PathBuf,
        /// The QMP command.
        command: String,
        /// What is invalid.
        detail: String,
    },
}

impl QmpError {
    /// Whether the VM itself may be gone.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        matches!(self, Self::Connect { .. } | Self::Closed { .. })
    }

    /// Whether QEMU answered with a refusal.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Refused { .. })
    }
}

/// An event from QEMU.
#[derive(Debug, Clone)]
pub(crate) struct QmpEvent {
    /// Its name, such as `MIGRATION`.
    pub(crate) name: String,
    pub(crate) data: EventData,
    /// All of its data, for the log.
    pub(crate) detail: String,
}

/// A version of QEMU: major, minor, micro.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u32, pub u32, pub u32);

impl std::fmt::Display for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

/// A connected monitor. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Qmp {
    socket: Arc<Path>,
    requests: mpsc::Sender<Request>,
    next: Arc<AtomicU64>,
    version: Version,
    peer: Option<i32>,
    stop: CancellationToken,
}

#[derive(Debug)]
struct Request {
    id: u64,
    line: Vec<u8>,
    file: Option<OwnedFd>,
    answer: oneshot::Sender<Message>,
}

impl Qmp {
    /// Connects, receives the greeting and leaves negotiation mode. The stream of events ends when
    /// the socket closes.
    ///
    /// # Errors
    /// [`QmpError`].
    pub(crate) async fn connect(
        socket: &Path,
        tasks: &TaskSpawner,
    ) -> Result<(Self, mpsc::Receiver<QmpEvent>), QmpError> {
        let stream = UnixStream::connect(socket)
            .await
            .map_err(|e| QmpError::Connect { socket: socket.to_owned(), reason: e.to_string() })?;
        let peer = stream.peer_cred().ok().and_then(|c| c.pid());
        let (read, write) = stream.into_split();
        let mut lines = FramedRead::new(read, LinesCodec::new_with_max_length(MAX_LINE_BYTES));
        let greeting = match tokio::time::timeout(GREETING_TIMEOUT, lines.next()).await {
            Err(_) => return Err(QmpError::NoGreeting { socket: socket.to_owned() }),
            Ok(Some(Ok(line))) => line,
            Ok(_) => return Err(QmpError::Closed { socket: socket.to_owned() }),
        };
        let version = version_of(&greeting).ok_or_else(|| QmpError::Odd {
            socket: socket.to_owned(),
            command: "connecting".into(),
            detail: format!("the greeting is {:?}", greeting.chars().take(200).collect::<String>()),
        })?;
        let (requests, asked) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
        let (events, happened) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let stop = tasks.token().child_token();
        let owner = serve(lines, write, asked, events, stop.clone());
        tasks.spawn(&format!("monitor {}", socket.display()), owner);
        let qmp =
            Self { socket: socket.into(), requests, next: Arc::default(), version, peer, stop };
        qmp.execute(commands::qmp_capabilities()).await?;
        Ok((qmp, happened))
    }

    /// QEMU's version.
    #[must_use]
    pub(crate) fn version(&self) -> Version {
        self.version
    }

    /// Path of the socket.
    #[must_use]
    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Process id of the QEMU behind the socket.
    #[must_use]
    pub(crate) fn peer(&self) -> Option<i32> {
        self.peer
    }

    /// Closes the socket, although clones of this client exist. QEMU then accepts a new one.
    pub(crate) fn close(&self) {
        self.stop.cancel();
    }

    /// Whether the socket has closed.
    #[must_use]
    pub(crate) fn is_closed(&self) -> bool {
        self.requests.is_closed()
    }

    /// Executes a command.
    ///
    /// # Errors
    /// [`QmpError`].
    pub(crate) async fn execute<R: DeserializeOwned>(
        &self,
        command: Command<R>,
    ) -> Result<R, QmpError> {
        self.ask(command, None).await
    }

    /// Executes a command and passes a file descriptor with it.
    ///
    /// # Errors
    /// [`QmpError`].
    pub(crate) async fn execute_with<R: DeserializeOwned>(
        &self,
        command: Command<R>,
        file: OwnedFd,
    ) -> Result<R, QmpError> {
        self.ask(command, Some(file)).await
    }

    /// Sends commands one after another without waiting for answers in between; returns all
    /// answers.
    pub(crate) async fn execute_all(
        &self,
        commands: Vec<Command>,
    ) -> Vec<Result<IgnoredAny, QmpError>> {
        // The futures are first polled in order, so the commands are sent in order.
        futures::future::join_all(commands.into_iter().map(|command| self.execute(command))).await
    }

    async fn ask<R: DeserializeOwned>(
        &self,
        command: Command<R>,
        file: Option<OwnedFd>,
    ) -> Result<R, QmpError> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (line, command) = (command.line(Some(id)), command.name);
        let closed = || QmpError::Closed { socket: self.socket.to_path_buf() };
        let (answer, answered) = oneshot::channel();
        let asking = async {
            let request = Request { id, line, file, answer };
            self.requests.send(request).await.map_err(|_| closed())?;
            answered.await.map_err(|_| closed())
        };
        let answer = match tokio::time::timeout(RESPONSE_TIMEOUT, asking).await {
            Ok(answer) => answer?,
            Err(_) => {
                return Err(QmpError::TimedOut {
                    socket: self.socket.to_path_buf(),
                    command: command.to_owned(),
                    waited: RESPONSE_TIMEOUT,
                });
            }
        };
        answer.reply().map_err(|error| match error {
            ReplyError::Refused(Refusal { class, desc }) => QmpError::Refused {
                command: command.to_owned(),
                class,
                desc: desc.unwrap_or_default(),
            },
            error => QmpError::Odd {
                socket: self.socket.to_path_buf(),
                command: command.to_owned(),
                detail: error.to_string(),
            },
        })
    }
}

fn version_of(greeting: &str) -> Option<Version> {
    let qemu = serde_json::from_str::<Greeting>(greeting).ok()?.qmp.version.qemu;
    Some(Version(qemu.major?, qemu.minor?, qemu.micro?))
}

/// Owns the socket until it closes or all clients are dropped.
async fn serve(
    mut lines: FramedRead<OwnedReadHalf, LinesCodec>,
    mut write: OwnedWriteHalf,
    mut asked: mpsc::Receiver<Request>,
    events: mpsc::Sender<QmpEvent>,
    stop: CancellationToken,
) {
    let mut open: HashMap<u64, oneshot::Sender<Message>> = HashMap::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            request = asked.recv() => {
                let Some(request) = request else { return };
                open.insert(request.id, request.answer);
                if send(&mut write, &request.line, request.file).await.is_err() {
                    return;
                }
            }
            line = lines.next() => {
                let Some(Ok(line)) = line else { return };
                let Ok(message) = Message::parse(&line) else {
                    tracing::warn!("a line from QEMU's monitor is not QMP; closing the monitor");
                    return;
                };
                if let Some(name) = message.event {
                    let data = EventData::deserialize(&message.data).unwrap_or_default();
                    let event = QmpEvent { name, data, detail: message.data.to_string() };
                    if let Err(mpsc::error::TrySendError::Full(_)) = events.try_send(event) {
                        tracing::warn!("event queue full; reconnecting to the VM's monitor");
                        return;
                    }
                } else if let Some(answer) = message.id.as_u64().and_then(|id| open.remove(&id)) {
                    // The caller may no longer be waiting.
                    let _ = answer.send(message);
                }
            }
        }
    }
}

/// Sends a line; a file descriptor is sent with its first bytes.
async fn send(
    write: &mut OwnedWriteHalf,
    line: &[u8],
    file: Option<OwnedFd>,
) -> std::io::Result<()> {
    let Some(file) = file else { return write.write_all(line).await };
    let stream: &UnixStream = write.as_ref();
    let sent = stream
        .async_io(Interest::WRITABLE, || {
            let files = [file.as_fd()];
            let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut extra = SendAncillaryBuffer::new(&mut space);
            extra.push(SendAncillaryMessage::ScmRights(&files));
            Ok(sendmsg(stream, &[IoSlice::new(line)], &mut extra, SendFlags::empty())?)
        })
        .await?;
    write.write_all(&line[sent..]).await
}
