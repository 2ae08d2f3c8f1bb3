//! Sends a stream to the agent of this machine, or gets one from it.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use outrider_proto::rpc::ReadAccessRequest;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

use super::protocol::{
    FILE_NOT_PASSED, MAX_FRAME_BYTES, Next, Request, read_next, write_frame, write_message,
};
use super::{Failure, StoredStream, passed_file, socket};
use crate::postgres::WalSource;

const FRAME_BYTES: usize = 256 << 10;
const QUEUED_FRAMES: usize = 8;

/// Why a stream was not backed up or restored.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum AgentError {
    #[error("no agent answers at {}: start it, and give --agent the `socket` of its configuration (for `outrider up`, DIR/agent.sock)", socket.display())]
    Unreachable { socket: PathBuf, source: io::Error },
    #[error("the agent stopped before it answered; start it, and try again")]
    Interrupted(#[source] io::Error),
    #[error("cannot write the stream")]
    Output(#[source] io::Error),
    #[error(transparent)]
    Reported(#[from] Failure),
}

/// A stream of the agent at a socket.
#[derive(Debug, Clone, Copy)]
pub struct AgentStream<'a> {
    /// The agent's `socket`.
    pub socket: &'a Path,
    /// The stream's name.
    pub name: &'a str,
}

impl AgentStream<'_> {
    /// Backs up all of `input`.
    ///
    /// # Errors
    /// [`AgentError`]. After an interruption, the point may exist all the same, and is then complete.
    pub async fn back_up(
        self,
        input: impl Read + Send + 'static,
    ) -> Result<StoredStream, AgentError> {
        self.send("", None, async |to| forward(input, to).await).await
    }

    /// Adds a file to its WAL archive.
    ///
    /// # Errors
    /// As [`Self::back_up`].
    pub async fn archive(
        self,
        name: &str,
        mut source: WalSource,
        file: File,
    ) -> Result<StoredStream, AgentError> {
        if source.scanned.is_some() {
            let (wal_file, source) = (name.to_owned(), Some(source.clone().into()));
            let request = Request::Backup { name: self.name.to_owned(), wal_file, source };
            match receive(self.connect(request, Some(&file)).await?, &mut tokio::io::sink()).await {
                Err(AgentError::Reported(it)) if it.code.as_deref() == Some(FILE_NOT_PASSED) => {}
                answer => return answer,
            }
        }
        source.scanned = None;
        self.send(name, Some(source.into()), async |mut to| {
            let mut frame = Vec::with_capacity(MAX_FRAME_BYTES);
            while (&file).take(MAX_FRAME_BYTES as u64).read_to_end(&mut frame)? > 0 {
                write_frame(&mut to, &frame).await?;
                frame.clear();
            }
            Ok(())
        })
        .await
    }

    /// Backs up the standard output of a command, if it exits with 0.
    ///
    /// # Errors
    /// As [`Self::back_up`].
    pub async fn back_up_command(
        self,
        program: &OsStr,
        arguments: &[impl AsRef<OsStr>],
    ) -> Result<StoredStream, AgentError> {
        self.send("", None, async |to| {
            let failed = |error: &dyn std::fmt::Display| {
                io::Error::other(format!("{}: {error}", program.display()))
            };
            let (output, pipe) = io::pipe()?;
            let child = tokio::process::Command::new(program)
                .args(arguments)
                .stdout(Stdio::from(pipe))
                .kill_on_drop(true)
                .spawn();
            let mut child = child.map_err(|error| failed(&error))?;
            forward(output, to).await?;
            let status = child.wait().await?;
            if status.success() { Ok(()) } else { Err(failed(&status)) }
        })
        .await
    }

    /// Writes what the request asks for, and returns the id of its point, if any has it. `None`: the
    /// WAL file lies outside the archived log. The agent may write to the empty `file` instead.
    ///
    /// # Errors
    /// [`AgentError`]; `output` then has only a beginning of the stream.
    pub async fn restore(
        self,
        request: ReadAccessRequest,
        output: &mut (dyn AsyncWrite + Send + Unpin),
        file: Option<&File>,
    ) -> Result<Option<String>, AgentError> {
        let request = Request::Restore {
            name: self.name.to_owned(),
            wal_file: request.wal_file,
            before_unix_ms: request.before_unix_ms,
            base_label: Some(request.base_label).filter(|label| *label != 0),
            point_id: request.point_id,
            log_query: request.log_query,
        };
        receive(self.connect(request, file).await?, output).await
    }

    async fn connect(
        self,
        request: Request,
        file: Option<&File>,
    ) -> Result<impl AsyncRead + AsyncWrite + Unpin + use<>, AgentError> {
        let connected = socket::connect(self.socket).await;
        let mut agent = connected
            .map_err(|source| AgentError::Unreachable { socket: self.socket.to_owned(), source })?;
        let mut bytes = Vec::new();
        write_message(&mut bytes, request).await.map_err(AgentError::Output)?;
        let sent = file.map_or(0, |file| passed_file::send(&agent, &bytes, file));
        // An agent that does not take a message says why in its answer.
        let _ = agent.write_all(&bytes[sent..]).await;
        Ok(agent)
    }

    async fn send(
        self,
        wal_file: &str,
        source: Option<Box<WalSource>>,
        write: impl AsyncFnOnce(&mut (dyn AsyncWrite + Unpin)) -> io::Result<()>,
    ) -> Result<StoredStream, AgentError> {
        let request =
            Request::Backup { name: self.name.to_owned(), wal_file: wal_file.to_owned(), source };
        let ((from, mut to), mut nothing) =
            (tokio::io::split(self.connect(request, None).await?), tokio::io::sink());
        let sending = async {
            let end = write(&mut to).await.map_err(|error| error.to_string());
            let _ = write_message(&mut to, end).await;
            std::future::pending().await
        };
        tokio::select! {
            answer = receive(from, &mut nothing) => answer,
            never = sending => never,
        }
    }
}

async fn forward(
    mut input: impl Read + Send + 'static,
    mut to: &mut (dyn AsyncWrite + Unpin),
) -> io::Result<()> {
    let (frames, mut queued) = mpsc::channel(QUEUED_FRAMES);
    // A read cannot be cancelled. The thread ends after the next one, or with the process.
    let reader = std::thread::spawn(move || {
        loop {
            let mut frame = Vec::with_capacity(FRAME_BYTES);
            let len = input.by_ref().take(FRAME_BYTES as u64).read_to_end(&mut frame)?;
            if len == 0 || frames.blocking_send(frame).is_err() || len < FRAME_BYTES {
                return Ok(());
            }
        }
    });
    while let Some(frame) = queued.recv().await {
        write_frame(&mut to, &frame).await?;
    }
    reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

async fn receive<T: DeserializeOwned>(
    mut from: impl AsyncRead + Unpin,
    output: &mut (dyn AsyncWrite + Send + Unpin),
) -> Result<T, AgentError> {
    loop {
        match read_next::<Result<T, Failure>>(&mut from).await.map_err(AgentError::Interrupted)? {
            Next::Data(data) => output.write_all(&data).await.map_err(AgentError::Output)?,
            Next::Message(answer) => {
                output.flush().await.map_err(AgentError::Output)?;
                return Ok(answer?);
            }
        }
    }
}
