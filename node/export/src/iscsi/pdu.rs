//! The messages of iSCSI: a header of 48 bytes, and data.

use std::io;

use bytes::Buf;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Most bytes of data in a message that the target takes.
pub(super) const MAX_SEGMENT_BYTES: usize = 256 << 10;
/// In the flags: the last message of a sequence.
pub(super) const FINAL: u8 = 0x80;
/// In place of a tag.
pub(super) const NO_TAG: u32 = u32::MAX;

/// Codes of requests. The code of an answer is that of its request plus [`op::RESPONSE`].
pub(super) mod op {
    pub(in super::super) const NOP: u8 = 0;
    pub(in super::super) const COMMAND: u8 = 1;
    pub(in super::super) const TASK_MANAGEMENT: u8 = 2;
    pub(in super::super) const LOGIN: u8 = 3;
    pub(in super::super) const TEXT: u8 = 4;
    pub(in super::super) const DATA: u8 = 5;
    pub(in super::super) const LOGOUT: u8 = 6;
    pub(in super::super) const RESPONSE: u8 = 0x20;
    pub(in super::super) const READY_TO_TRANSFER: u8 = 0x31;
}

/// Offsets of the header's numbers.
pub(super) mod at {
    pub(in super::super) const TASK: usize = 16;
    /// In a command: the number of bytes that the initiator expects to move.
    pub(in super::super) const TRANSFER: usize = 20;
    /// The number of a request, or of a status.
    pub(in super::super) const NUMBER: usize = 24;
    /// In an answer: the first and the last number of the requests that the target takes next.
    pub(in super::super) const EXP_CMD_SN: usize = 28;
    pub(in super::super) const MAX_CMD_SN: usize = 32;
    pub(in super::super) const SEQUENCE: usize = 36;
    pub(in super::super) const OFFSET: usize = 40;
    pub(in super::super) const LENGTH: usize = 44;
}

pub(super) struct Pdu {
    pub(super) header: [u8; 48],
    pub(super) data: Vec<u8>,
}

impl Pdu {
    /// A message about the same task and LUN.
    pub(super) fn reply(&self, code: u8, flags: u8) -> Self {
        let mut header = [0; 48];
        header[8..20].copy_from_slice(&self.header[8..20]);
        (header[0], header[1]) = (code, flags);
        Self { header, data: Vec::new() }
    }

    pub(super) fn code(&self) -> u8 {
        self.header[0] & 0x3f
    }

    /// Whether the request takes no number of the sequence.
    pub(super) fn is_immediate(&self) -> bool {
        self.header[0] & 0x40 != 0
    }

    pub(super) fn number(&self, at: usize) -> u32 {
        u32::from_be_bytes([0, 1, 2, 3].map(|i| self.header[at + i]))
    }

    pub(super) fn with(mut self, at: usize, number: u32) -> Self {
        self.header[at..at + 4].copy_from_slice(&number.to_be_bytes());
        self
    }

    /// The data as pairs of key and value.
    pub(super) fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.data.split(|b| *b == 0).filter_map(|pair| str::from_utf8(pair).ok()?.split_once('='))
    }

    pub(super) fn add(&mut self, key: &str, value: impl std::fmt::Display) {
        self.data.extend(format!("{key}={value}\0").bytes());
    }

    pub(super) async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let mut header = [0; 48];
        from.read_exact(&mut header).await?;
        let len = u32::from_be_bytes([0, header[5], header[6], header[7]]) as usize;
        if len > MAX_SEGMENT_BYTES {
            return Err(io::Error::other(format!("a message has {len} bytes of data")));
        }
        // Further headers hold nothing that this target supports.
        from.read_exact(&mut vec![0; usize::from(header[4]) * 4]).await?;
        let mut data = vec![0; len.next_multiple_of(4)];
        from.read_exact(&mut data).await?;
        data.truncate(len);
        Ok(Self { header, data })
    }

    pub(super) async fn write(mut self, to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let data = std::mem::take(&mut self.data);
        self.write_with(&data, to).await
    }

    /// Sends the header with this data, which is not copied.
    pub(super) async fn write_with(
        self,
        data: &[u8],
        to: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let (header, padding) =
            (self.with(4, data.len() as u32).header, data.len().wrapping_neg() % 4);
        to.write_all_buf(&mut Buf::chain(&header[..], data).chain(&[0; 3][..padding])).await
    }
}
