//! Answers that browsers save as files.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use outrider_process::io::text::url_encoded;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::guest_files::Download;

/// Number of parts that wait for a slow client, and their size in bytes.
const MAX_QUEUED_PARTS: usize = 4;
const MAX_PART_BYTES: usize = 256 << 10;
/// A trial ends after this many bytes, or this long after its beginning.
const MAX_TRIAL_BYTES: usize = 16 << 20;
const MAX_TRIAL_TIME: Duration = Duration::from_secs(2);

/// Name and length of a download.
pub(crate) type DownloadHead = (String, Option<u64>);

/// The sender of a body.
pub(crate) type BodySender = mpsc::Sender<io::Result<Bytes>>;

/// Discards the beginning of a download, and then stops it with an error.
#[derive(Default)]
pub(crate) struct TrialDownload {
    began: Option<Instant>,
    received_bytes: usize,
    has_enough: CancellationToken,
}

impl TrialDownload {
    /// Cancelled if the error that ends the download is the trial's own.
    pub(crate) fn has_enough(&self) -> CancellationToken {
        self.has_enough.clone()
    }
}

impl Write for TrialDownload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.received_bytes += bytes.len();

        let is_over = self.began.is_some_and(|began| began.elapsed() > MAX_TRIAL_TIME);
        if is_over || self.received_bytes > MAX_TRIAL_BYTES {
            self.has_enough.cancel();
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Download for TrialDownload {
    fn begin(&mut self, _name: &str, _size: Option<u64>) -> io::Result<()> {
        self.began = Some(Instant::now());
        Ok(())
    }
}

/// Passes a download from the thread that reads it to the connection.
pub(crate) struct DownloadPipe {
    head: Option<oneshot::Sender<DownloadHead>>,
    parts: BodySender,
    timeout: Duration,
    runtime: Handle,
}

/// A pipe that fails when the client takes nothing for `timeout`, with the sender and the body of
/// its answer.
pub(crate) fn pipe(
    head: oneshot::Sender<DownloadHead>,
    timeout: Duration,
) -> (DownloadPipe, BodySender, Body) {
    let (parts, body) = mpsc::channel(MAX_QUEUED_PARTS);
    let runtime = Handle::current();
    let pipe = DownloadPipe { head: Some(head), parts: parts.clone(), timeout, runtime };
    (pipe, parts, Body::from_stream(ReceiverStream::new(body)))
}

impl Write for DownloadPipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(MAX_PART_BYTES)];
        let sending = self.parts.send_timeout(Ok(Bytes::copy_from_slice(part)), self.timeout);
        self.runtime.block_on(sending).map_err(|error| match error {
            mpsc::error::SendTimeoutError::Timeout(_) => {
                let seconds = self.timeout.as_secs();
                io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("the client took nothing for {seconds} s"),
                )
            }
            mpsc::error::SendTimeoutError::Closed(_) => io::ErrorKind::BrokenPipe.into(),
        })?;
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Download for DownloadPipe {
    fn begin(&mut self, name: &str, size: Option<u64>) -> io::Result<()> {
        let head = self.head.take().ok_or_else(|| io::Error::other("the download has begun"))?;
        head.send((name.to_owned(), size)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// An answer that browsers save instead of showing it.
pub(crate) fn attachment(
    name: &str,
    kind: &'static str,
    size: Option<u64>,
    body: impl Into<Body>,
) -> Response {
    let mut response = body.into().into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    if let Some(size) = size {
        headers.insert(header::CONTENT_LENGTH, HeaderValue::from(size));
    }
    if let Ok(disposition) = HeaderValue::from_str(&disposition(name)) {
        headers.insert(header::CONTENT_DISPOSITION, disposition);
    }
    response
}

/// The header that names a download (RFC 6266): for old clients in ASCII, for others in UTF-8.
fn disposition(name: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || ".-_ ".contains(c);
    let ascii: String = name.chars().map(|c| if plain(c) { c } else { '_' }).collect();
    format!("attachment; filename=\"{ascii}\"; filename*=UTF-8''{}", url_encoded(name))
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn a_name_from_a_guest_cannot_add_headers_or_end_its_quotes() {
        let header = disposition("a\"; x=\r\nb ü.txt");
        assert_eq!(
            header,
            "attachment; filename=\"a__ x___b _.txt\"; filename*=UTF-8''a%22%3B%20x%3D%0D%0Ab%20%C3%BC.txt"
        );
        assert!(HeaderValue::from_str(&header).is_ok());
    }

    #[tokio::test]
    async fn a_client_that_takes_nothing_ends_its_download() {
        let (head, _begun) = oneshot::channel();
        let (mut pipe, _parts, _body) = pipe(head, Duration::from_millis(20));
        let copy = tokio::task::spawn_blocking(move || {
            io::copy(&mut io::repeat(1).take(64 << 20), &mut pipe)
        });
        let error = copy.await.expect("no panic").expect_err("nobody reads");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{error}");
    }
}
