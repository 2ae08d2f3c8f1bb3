//! Writes the entries of a tar archive, and finds them again between bad spots.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use tar::{EntryType, Header};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::blocking;
use crate::format::{MAX_OBJECT_BYTES, ObjectName};

const BLOCK_LEN: usize = 512;
pub(super) const END_MARKER: [u8; 2 * BLOCK_LEN] = [0; 2 * BLOCK_LEN];
const READ_BYTES: usize = 1 << 20;
/// More than a pack, and little enough for one.
const MAX_DEBRIS_BYTES: usize = 48 << 20;
/// A tape drive goes on with the next block after a failed read. A file fails at the same place.
const MAX_FAILED_READS: u32 = 100;

pub(super) async fn write_entry(
    out: &mut (dyn AsyncWrite + Send + Unpin),
    path: &str,
    content: &[u8],
    now_unix_ms: u64,
) -> io::Result<()> {
    let mut header = Header::new_ustar();
    header.set_path(path)?;
    header.set_entry_type(EntryType::Regular);
    header.set_size(content.len() as u64);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(now_unix_ms / 1000);
    header.set_cksum();
    out.write_all(header.as_bytes()).await?;
    out.write_all(content).await?;
    out.write_all(&END_MARKER[..content.len().next_multiple_of(BLOCK_LEN) - content.len()]).await
}

/// A part of a stream.
pub(super) enum Piece {
    /// An object that matches its name, with the folder of its fabric.
    Object(String, ObjectName, Bytes),
    /// All up to the next header, with the name that it should have matched.
    Debris(Option<ObjectName>, Bytes),
}

/// Looks for headers at every offset, because a bad spot may add or drop any number of bytes. It
/// reads past an end marker, which looks like a bad spot that was filled with zeros.
pub(super) struct EntryScanner<'a> {
    input: &'a mut (dyn AsyncRead + Send + Unpin),
    buffer: BytesMut,
    has_ended: bool,
    /// Number of bytes before the next piece.
    pub(super) offset: u64,
    /// The last failed read.
    pub(super) failure: Option<io::Error>,
}

impl<'a> EntryScanner<'a> {
    pub(super) fn new(input: &'a mut (dyn AsyncRead + Send + Unpin)) -> Self {
        Self { input, buffer: BytesMut::new(), has_ended: false, offset: 0, failure: None }
    }

    pub(super) async fn next(&mut self) -> Option<Piece> {
        self.fill(BLOCK_LEN).await;
        let header = parse_header(&self.buffer);
        if let Some((folder, name, size)) = header.clone()
            && self.fill(BLOCK_LEN + size).await
        {
            let content = Bytes::copy_from_slice(&self.buffer[BLOCK_LEN..][..size]);
            let (expected, checked) = (name.clone(), content.clone());
            if blocking(move || expected.matches(&checked)).await {
                let len = BLOCK_LEN + size.next_multiple_of(BLOCK_LEN);
                self.fill(len).await;
                let padding = self.buffer.iter().take(len).skip(BLOCK_LEN + size);
                self.take(BLOCK_LEN + size + padding.take_while(|byte| **byte == 0).count());
                return Some(Piece::Object(folder, name, content));
            }
        }
        let mut len = 1;
        while len < MAX_DEBRIS_BYTES {
            if self.buffer.len() < len + BLOCK_LEN && !self.fill(len + BLOCK_LEN).await {
                len = self.buffer.len();
                break;
            }
            if parse_header(&self.buffer[len..]).is_some() {
                break;
            }
            len += 1;
        }
        (len > 0).then(|| Piece::Debris(header.map(|(_, name, _)| name), self.take(len)))
    }

    fn take(&mut self, len: usize) -> Bytes {
        self.offset += len as u64;
        self.buffer.copy_to_bytes(len)
    }

    /// Returns whether the buffer has `len` bytes.
    async fn fill(&mut self, len: usize) -> bool {
        let mut failures = 0;
        while self.buffer.len() < len && !self.has_ended {
            self.buffer.reserve(READ_BYTES.max(len - self.buffer.len()));
            match self.input.read_buf(&mut self.buffer).await {
                Ok(count) => (self.has_ended, failures) = (count == 0, 0),
                Err(error) => {
                    failures += 1;
                    (self.has_ended, self.failure) = (failures == MAX_FAILED_READS, Some(error));
                }
            }
        }
        self.buffer.len() >= len
    }
}

/// The folder, name and size of an object, if these bytes begin with an intact header.
fn parse_header(bytes: &[u8]) -> Option<(String, ObjectName, usize)> {
    let block = bytes.get(..BLOCK_LEN).filter(|block| block[257] == b'u')?;
    let mut header = Header::from_byte_slice(block).clone();
    let checksum = header.cksum().ok()?;
    header.set_cksum();
    let size = header.entry_size().ok().filter(|size| *size <= MAX_OBJECT_BYTES)?;
    let path = String::from_utf8(header.path_bytes().into_owned()).ok()?;
    let (folder, key) = path.split_once('/').filter(|_| header.cksum().ok() == Some(checksum))?;
    Some((folder.to_owned(), ObjectName::parse(key)?, size as usize))
}
