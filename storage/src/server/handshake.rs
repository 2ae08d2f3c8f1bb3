//! The first request on a connection: checks the client's version, role and ticket.

use outrider_process::identity::PeerName;
use outrider_proto::frame::{Frame, OLDEST_VERSION, PROTOCOL_VERSION, Refusal, check_versions};
use outrider_storage_client::ClientRole;

use super::access::SessionAccess;
use super::streams::{FrameSink, FrameSource};
use super::{RequestContext, RequestError, refuse};

/// `certified` is the name and the key of the client's certificate. The caller sends a refusal.
pub(super) async fn answer(
    context: &RequestContext,
    certified: Result<(PeerName, [u8; 32]), RequestError>,
    recv: &mut impl FrameSource,
    send: &mut impl FrameSink,
) -> Result<SessionAccess, RequestError> {
    let Frame::Hello { version, oldest, role } = recv.expect("Hello").await? else {
        return refuse(Refusal::Protocol, "a session begins with Hello");
    };
    let own = ClientRole::Storage as u8;
    send.write(Frame::Hello { version: PROTOCOL_VERSION, oldest: OLDEST_VERSION, role: own })
        .await?;
    if let Err(mismatch) = check_versions(version, oldest) {
        return refuse(Refusal::Protocol, format!("the client cannot be served: {mismatch}"));
    }

    let (peer, key) = certified?;
    if peer.fabric != context.fabric.to_string() {
        return refuse(
            Refusal::Denied,
            format!("{peer} belongs to fabric {}, this node to {}", peer.fabric, context.fabric),
        );
    }
    let certified = ClientRole::from(peer.role) as u8;
    if certified != role {
        return refuse(
            Refusal::Denied,
            format!("{peer} sent Hello as role {role}, but its certificate has role {certified}"),
        );
    }
    let Frame::Open { session, ticket, .. } = recv.expect("Open").await? else {
        return refuse(Refusal::Protocol, "Hello is followed by Open");
    };
    let access = SessionAccess::check(context, peer, key, session, &ticket)?;
    let opened = Frame::Opened {
        fabric: context.fabric,
        node: context.name.clone(),
        incarnation: context.store.incarnation(),
        layout_epoch: context.layout.borrow().epoch,
    };
    send.end_with(opened).await?;
    Ok(access)
}
