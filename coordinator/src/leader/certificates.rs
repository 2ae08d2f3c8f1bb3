//! Tracks the expiry of certificates: this coordinator's own, and those of attached members.

use std::time::{Duration, UNIX_EPOCH};

use humantime::format_rfc3339_seconds;
use outrider_control::alarm::{Alarm, Code};
use outrider_process::identity::{PeerName, Validity, unix_now};
use outrider_proto::role::Role;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::Leader;

/// Remedy for a coordinator's certificate.
const COORDINATOR: &str = "run `outrider fabric renew --dir DIR`, which lets it renew by itself: see docs/operations/certificates.md";
/// Remedy for the certificate of a host or a storage node.
const OTHERS: &str = "its log says why it was not renewed; `outrider fabric renew --dir DIR` makes a new one: see \
                      docs/operations/certificates.md";

impl Leader {
    /// Records the validity of a member's certificate, from a handshake or after it was issued.
    pub(crate) fn certificate_of(&self, peer: &PeerName, life: Option<Validity>) {
        let Some(life) = life else { return };
        let object = match peer.role {
            Role::Node => format!("host/{}", peer.name),
            Role::Storage => format!("storage/{}", peer.name),
            // Coordinators report their own certificates. An operator sees the state of the
            // operator's certificate directly.
            Role::Coordinator | Role::Operator => return,
        };
        self.with_term(|term| term.certificates.insert(object, life));
    }

    /// The certificate that expires first, among those known here.
    pub(crate) fn next_end(&self) -> Option<(String, u64)> {
        let millis = |end: Duration| u64::try_from(end.as_millis()).unwrap_or(u64::MAX);
        let ends = self.with_term(|term| {
            let known = term.certificates.iter();
            known.map(|(object, life)| (object.clone(), millis(life.end()))).collect::<Vec<_>>()
        });
        let members = self.member().views().into_iter().filter_map(|view| {
            let end = view.facts?.certificate_ends_ms;
            Some((format!("coordinator/{}", view.id), end))
        });
        ends.unwrap_or_default().into_iter().chain(members).min_by_key(|(_, end)| *end)
    }

    /// Alarms about this coordinator's certificate and the enrolment authority.
    pub(super) fn own_certificate_alarms(&self) -> Vec<Alarm> {
        let now = unix_now();
        let mut alarms = Vec::new();
        let own = self.member().facts();
        if own.certificate_ends_soon {
            let object = format!("coordinator/{}", own.id);
            let end = Duration::from_millis(own.certificate_ends_ms);
            alarms.push(ends(&object, end, now, COORDINATOR));
        }
        let authority = self.member().replica().read(|state| {
            let authority = state.enrolment.authority.as_ref()?;
            Validity::of(&CertificateDer::from_pem_slice(authority.cert_pem.as_bytes()).ok()?)
        });
        if let Some(life) = authority.filter(|life| life.expires_soon(now)) {
            alarms.push(Alarm::new(
                Code::AuthorityEnds,
                "fabric",
                format!(
                    "the authority that signs hosts and storage nodes ends on {}",
                    day(life.end())
                ),
                COORDINATOR,
            ));
        }
        alarms
    }

    /// Alarms about the certificates of hosts and storage nodes.
    pub(super) fn certificate_alarms(&self) -> Vec<Alarm> {
        let now = unix_now();
        let alarms = self.with_term(|term| {
            let soon = term.certificates.iter().filter(|(_, life)| life.expires_soon(now));
            soon.map(|(object, life)| ends(object, life.end(), now, OTHERS)).collect()
        });
        alarms.unwrap_or_default()
    }
}

fn ends(object: &str, end: Duration, now: Duration, next: &str) -> Alarm {
    let verb = if end <= now { "ended" } else { "ends" };
    let what = format!("the certificate of {object} {verb} on {} and was not renewed", day(end));
    Alarm::new(Code::CertificateEnds, object, what, next)
}

/// Formats an expiry time, in UTC.
fn day(end: Duration) -> String {
    format_rfc3339_seconds(UNIX_EPOCH + end).to_string()
}
