//! Sessions within the process. They have the permissions and the answers of those over QUIC.

use std::sync::Arc;

use outrider_process::identity::PeerName;
use outrider_proto::frame::{Frame, Refusal};
use outrider_proto::ids::SessionId;

use super::access::SessionAccess;
use super::{RequestContext, RequestError, dispatch};

/// A session of a client whose identity the caller vouches for.
pub struct LocalSession {
    access: SessionAccess,
}

impl LocalSession {
    /// Checks the client's ticket.
    ///
    /// # Errors
    /// The refusal with its message.
    pub fn open(
        context: &RequestContext,
        client: PeerName,
        session: SessionId,
        ticket: &[u8],
    ) -> Result<Self, (Refusal, String)> {
        let access = SessionAccess::check(context, client, [0; 32], session, ticket);
        access.map(|access| Self { access }).map_err(RequestError::into_refusal)
    }

    /// The frames that answer those of a request.
    pub async fn answer(&self, context: Arc<RequestContext>, request: Vec<Frame>) -> Vec<Frame> {
        let mut answer = Vec::new();
        let outcome = dispatch(&context, &self.access, &mut request.into_iter(), &mut answer).await;
        if let Err(error) = outcome {
            let (refusal, message) = error.into_refusal();
            answer.push(Frame::Refused { refusal, message });
        }
        answer
    }
}
