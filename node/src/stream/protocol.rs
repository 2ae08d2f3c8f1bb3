//! What local programs and the agent exchange, in frames that each follow their length.
//!
//! The program sends a [`Request`]. Whoever has the stream then sends it in frames, an empty frame, and
//! whether it is complete. So a connection that breaks never looks like the end of a stream. The agent
//! answers a backup with its result. All but the data is JSON.

use std::io;

use bytes::{Bytes, BytesMut};
use outrider_process::causes::with_causes;
use outrider_proto::status::detail;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::postgres::WalSource;

pub(super) const MAX_FRAME_BYTES: usize = 1 << 20;
/// The code of the failure after which a program sends the content of a file that it had passed.
pub(super) const FILE_NOT_PASSED: &str = "file-not-passed";

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) enum Request {
    Backup {
        name: String,
        wal_file: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        source: Option<Box<WalSource>>,
    },
    /// The fields are those of `ReadAccessRequest`.
    Restore {
        name: String,
        wal_file: String,
        before_unix_ms: Option<u64>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        base_label: Option<u64>,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        point_id: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        log_query: String,
    },
}

/// A stream that is durable, and listed as a recovery point.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[expect(missing_docs, reason = "named like the fields of jobs")]
pub struct StoredStream {
    pub job_id: String,
    pub point_id: String,
    pub read_bytes: u64,
    pub sent_bytes: u64,
}

/// An error that the agent reports.
#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// What happened, and what to do.
    pub message: String,
    /// The stable error code, if there is one.
    pub code: Option<String>,
}

impl Failure {
    pub(super) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), code: None }
    }

    pub(super) fn of(error: impl std::error::Error + 'static) -> Self {
        Self::new(with_causes(&error))
    }
}

impl From<tonic::Status> for Failure {
    fn from(status: tonic::Status) -> Self {
        match detail(&status) {
            Some(detail) => Self { message: detail.message, code: Some(detail.code) },
            None => Self::new(status.message()),
        }
    }
}

pub(super) async fn write_frame(
    to: &mut (impl AsyncWrite + Unpin),
    frame: &[u8],
) -> io::Result<()> {
    to.write_u32(frame.len() as u32).await?;
    to.write_all(frame).await
}

pub(super) async fn write_frames(
    to: &mut (impl AsyncWrite + Unpin),
    data: &[u8],
) -> io::Result<()> {
    for frame in data.chunks(MAX_FRAME_BYTES) {
        write_frame(to, frame).await?;
    }
    Ok(())
}

async fn read_frame(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let len = from.read_u32().await? as usize;
    if len > MAX_FRAME_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let (mut frame, mut from) = (BytesMut::with_capacity(len), from.take(len as u64));
    while frame.len() < len {
        if from.read_buf(&mut frame).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(frame.freeze())
}

/// Sends an empty frame, and a message.
pub(super) async fn write_message(
    to: &mut (impl AsyncWrite + Unpin),
    message: impl Serialize,
) -> io::Result<()> {
    let message = serde_json::to_vec(&message)?;
    to.write_all(&[&[0; 4][..], &(message.len() as u32).to_be_bytes(), &message].concat()).await?;
    to.flush().await
}

/// The next data, or else the message that follows all of it.
pub(super) async fn read_next<M: DeserializeOwned>(
    from: &mut (impl AsyncRead + Unpin),
) -> io::Result<Next<M>> {
    match read_frame(from).await? {
        data if data.is_empty() => {
            Ok(Next::Message(serde_json::from_slice(&read_frame(from).await?)?))
        }
        data => Ok(Next::Data(data)),
    }
}

pub(super) enum Next<M> {
    Data(Bytes),
    Message(M),
}
