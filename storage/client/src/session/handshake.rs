//! The first request on a connection: compares the versions, and presents the ticket.

use outrider_proto::frame::{Frame, OLDEST_VERSION, PROTOCOL_VERSION, check_versions};
use outrider_proto::ids::FabricId;

use super::progress::OpenRequests;
use super::{FrameConnection, FrameSession, unexpected};
use crate::error::TransportError;
use crate::limits::Limits;
use crate::transport::{ClientRole, SessionInfo, SessionRequest};

/// The two ends of a session that is about to be opened.
#[derive(Debug, Clone, Copy)]
pub struct Handshake<'a> {
    /// The fabric of both.
    pub fabric: FabricId,
    /// Role of the client.
    pub role: ClientRole,
    /// The name that the storage node has to report. Empty if any will do.
    pub node: &'a str,
    /// Its address, for errors.
    pub address: &'a str,
}

impl Handshake<'_> {
    /// Opens a session in one round trip.
    ///
    /// # Errors
    /// [`TransportError`]: the node refuses, is not the expected one, or has no version in common.
    pub async fn open<C: FrameConnection>(
        self,
        connection: C,
        SessionRequest { session, layout_epoch, ticket }: SessionRequest,
        limits: Limits,
    ) -> Result<FrameSession<C>, TransportError> {
        let hello = Frame::Hello {
            version: PROTOCOL_VERSION,
            oldest: OLDEST_VERSION,
            role: self.role as u8,
        };
        let mut answer =
            connection.send(vec![hello, Frame::Open { session, layout_epoch, ticket }]).await?;
        self.check_hello(connection.receive(&mut answer, "Hello").await?)?;
        let opened = match connection.receive(&mut answer, "Opened").await? {
            Frame::Opened { fabric, node, incarnation, layout_epoch } => {
                SessionInfo { fabric, node, incarnation, layout_epoch }
            }
            other => return Err(unexpected(self.node, "Opened", other)),
        };
        if opened.fabric != self.fabric || !self.node.is_empty() && opened.node != self.node {
            return Err(TransportError::WrongPeer {
                node: self.node.to_owned(),
                address: self.address.to_owned(),
                found: format!("{} of fabric {}", opened.node, opened.fabric),
            });
        }
        Ok(FrameSession { connection, opened, limits, requests: OpenRequests::default() })
    }

    fn check_hello(self, hello: Frame) -> Result<(), TransportError> {
        let Frame::Hello { version, oldest, .. } = hello else {
            return Err(unexpected(self.node, "Hello", hello));
        };

        check_versions(version, oldest).map_err(|mismatch| TransportError::Protocol {
            node: self.node.to_owned(),
            what: mismatch.to_string(),
        })
    }
}
