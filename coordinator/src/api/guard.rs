//! Refuses callers whose certificate was revoked, before any service sees the call.
//!
//! Every member checks by its own copy of the state, so members that do not lead refuse, too.

use outrider_process::identity::enrolment::key_id_of;
use outrider_process::identity::peer_of;
use outrider_raft::Replica;
use outrider_state::State;
use tonic::service::{Interceptor, InterceptorLayer};
use tonic::{Request, Status};

/// The certificate that a caller uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallerCertificate {
    /// `role/name`
    pub member: String,
    /// SHA-256 of the public key, hexadecimal.
    pub(crate) key: String,
}

impl CallerCertificate {
    /// `None` for callers inside this process, and for certificates without a member's name, which
    /// no service accepts.
    pub fn by<T>(request: &Request<T>) -> Option<Self> {
        let certs = request.peer_certs()?;
        let key = hex::encode(key_id_of(certs.first()?)?);
        Some(Self { member: peer_of(&certs).ok()?.to_string(), key })
    }

    /// The member's name without its role.
    pub(crate) fn name(&self) -> &str {
        self.member.split_once('/').map_or(&self.member, |(_, name)| name)
    }

    /// Refuses a revoked certificate.
    ///
    /// # Errors
    /// `REVOKED`.
    pub(crate) fn check(&self, state: &State) -> Result<(), Status> {
        match state.revoked(&self.member, &self.key) {
            Some(revoked) => Err(super::refused(&revoked.refusal())),
            None => Ok(()),
        }
    }
}

/// Refuses a caller with a revoked certificate.
///
/// # Errors
/// `REVOKED`.
fn admit<T>(replica: &Replica, request: &Request<T>) -> Result<(), Status> {
    // Reading a certificate costs more than most calls.
    if replica.read(|state| state.enrolment.revoked.is_empty()) {
        return Ok(());
    }
    match CallerCertificate::by(request) {
        Some(shown) => replica.read(|state| shown.check(state)),
        None => Ok(()),
    }
}

/// Applies [`admit`] to all services of a server.
pub(crate) fn guard(replica: Replica) -> InterceptorLayer<impl Interceptor + Clone + Send> {
    InterceptorLayer::new(move |request: Request<()>| match admit(&replica, &request) {
        Ok(()) => Ok(request),
        Err(refused) => {
            let from = request.remote_addr().map(|address| address.ip().to_string());
            tracing::warn!(from, reason = refused.message(), "refused a revoked certificate");
            Err(refused)
        }
    })
}
