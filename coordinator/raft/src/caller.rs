//! Identifies callers and checks their role.

use outrider_process::identity::enrolment::key_id_of;
use outrider_process::identity::{PeerName, peer_of_request};
use outrider_proto::error_code::DENIED;
use outrider_proto::role::Role;
use outrider_proto::status::status;
use tonic::{Request, Status};

/// A caller from inside this process, in the extensions of a request: a member in the simulator.
/// A request from the network cannot contain it.
#[derive(Debug, Clone)]
pub struct InProcessCaller {
    pub peer: PeerName,
}

/// The caller, if it has the role.
///
/// # Errors
/// `DENIED`. The handshake has proven the fabric, because each fabric has its own CA.
pub fn require<T>(request: &Request<T>, role: Role) -> Result<PeerName, Status> {
    let peer = match request.extensions().get::<InProcessCaller>() {
        Some(inside) => inside.peer.clone(),
        None => peer_of_request(request)?,
    };
    if peer.role == role {
        return Ok(peer);
    }
    Err(status(
        &DENIED,
        format!(
            "{peer} may not make this call, which is for the role {role}; use a certificate of that role"
        ),
    ))
}

/// SHA-256 of the public key in the caller's certificate, hexadecimal.
pub fn key_of<T>(request: &Request<T>) -> Option<String> {
    let certs = request.peer_certs()?;
    certs.first().and_then(key_id_of).map(hex::encode)
}

/// Refuses a name that differs from the one in the certificate.
///
/// # Errors
/// `DENIED`.
pub fn same_name(peer: &PeerName, claimed: &str) -> Result<(), Status> {
    if peer.name == claimed {
        return Ok(());
    }
    Err(status(
        &DENIED,
        format!(
            "{peer} may not speak for {claimed:?}; issue a certificate for that name, or correct `name`"
        ),
    ))
}
