//! Sessions within the process. They have the permissions and the answers of those over QUIC.

use std::sync::{Arc, OnceLock};

use outrider_process::identity::PeerName;
use outrider_proto::frame::Frame;

use super::access::SessionAccess;
use super::{RequestContext, dispatch, handshake};

/// A session of a client whose identity the caller vouches for.
pub struct LocalSession {
    client: PeerName,
    access: OnceLock<SessionAccess>,
}

impl LocalSession {
    /// A connection on which the client has sent nothing yet.
    #[must_use]
    pub fn new(client: PeerName) -> Self {
        Self { client, access: OnceLock::new() }
    }

    /// The frames that answer those of a request. The first request is the handshake.
    pub async fn answer(&self, context: Arc<RequestContext>, request: Vec<Frame>) -> Vec<Frame> {
        let (mut request, mut answer) = (request.into_iter(), Vec::new());
        let outcome = match self.access.get() {
            Some(access) => dispatch(&context, access, &mut request, &mut answer).await,
            None => {
                let certified = Ok((self.client.clone(), [0; 32]));
                let opened =
                    handshake::answer(&context, certified, &mut request, &mut answer).await;
                opened.map(|access| drop(self.access.set(access)))
            }
        };
        if let Err(error) = outcome {
            let (refusal, message) = error.into_refusal();
            answer.push(Frame::Refused { refusal, message });
        }
        answer
    }
}
