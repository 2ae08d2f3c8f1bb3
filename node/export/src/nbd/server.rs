//! Server of the NBD protocol over a Unix socket: fixed newstyle, structured replies, block status,
//! read-only exports.
//!
//! The images of a restored VM that runs already read from it what they lack. QEMU is its only
//! client ([`super::NbdClient`] is the client for QEMU's own server).

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_disk::ReadDisk;
use outrider_files::PointDisk;
use outrider_process::runtime::blocking;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;

use super::client::{
    ALLOCATION, MAGIC, MAX_IO_BYTES, MAX_REPLY_BYTES, OPTION, OPTION_REPLY, REQUEST, ReplyChunk,
    STRUCTURED, ZERO, command, option,
};

/// Fixed newstyle; zeros after the answer to an old option are left out.
const SERVER_FLAGS: u16 = 3;
/// Has flags, is read-only, and several connections see the same data.
const EXPORT_FLAGS: u16 = 1 | 1 << 1 | 1 << 8;
/// `NBD_REP_*`
const ACKNOWLEDGED: u32 = 1;
const INFORMATION: u32 = 3;
const META_CONTEXT: u32 = 4;
const UNSUPPORTED: u32 = 0x8000_0001;
const INVALID: u32 = 0x8000_0003;
const UNKNOWN: u32 = 0x8000_0006;
/// `NBD_INFO_BLOCK_SIZE`
const BLOCK_SIZE: u16 = 3;
/// Flag of `base:allocation`: nothing is allocated.
const HOLE: u32 = 1;
/// `NBD_REPLY_FLAG_DONE`
const DONE: u16 = 1;
const EPERM: u32 = 1;
const EIO: u32 = 5;
const EINVAL: u32 = 22;
/// Requests of one connection that are answered at the same time.
const MAX_CONCURRENT_REQUESTS: usize = 16;

/// A disk under the name by which clients ask for it.
pub struct NbdExport {
    /// The export name.
    pub name: String,
    /// Its content.
    pub disk: Arc<PointDisk>,
}

/// A running server. Dropping it ends all connections.
pub struct NbdServer {
    socket: PathBuf,
    _accepting: JoinSet<()>,
}

impl Drop for NbdServer {
    fn drop(&mut self) {
        // Clients reconnect at the same path as soon as the next attempt serves it.
        let _ = std::fs::remove_file(&self.socket);
    }
}

/// Listens at `socket`, which an earlier attempt may have left.
pub fn serve(socket: &Path, exports: Vec<NbdExport>) -> io::Result<NbdServer> {
    match std::fs::remove_file(socket) {
        Err(e) if e.kind() != ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    let listener = UnixListener::bind(socket)?;
    let exports: Arc<[NbdExport]> = exports.into();
    let mut accepting = JoinSet::new();
    accepting.spawn(async move {
        let mut sessions = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, _)) => {
                        sessions.spawn(session(stream, exports.clone()));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "a VM cannot connect to its recovery point");
                        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                    }
                },
                Some(_) = sessions.join_next() => {}
            }
        }
    });
    Ok(NbdServer { socket: socket.to_owned(), _accepting: accepting })
}

async fn session(stream: UnixStream, exports: Arc<[NbdExport]>) {
    let (read, mut write) = stream.into_split();
    let mut read = BufReader::new(read);
    let ended = match negotiate(&mut read, &mut write, &exports).await {
        Ok(Some(chosen)) => transmit(&mut read, write, &exports, chosen).await,
        Ok(None) => Ok(()),
        Err(e) => Err(e),
    };
    match ended {
        Err(e) if !matches!(e.kind(), ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe) => {
            tracing::warn!(error = %e, "a VM's connection to its recovery point ended");
        }
        _ => {}
    }
}

/// Answers options until the client chooses an export; returns its index. `None`: it left.
async fn negotiate(
    read: &mut BufReader<OwnedReadHalf>,
    write: &mut OwnedWriteHalf,
    exports: &[NbdExport],
) -> io::Result<Option<usize>> {
    write.write_u64(MAGIC).await?;
    write.write_u64(OPTION).await?;
    write.write_u16(SERVER_FLAGS).await?;
    read.read_u32().await?;
    loop {
        if read.read_u64().await? != OPTION {
            return Err(odd("an option without its magic number"));
        }
        let (asked, len) = (read.read_u32().await?, read.read_u32().await?);
        if len > MAX_REPLY_BYTES {
            return Err(odd("an option that is too long"));
        }
        let mut data = vec![0; len as usize];
        read.read_exact(&mut data).await?;
        match asked {
            option::STRUCTURED_REPLY => reply(write, asked, ACKNOWLEDGED, &[]).await?,
            option::SET_META_CONTEXT => {
                // The only context has the id 0.
                if data.windows(ALLOCATION.len()).any(|part| part == ALLOCATION.as_bytes()) {
                    let context = [&0_u32.to_be_bytes(), ALLOCATION.as_bytes()].concat();
                    reply(write, asked, META_CONTEXT, &context).await?;
                }
                reply(write, asked, ACKNOWLEDGED, &[]).await?;
            }
            option::GO | option::INFO => {
                let Some((name, wanted)) = chosen(&data) else {
                    reply(write, asked, INVALID, b"the option is malformed").await?;
                    continue;
                };
                let Some(at) = exports.iter().position(|e| e.name.as_bytes() == name) else {
                    reply(write, asked, UNKNOWN, b"there is no such disk").await?;
                    continue;
                };
                let mut size = vec![0, 0];
                size.extend(exports[at].disk.info().size.to_be_bytes());
                size.extend(EXPORT_FLAGS.to_be_bytes());
                reply(write, asked, INFORMATION, &size).await?;
                if wanted.contains(&BLOCK_SIZE) {
                    let mut sizes = BLOCK_SIZE.to_be_bytes().to_vec();
                    for size in [1_u32, 4096, u32::try_from(MAX_IO_BYTES).unwrap_or(u32::MAX)] {
                        sizes.extend(size.to_be_bytes());
                    }
                    reply(write, asked, INFORMATION, &sizes).await?;
                }
                reply(write, asked, ACKNOWLEDGED, &[]).await?;
                if asked == option::GO {
                    return Ok(Some(at));
                }
            }
            option::ABORT => {
                reply(write, asked, ACKNOWLEDGED, &[]).await?;
                return Ok(None);
            }
            _ => reply(write, asked, UNSUPPORTED, &[]).await?,
        }
    }
}

/// The name and the wanted information in the data of `GO`.
fn chosen(data: &[u8]) -> Option<(&[u8], Vec<u16>)> {
    let (len, rest) = data.split_first_chunk::<4>()?;
    let (name, rest) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)?;
    let (_, rest) = rest.split_first_chunk::<2>()?;
    let wanted = rest.as_chunks::<2>().0.iter().map(|two| u16::from_be_bytes(*two));
    Some((name, wanted.collect()))
}

async fn reply(write: &mut OwnedWriteHalf, option: u32, kind: u32, data: &[u8]) -> io::Result<()> {
    let mut bytes = OPTION_REPLY.to_be_bytes().to_vec();
    bytes.extend(option.to_be_bytes());
    bytes.extend(kind.to_be_bytes());
    bytes.extend(u32::try_from(data.len()).unwrap_or_default().to_be_bytes());
    bytes.extend(data);
    write.write_all(&bytes).await
}

/// One request for an export.
#[derive(Debug, Clone, Copy)]
struct NbdRequest {
    command: u16,
    handle: u64,
    offset: u64,
    len: u32,
}

async fn transmit(
    read: &mut BufReader<OwnedReadHalf>,
    write: OwnedWriteHalf,
    exports: &Arc<[NbdExport]>,
    chosen: usize,
) -> io::Result<()> {
    let (write, free) =
        (Arc::new(Mutex::new(write)), Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)));

    let mut answers = JoinSet::new();
    loop {
        if read.read_u32().await? != REQUEST {
            return Err(odd("a request without its magic number"));
        }
        read.read_u16().await?;
        let asked = NbdRequest {
            command: read.read_u16().await?,
            handle: read.read_u64().await?,
            offset: read.read_u64().await?,
            len: read.read_u32().await?,
        };
        if asked.command == command::DISCONNECT {
            while answers.join_next().await.is_some() {}
            return Ok(());
        }
        if asked.command == command::WRITE {
            // The data has to be read, to find the next request.
            let mut data = (&mut *read).take(asked.len.into());
            tokio::io::copy(&mut data, &mut tokio::io::sink()).await?;
        }
        let Ok(permit) = free.clone().acquire_owned().await else { return Ok(()) };
        while answers.try_join_next().is_some() {}
        let (exports, write) = (exports.clone(), write.clone());
        answers.spawn(async move {
            let _permit = permit;
            let answered = {
                let exports = exports.clone();
                blocking::spawn(move || answer(&exports[chosen], asked)).await
            };
            // After a panic in the reader, the client gets an error instead of silence.
            let bytes = answered.unwrap_or_else(|_| failed(asked, EIO, "the reader failed"));
            // A broken connection is noticed by the next read of a request.
            let _ = write.lock().await.write_all(&bytes).await;
        });
    }
}

/// The complete answer to a request. Blocks.
fn answer(export: &NbdExport, asked: NbdRequest) -> Vec<u8> {
    let (size, len) = (export.disk.info().size, u64::from(asked.len));
    let inside = asked.offset.checked_add(len).is_some_and(|end| end <= size);
    match asked.command {
        command::READ if !inside || asked.len as usize > MAX_IO_BYTES => {
            failed(asked, EINVAL, "the range is outside of the disk")
        }
        command::READ => {
            let mut bytes = head(asked, ReplyChunk::DATA, 8 + asked.len);
            bytes.extend(asked.offset.to_be_bytes());
            let start = bytes.len();
            bytes.resize(start + asked.len as usize, 0);
            match export.disk.read_at(asked.offset, &mut bytes[start..]) {
                Ok(()) => bytes,
                Err(e) => unreadable(export, asked, &e),
            }
        }
        command::BLOCK_STATUS if !inside || len == 0 => {
            failed(asked, EINVAL, "the range is outside of the disk")
        }
        command::BLOCK_STATUS => match export.disk.extent(asked.offset, len) {
            Ok((len, has_data)) => {
                let mut bytes = head(asked, ReplyChunk::STATUS, 12);
                bytes.extend(0_u32.to_be_bytes());
                bytes.extend(u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes());
                bytes.extend(if has_data { 0 } else { HOLE | ZERO }.to_be_bytes());
                bytes
            }
            Err(e) => unreadable(export, asked, &e),
        },
        command::FLUSH => head(asked, ReplyChunk::NONE, 0),
        _ => failed(asked, EPERM, "the disk is read-only"),
    }
}

fn unreadable(export: &NbdExport, asked: NbdRequest, error: &dyn std::error::Error) -> Vec<u8> {
    tracing::error!(disk = export.name, offset = asked.offset, %error, "a VM cannot read from its recovery point");
    failed(asked, EIO, "the recovery point cannot be read here")
}

fn failed(asked: NbdRequest, code: u32, text: &str) -> Vec<u8> {
    let len = u16::try_from(text.len()).unwrap_or_default();
    let mut bytes = head(asked, ReplyChunk::ERROR | 1, 6 + u32::from(len));
    bytes.extend(code.to_be_bytes());
    bytes.extend(len.to_be_bytes());
    bytes.extend(&text.as_bytes()[..len.into()]);
    bytes
}

/// The header of an answer that has a single chunk.
fn head(asked: NbdRequest, kind: u16, len: u32) -> Vec<u8> {
    let mut bytes = STRUCTURED.to_be_bytes().to_vec();
    bytes.extend(DONE.to_be_bytes());
    bytes.extend(kind.to_be_bytes());
    bytes.extend(asked.handle.to_be_bytes());
    bytes.extend(len.to_be_bytes());
    bytes
}

fn odd(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, what.to_owned())
}
