//! Client of QEMU's NBD server: fixed newstyle, structured replies, block status, over a Unix
//! socket. Blocks.
//!
//! A connection handles one request at a time; concurrent requests need several connections.
//! Every length from the server is validated before it is used.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

pub(super) const MAGIC: u64 = 0x4e42_444d_4147_4943;
pub(super) const OPTION: u64 = 0x4948_4156_454f_5054;
pub(super) const OPTION_REPLY: u64 = 0x0003_e889_0455_65a9;
pub(super) const REQUEST: u32 = 0x2560_9513;
pub(super) const SIMPLE: u32 = 0x6744_6698;
pub(super) const STRUCTURED: u32 = 0x668e_33ef;
/// Fixed newstyle, no padding.
const CLIENT_FLAGS: u32 = 3;
/// Maximum length of an answer to an option, and of a reply chunk besides its data, in bytes.
pub(super) const MAX_REPLY_BYTES: u32 = 64 << 10;
/// Maximum number of extents in one answer.
const MAX_EXTENTS: u32 = 1 << 20;
/// How long the server may take to respond. A disk that takes longer is considered lost.
const IO_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum length of one read or write request, in bytes.
pub const MAX_IO_BYTES: usize = 32 << 20;

pub(super) mod option {
    pub(in super::super) const ABORT: u32 = 2;
    pub(in super::super) const INFO: u32 = 6;
    pub(in super::super) const GO: u32 = 7;
    pub(in super::super) const STRUCTURED_REPLY: u32 = 8;
    pub(in super::super) const SET_META_CONTEXT: u32 = 10;
}
pub(super) mod command {
    pub(in super::super) const READ: u16 = 0;
    pub(in super::super) const WRITE: u16 = 1;
    pub(in super::super) const DISCONNECT: u16 = 2;
    pub(in super::super) const FLUSH: u16 = 3;
    pub(in super::super) const BLOCK_STATUS: u16 = 7;
}

/// Name of the meta context for the allocation of an export.
pub const ALLOCATION: &str = "base:allocation";
/// Flag of `base:allocation`: the range reads as zeros.
pub const ZERO: u32 = 2;
/// Flag of a dirty bitmap's context.
pub const DIRTY: u32 = 1;

/// A connection in transmission phase.
#[derive(Debug)]
pub struct NbdClient {
    stream: UnixStream,
    size: u64,
    /// Id of the requested meta context.
    context: Option<u32>,
    handle: u64,
    /// How long the server may take to respond.
    timeout: Option<Duration>,
}

impl NbdClient {
    /// Connects to an export. Fails if `context` is given and the export lacks that meta context.
    pub fn connect(socket: &Path, export: &str, context: Option<&str>) -> io::Result<Self> {
        Self::connect_with(socket, export, context, IO_TIMEOUT)
    }

    fn connect_with(
        socket: &Path,
        export: &str,
        context: Option<&str>,
        timeout: Duration,
    ) -> io::Result<Self> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        let mut nbd = Self { stream, size: 0, context: None, handle: 0, timeout: Some(timeout) };
        nbd.negotiate(export, context).map_err(|e| {
            io::Error::new(e.kind(), format!("NBD export {export:?} at {}: {e}", socket.display()))
        })?;
        Ok(nbd)
    }

    /// Lets requests wait for as long as the server is connected.
    pub fn without_timeout(mut self) -> io::Result<Self> {
        self.stream.set_read_timeout(None)?;
        self.stream.set_write_timeout(None)?;
        self.timeout = None;
        Ok(self)
    }

    /// Size of the export in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Fills `buf` from `offset` on.
    pub fn read(&mut self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let mut done = 0;
        for part in buf.chunks_mut(MAX_IO_BYTES) {
            self.read_part(offset + done, part)?;
            done += part.len() as u64;
        }
        Ok(())
    }

    fn read_part(&mut self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.request(command::READ, offset, length(buf.len())?)?;
        let mut filled = 0;
        let mut failure = None;
        loop {
            let chunk = self.chunk()?;
            match chunk.kind {
                ReplyChunk::SIMPLE => {
                    self.stream.read_exact(buf)?;
                    filled = buf.len();
                }
                ReplyChunk::NONE => {}
                ReplyChunk::DATA => {
                    let start = self.offset_within(offset, buf.len())?;
                    let len = (chunk.length as usize)
                        .checked_sub(8)
                        .filter(|len| *len <= buf.len() - start)
                        .ok_or_else(|| protocol_error("a data chunk goes beyond the request"))?;
                    self.stream.read_exact(&mut buf[start..start + len])?;
                    filled += len;
                }
                ReplyChunk::HOLE => {
                    let start = self.offset_within(offset, buf.len())?;
                    let len = self.u32()? as usize;
                    if chunk.length != 12 || len > buf.len() - start {
                        return Err(protocol_error("a hole goes beyond the request"));
                    }
                    buf[start..start + len].fill(0);
                    filled += len;
                }
                kind if kind & ReplyChunk::ERROR != 0 => failure = Some(self.error(chunk.length)?),
                kind => return Err(protocol_error(&format!("a reply of unknown type {kind}"))),
            }
            if chunk.done {
                break;
            }
        }
        match failure {
            Some(failure) => Err(failure),
            None if filled == buf.len() => Ok(()),
            None => Err(protocol_error("the reply does not cover the request")),
        }
    }

    /// Extents from `offset` on, as (length, flags). There is at least one, but they may cover less
    /// than `len`.
    pub fn block_status(&mut self, offset: u64, len: u64) -> io::Result<Vec<(u64, u32)>> {
        let wanted = self.context.ok_or_else(|| protocol_error("no meta context was chosen"))?;
        let asked = u32::try_from(len).unwrap_or(!0xffff);
        self.request(command::BLOCK_STATUS, offset, asked)?;
        let mut extents = Vec::new();
        let mut failure = None;
        loop {
            let chunk = self.chunk()?;
            match chunk.kind {
                ReplyChunk::SIMPLE | ReplyChunk::NONE => {}
                ReplyChunk::STATUS => {
                    let count = chunk.length.saturating_sub(4) / 8;
                    if chunk.length % 8 != 4 || count > MAX_EXTENTS {
                        return Err(protocol_error("a block status of an invalid length"));
                    }
                    let context = self.u32()?;
                    for _ in 0..count {
                        let extent = (u64::from(self.u32()?), self.u32()?);
                        if context == wanted {
                            extents.push(extent);
                        }
                    }
                }
                kind if kind & ReplyChunk::ERROR != 0 => failure = Some(self.error(chunk.length)?),
                kind => return Err(protocol_error(&format!("a reply of unknown type {kind}"))),
            }
            if chunk.done {
                break;
            }
        }
        match failure {
            Some(failure) => Err(failure),
            None if extents.iter().any(|(len, _)| *len > 0) => Ok(extents),
            None => Err(protocol_error("the block status is empty")),
        }
    }

    /// Writes bytes.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut done = 0;
        for part in bytes.chunks(MAX_IO_BYTES) {
            self.request(command::WRITE, offset + done, length(part.len())?)?;
            self.stream.write_all(part)?;
            self.acknowledged()?;
            done += part.len() as u64;
        }
        Ok(())
    }

    /// Makes written data durable. Waits for the storage without a timeout; if the server ends,
    /// this fails.
    pub fn flush(&mut self) -> io::Result<()> {
        self.request(command::FLUSH, 0, 0)?;
        self.stream.set_read_timeout(None)?;
        let flushed = self.acknowledged();
        self.stream.set_read_timeout(self.timeout)?;
        flushed
    }

    /// Ends the session.
    pub fn disconnect(mut self) -> io::Result<()> {
        self.request(command::DISCONNECT, 0, 0)
    }

    fn acknowledged(&mut self) -> io::Result<()> {
        let mut failure = None;
        loop {
            let chunk = self.chunk()?;
            match chunk.kind {
                ReplyChunk::SIMPLE | ReplyChunk::NONE => {}
                kind if kind & ReplyChunk::ERROR != 0 => failure = Some(self.error(chunk.length)?),
                kind => return Err(protocol_error(&format!("a reply of unknown type {kind}"))),
            }
            if chunk.done {
                return failure.map_or(Ok(()), Err);
            }
        }
    }

    fn request(&mut self, command: u16, offset: u64, length: u32) -> io::Result<()> {
        self.handle += 1;
        let mut bytes = Vec::with_capacity(28);
        bytes.extend_from_slice(&REQUEST.to_be_bytes());
        bytes.extend_from_slice(&0_u16.to_be_bytes());
        bytes.extend_from_slice(&command.to_be_bytes());
        bytes.extend_from_slice(&self.handle.to_be_bytes());
        bytes.extend_from_slice(&offset.to_be_bytes());
        bytes.extend_from_slice(&length.to_be_bytes());
        self.stream.write_all(&bytes)
    }

    fn chunk(&mut self) -> io::Result<ReplyChunk> {
        let magic = self.u32()?;
        let chunk = match magic {
            SIMPLE => {
                let error = self.u32()?;
                self.check_handle()?;
                if error != 0 {
                    return Err(refused(error, ""));
                }
                return Ok(ReplyChunk { kind: ReplyChunk::SIMPLE, length: 0, done: true });
            }
            STRUCTURED => {
                let (flags, kind) = (self.u16()?, self.u16()?);
                self.check_handle()?;
                ReplyChunk { kind, length: self.u32()?, done: flags & 1 != 0 }
            }
            _ => return Err(protocol_error(&format!("a reply that begins with {magic:#x}"))),
        };
        Ok(chunk)
    }

    fn check_handle(&mut self) -> io::Result<()> {
        let handle = self.u64()?;
        if handle == self.handle {
            Ok(())
        } else {
            Err(protocol_error("an answer to another request"))
        }
    }

    /// Reads a chunk's offset and makes it relative to the request.
    fn offset_within(&mut self, base: u64, len: usize) -> io::Result<usize> {
        let offset = self.u64()?;
        offset
            .checked_sub(base)
            .and_then(|o| usize::try_from(o).ok())
            .filter(|o| *o <= len)
            .ok_or_else(|| protocol_error("a chunk outside of the request"))
    }

    fn error(&mut self, length: u32) -> io::Result<io::Error> {
        if !(6..=MAX_REPLY_BYTES).contains(&length) {
            return Err(protocol_error("an error of an invalid length"));
        }
        let (code, text_len) = (self.u32()?, u32::from(self.u16()?));
        let rest = self.bytes(length - 6)?;
        let text = rest.get(..text_len as usize).unwrap_or_default();
        Ok(refused(code, &String::from_utf8_lossy(text)))
    }

    fn negotiate(&mut self, export: &str, context: Option<&str>) -> io::Result<()> {
        if self.u64()? != MAGIC || self.u64()? != OPTION {
            return Err(protocol_error("it is not a newstyle NBD server"));
        }
        let flags = self.u16()?;
        if flags & 1 == 0 {
            return Err(protocol_error("it does not speak fixed newstyle"));
        }
        // Without the second bit, the server would pad its answer; QEMU always sets it.
        let ours = CLIENT_FLAGS & u32::from(flags);
        self.stream.write_all(&ours.to_be_bytes())?;
        self.option(option::STRUCTURED_REPLY, &[], |_, _| Ok(()))?;
        if let Some(context) = context {
            let mut data = named(export);
            data.extend_from_slice(&1_u32.to_be_bytes());
            data.extend_from_slice(&named(context));
            let mut found = None;
            self.option(option::SET_META_CONTEXT, &data, |kind, data| {
                if kind == 4 && data.get(4..) == Some(context.as_bytes()) {
                    found = data.first_chunk::<4>().map(|id| u32::from_be_bytes(*id));
                }
                Ok(())
            })?;
            if found.is_none() {
                return Err(protocol_error(&format!("it has no meta context {context:?}")));
            }
            self.context = found;
        }
        let mut data = named(export);
        data.extend_from_slice(&0_u16.to_be_bytes());
        let mut size = None;
        self.option(option::GO, &data, |kind, data| {
            if kind == 3 && data.first_chunk::<2>() == Some(&[0, 0]) {
                size = data
                    .get(2..10)
                    .and_then(|b| b.first_chunk::<8>())
                    .map(|b| u64::from_be_bytes(*b));
            }
            Ok(())
        })?;
        self.size = size.ok_or_else(|| protocol_error("it does not report the export's size"))?;
        Ok(())
    }

    /// Sends an option, and passes every reply except the last to `take`.
    fn option(
        &mut self,
        option: u32,
        data: &[u8],
        mut take: impl FnMut(u32, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut bytes = OPTION.to_be_bytes().to_vec();
        bytes.extend_from_slice(&option.to_be_bytes());
        bytes.extend_from_slice(&length(data.len())?.to_be_bytes());
        bytes.extend_from_slice(data);
        self.stream.write_all(&bytes)?;
        loop {
            if self.u64()? != OPTION_REPLY || self.u32()? != option {
                return Err(protocol_error("an answer to another option"));
            }
            let (kind, length) = (self.u32()?, self.u32()?);
            if length > MAX_REPLY_BYTES {
                return Err(protocol_error("an answer that is too long"));
            }
            let data = self.bytes(length)?;
            match kind {
                1 => return Ok(()),
                _ if kind & 0x8000_0000 != 0 => {
                    let text = String::from_utf8_lossy(&data).into_owned();
                    let code = kind & 0x7fff_ffff;
                    return Err(protocol_error(&format!(
                        "option {option} was refused ({code}) {text}"
                    )));
                }
                _ => take(kind, &data)?,
            }
        }
    }

    fn bytes(&mut self, length: u32) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length as usize];
        self.stream.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn u16(&mut self) -> io::Result<u16> {
        let mut bytes = [0; 2];
        self.stream.read_exact(&mut bytes)?;
        Ok(u16::from_be_bytes(bytes))
    }

    fn u32(&mut self) -> io::Result<u32> {
        let mut bytes = [0; 4];
        self.stream.read_exact(&mut bytes)?;
        Ok(u32::from_be_bytes(bytes))
    }

    fn u64(&mut self) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.stream.read_exact(&mut bytes)?;
        Ok(u64::from_be_bytes(bytes))
    }
}

/// The header of a reply.
pub(super) struct ReplyChunk {
    kind: u16,
    length: u32,
    done: bool,
}

impl ReplyChunk {
    pub(super) const NONE: u16 = 0;
    pub(super) const DATA: u16 = 1;
    const HOLE: u16 = 2;
    pub(super) const STATUS: u16 = 5;
    pub(super) const ERROR: u16 = 1 << 15;
    /// Not part of the protocol: marks a simple reply, which is followed by its data.
    const SIMPLE: u16 = 0x7fff;
}

fn named(text: &str) -> Vec<u8> {
    // Outrider chooses the names of exports and contexts, and they are short.
    let mut bytes = u32::try_from(text.len()).unwrap_or(0).to_be_bytes().to_vec();
    bytes.extend_from_slice(text.as_bytes());
    bytes
}

fn length(len: usize) -> io::Result<u32> {
    u32::try_from(len).map_err(|_| protocol_error("a request that is too long"))
}

fn protocol_error(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

fn refused(code: u32, text: &str) -> io::Error {
    let meaning = io::Error::from_raw_os_error(i32::try_from(code).unwrap_or(5));
    let text = if text.is_empty() { "the NBD server gave no reason" } else { text };
    io::Error::new(meaning.kind(), format!("{text} ({meaning})"))
}

#[cfg(test)]
mod tests;
