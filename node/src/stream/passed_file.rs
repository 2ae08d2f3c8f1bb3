//! On Linux, a program passes an open WAL file along with its request. That saves copying each byte
//! into the socket and out of it, and gives the agent no access that the program lacks.

use std::fs::File;
use std::io::{self, Read};

use bytes::Bytes;
use futures::StreamExt;
use outrider_process::runtime::blocking;

use super::upload::MAX_CHUNK_BYTES;
use super::{StreamError, StreamInput};
use crate::postgres::ScannedFile;

/// The content of a file, without reading the zeros at its end.
pub(super) fn input(file: File, name: String, scanned: ScannedFile) -> StreamInput {
    let ScannedFile { size, used_bytes, modified, .. } = scanned;
    let next = move |(file, at, zeros): (File, u64, Option<Bytes>)| async move {
        let len = (size - at).min(MAX_CHUNK_BYTES as u64);
        if (used_bytes..size).contains(&at) {
            let zeros = zeros.unwrap_or_else(|| vec![0; MAX_CHUNK_BYTES].into());
            return Ok(Some((zeros.slice(..len as usize), (file, at + len, Some(zeros)))));
        }
        let read = blocking::spawn(move || {
            let (now, mut chunk) = (file.metadata()?, Vec::with_capacity(len as usize));
            if (now.len(), now.modified()?) != (size, modified)
                || (&file).take(len).read_to_end(&mut chunk)? as u64 != len
            {
                return Err(io::Error::other("it has changed while it was read"));
            }
            Ok((len > 0).then(|| (Bytes::from(chunk), (file, at + len, None))))
        });
        read.await.map_err(io::Error::other)?
    };
    let failed = move |error: io::Error| StreamError::Command(format!("{name}: {error}"));
    futures::stream::try_unfold((file, 0, None), next).map(move |it| it.map_err(&failed)).boxed()
}

/// Gives an empty file its length.
pub(super) async fn extend(file: File, size: u64) -> io::Result<File> {
    let extended = blocking::spawn(move || {
        file.set_len(size)?;
        // The kernel's own files ignore that, and may heed who writes to them.
        let is_regular = file.metadata()?.len() == size;
        is_regular.then_some(file).ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))
    });
    extended.await.map_err(io::Error::other)?
}

#[cfg(target_os = "linux")]
pub(super) use linux::{receive, send};

#[cfg(target_os = "linux")]
mod linux {
    use std::fs::File;
    use std::io::{self, IoSlice, IoSliceMut};
    use std::mem::MaybeUninit;
    use std::os::fd::AsFd;

    use rustix::net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
    };
    use tokio::io::Interest;
    use tokio::net::UnixStream;

    /// Sends the first bytes of a connection with the file, and returns how many.
    pub(crate) fn send(to: &UnixStream, bytes: &[u8], file: &File) -> usize {
        let (files, mut space) =
            ([file.as_fd()], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&files));
        sendmsg(to, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL).unwrap_or(0)
    }

    /// The file that comes with the next byte, which stays unread.
    pub(crate) async fn receive(from: &UnixStream) -> Option<File> {
        let peek = || {
            let (mut byte, mut space) =
                ([0], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let flags = RecvFlags::PEEK | RecvFlags::CMSG_CLOEXEC;
            recvmsg(from, &mut [IoSliceMut::new(&mut byte)], &mut control, flags)?;
            io::Result::Ok(control.drain().find_map(|message| match message {
                RecvAncillaryMessage::ScmRights(mut files) => files.next().map(File::from),
                _ => None,
            }))
        };
        from.async_io(Interest::READABLE, peek).await.ok()?
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn send<C>(_to: &C, _bytes: &[u8], _file: &File) -> usize {
    0
}

#[cfg(not(target_os = "linux"))]
pub(super) fn receive<C>(_from: &C) -> std::future::Ready<Option<File>> {
    std::future::ready(None)
}
