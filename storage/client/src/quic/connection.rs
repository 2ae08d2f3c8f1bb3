//! Carries the frames of each request on a QUIC stream of its own.

use outrider_proto::frame::{Frame, close};
use quinn::Connection;

use crate::error::TransportError;
use crate::frame_io::{FrameIoError, FrameReader, finish, write_frame};
use crate::session::FrameConnection;

/// A connection whose certificate has been checked.
pub(super) struct QuicConnection {
    pub(super) connection: Connection,
    /// Name of the storage node.
    pub(super) node: String,
}

impl FrameConnection for QuicConnection {
    type Answer = FrameReader;

    async fn send(&self, request: Vec<Frame>) -> Result<FrameReader, TransportError> {
        let Self { connection, node } = self;
        let opened = connection.open_bi().await;
        let (mut send, recv) =
            opened.map_err(|e| TransportError::Lost { node: node.clone(), why: e.to_string() })?;
        for frame in request {
            match write_frame(&mut send, &frame).await {
                Ok(()) => {}
                Err(error) if error.is_connection() => {
                    return Err(failure(node, connection, &error));
                }
                // A node that stops reading gives the reason in its answer.
                Err(_) => break,
            }
        }
        finish(&mut send);
        Ok(FrameReader::new(recv))
    }

    async fn receive(
        &self,
        answer: &mut FrameReader,
        expected: &'static str,
    ) -> Result<Frame, TransportError> {
        answer.expect(expected).await.map_err(|e| failure(&self.node, &self.connection, &e))
    }

    fn traffic(&self) -> u64 {
        let stats = self.connection.stats();
        stats.udp_rx.bytes + stats.udp_tx.bytes
    }

    fn is_closed(&self) -> bool {
        self.connection.close_reason().is_some()
    }

    fn close(&self) {
        self.connection.close(close::DONE.into(), b"");
    }
}

/// Converts an error of a stream.
fn failure(node: &str, connection: &Connection, error: &FrameIoError) -> TransportError {
    let node = node.to_owned();
    if error.is_protocol() && connection.close_reason().is_none() {
        return TransportError::Protocol { node, what: error.to_string() };
    }
    let why = connection.close_reason().map_or_else(|| error.to_string(), |r| r.to_string());
    TransportError::Lost { node, why }
}
