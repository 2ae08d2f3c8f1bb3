//! Client of the QEMU guest agent: JSON lines over its own socket. Each session begins with a
//! delimited sync, so that a late answer to another program's request is never taken for an answer
//! to Outrider's.

use std::io;
use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::commands;
use super::wire::{Command, Message, ReplyError};

/// Longest accepted answer in bytes.
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// Precedes the answer to a delimited sync.
const DELIMITER: u8 = 0xff;

/// A session with a guest agent.
#[derive(Debug)]
pub(crate) struct GuestAgent {
    stream: UnixStream,
    read: Vec<u8>,
}

impl GuestAgent {
    /// Connects and synchronizes.
    pub(crate) async fn connect(socket: &Path, timeout: Duration) -> Result<Self, String> {
        within(timeout, async {
            let stream = UnixStream::connect(socket).await?;
            let mut agent = Self { stream, read: Vec::new() };
            let id: u32 = rand::random();
            let mut line = vec![DELIMITER];
            line.extend(commands::guest_sync_delimited(id).line(None));
            agent.stream.write_all(&line).await?;
            loop {
                let line = agent.line(Some(DELIMITER)).await?;
                if Message::parse(line).and_then(Message::reply::<u32>).ok() == Some(id) {
                    return Ok(agent);
                }
            }
        })
        .await
        .map_err(|e| match e.kind() {
            io::ErrorKind::TimedOut => {
                format!("did not answer within {timeout:?}; check that qemu-guest-agent runs in the guest")
            }
            _ => format!("cannot be reached: {e}; check that qemu-guest-agent runs in the guest"),
        })
    }

    /// Executes a command. A reply of another type counts as empty.
    pub(crate) async fn execute<R: DeserializeOwned + Default>(
        &mut self,
        command: Command<R>,
        timeout: Duration,
    ) -> Result<R, String> {
        let (line, command) = (command.line(None), command.name);
        let answer = within(timeout, async {
            self.stream.write_all(&line).await?;
            self.line(None).await
        })
        .await
        .map_err(|e| match e.kind() {
            io::ErrorKind::TimedOut => format!("did not finish {command} within {timeout:?}"),
            _ => format!("was lost during {command}: {e}"),
        })?;
        let answer = Message::parse(answer)
            .map_err(|e| format!("answered {command} with something that is not JSON: {e}"))?;
        match answer.reply() {
            Err(error @ ReplyError::Refused(_)) => Err(format!("refused {command}: {error}")),
            reply => Ok(reply.unwrap_or_default()),
        }
    }

    /// The next line; with `after`, only the part after this byte.
    async fn line(&mut self, after: Option<u8>) -> io::Result<Vec<u8>> {
        loop {
            if let Some(end) = self.read.iter().position(|b| *b == b'\n') {
                let mut line: Vec<u8> = self.read.drain(..=end).collect();
                match after {
                    None => return Ok(line),
                    Some(byte) => {
                        if let Some(at) = line.iter().position(|b| *b == byte) {
                            return Ok(line.split_off(at + 1));
                        }
                        continue;
                    }
                }
            }
            if self.read.len() > MAX_RESPONSE_BYTES {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "its answer is too long"));
            }
            if self.stream.read_buf(&mut self.read).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

async fn within<T>(timeout: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(timeout, work)
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
