//! Answers that browsers save as files.

use std::io::{self, Write};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use outrider_process::io::text::url_encoded;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use crate::guest_files::Download;

/// Number of parts that wait for a slow client, and their size in bytes.
const WAITING: usize = 4;
const PART: usize = 256 << 10;

/// Type of a spreadsheet's file.
pub(crate) const CSV: &str = "text/csv; charset=utf-8";

/// Name and length of a download.
pub(crate) type Head = (String, Option<u64>);

/// The sender of a body.
pub(crate) type Parts = mpsc::Sender<io::Result<Bytes>>;

/// Passes a download from the thread that reads it to the connection.
pub(crate) struct Pipe {
    head: Option<oneshot::Sender<Head>>,
    parts: Parts,
    patience: Duration,
    runtime: Handle,
}

/// A pipe that fails when the client takes nothing for `patience`, with the sender and the body of
/// its answer.
pub(crate) fn pipe(head: oneshot::Sender<Head>, patience: Duration) -> (Pipe, Parts, Body) {
    let (parts, body) = mpsc::channel(WAITING);
    let runtime = Handle::current();
    let pipe = Pipe { head: Some(head), parts: parts.clone(), patience, runtime };
    (pipe, parts, Body::from_stream(ReceiverStream::new(body)))
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(PART)];
        let sending = self.parts.send_timeout(Ok(Bytes::copy_from_slice(part)), self.patience);
        self.runtime.block_on(sending).map_err(|error| match error {
            mpsc::error::SendTimeoutError::Timeout(_) => {
                let seconds = self.patience.as_secs();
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

impl Download for Pipe {
    fn begin(&mut self, name: &str, size: Option<u64>) -> io::Result<()> {
        let head = self.head.take().ok_or_else(|| io::Error::other("the download has begun"))?;
        head.send((name.to_owned(), size)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// An answer that browsers save instead of showing it.
pub(crate) fn attached(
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
