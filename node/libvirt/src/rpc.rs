//! libvirt's RPC protocol over a Unix socket (<https://libvirt.org/kbase/internals/rpc.html>).
//!
//! The agent speaks it itself, so that the program needs no shared library of libvirt. A connection
//! carries one call at a time. It must be dropped after a cancelled call.

mod xdr;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

pub(crate) use xdr::{XdrReader, XdrWriter};

/// libvirt's own bound on the size of a message.
const MAX_MESSAGE_BYTES: usize = 32 << 20;
/// Length, program, version, procedure, type, serial and status.
const HEADER_BYTES: usize = 28;
/// Longer than libvirt's own timeouts, so that its error is reported where it has one.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);

const TYPE_CALL: u32 = 0;
const TYPE_REPLY: u32 = 1;
const STATUS_ERROR: u32 = 1;

/// A remote procedure.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Procedure {
    pub(crate) program: u32,
    pub(crate) number: u32,
}

/// A failed call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RpcError {
    #[error(
        "cannot connect to libvirt at {}: {reason}; start libvirtd or virtqemud, and run the agent as root",
        socket.display()
    )]
    Connect { socket: PathBuf, reason: std::io::ErrorKind },
    #[error("the connection to libvirt was lost ({0})")]
    Disconnected(std::io::ErrorKind),
    /// `code` is a `virErrorNumber`.
    #[error("{message}")]
    Refused { code: u32, message: String },
    #[error("libvirt sent a malformed message")]
    Malformed,
}

impl From<std::io::Error> for RpcError {
    fn from(error: std::io::Error) -> Self {
        Self::Disconnected(error.kind())
    }
}

impl RpcError {
    /// libvirt's error number, if libvirt refused the call.
    pub(crate) fn code(&self) -> Option<u32> {
        match self {
            Self::Refused { code, .. } => Some(*code),
            _ => None,
        }
    }
}

/// An event, or data of a stream.
#[derive(Debug)]
pub(crate) struct Notification {
    pub(crate) procedure: u32,
    pub(crate) payload: XdrReader,
}

/// A connection to a daemon.
#[derive(Debug)]
pub(crate) struct Connection {
    stream: UnixStream,
    serial: u32,
    /// The beginning of the next message.
    received: Vec<u8>,
    /// Notifications that arrived while a call waited for its reply.
    early: VecDeque<Notification>,
}

impl Connection {
    pub(crate) async fn connect(socket: &Path) -> Result<Self, RpcError> {
        let stream = UnixStream::connect(socket).await;
        let stream = stream
            .map_err(|e| RpcError::Connect { socket: socket.to_owned(), reason: e.kind() })?;
        Ok(Self { stream, serial: 0, received: Vec::new(), early: VecDeque::new() })
    }

    /// Whether the daemon still holds its end of an idle connection.
    pub(crate) fn is_open(&self) -> bool {
        // Asks the kernel: the runtime may not have noticed the end yet.
        let mut byte = [0];
        rustix::io::read(&self.stream, &mut byte) == Err(rustix::io::Errno::AGAIN)
    }

    pub(crate) async fn call(
        &mut self,
        procedure: Procedure,
        arguments: &XdrWriter,
    ) -> Result<XdrReader, RpcError> {
        let length = HEADER_BYTES + arguments.0.len();
        let length = u32::try_from(length).map_err(|_| RpcError::Malformed)?;
        self.serial = self.serial.wrapping_add(1);
        let header = [length, procedure.program, 1, procedure.number, TYPE_CALL, self.serial, 0];
        let mut message: Vec<u8> = header.into_iter().flat_map(u32::to_be_bytes).collect();
        message.extend(&arguments.0);
        let exchange = async {
            self.stream.write_all(&message).await?;
            loop {
                match self.receive().await? {
                    (TYPE_REPLY, reply) => return Ok(reply.payload),
                    (_, other) => self.early.push_back(other),
                }
            }
        };
        let late = RpcError::Disconnected(std::io::ErrorKind::TimedOut);
        tokio::time::timeout(CALL_TIMEOUT, exchange).await.unwrap_or(Err(late))
    }

    /// Waits for the next notification. Cancel safe.
    pub(crate) async fn notification(&mut self) -> Result<Notification, RpcError> {
        match self.early.pop_front() {
            Some(early) => Ok(early),
            None => Ok(self.receive().await?.1),
        }
    }

    /// The next message and its type. Cancel safe.
    async fn receive(&mut self) -> Result<(u32, Notification), RpcError> {
        let length = loop {
            if let Some(length) = self.received.first_chunk() {
                let length = u32::from_be_bytes(*length) as usize;
                if !(HEADER_BYTES..=MAX_MESSAGE_BYTES).contains(&length) {
                    return Err(RpcError::Malformed);
                }
                if self.received.len() >= length {
                    break length;
                }
            }
            self.received.reserve(16 << 10);
            if self.stream.read_buf(&mut self.received).await? == 0 {
                return Err(RpcError::Disconnected(std::io::ErrorKind::UnexpectedEof));
            }
        };
        let rest = self.received.split_off(length);
        let mut payload = XdrReader::new(std::mem::replace(&mut self.received, rest));
        let _length_program_version = payload.array::<12>()?;
        let (procedure, kind, _serial) = (payload.u32()?, payload.u32()?, payload.u32()?);
        if payload.u32()? == STATUS_ERROR {
            let (code, _subsystem) = (payload.u32()?, payload.u32()?);
            let message = if payload.u32()? == 0 { String::new() } else { payload.string()? };
            return Err(RpcError::Refused { code, message });
        }
        Ok((kind, Notification { procedure, payload }))
    }
}
