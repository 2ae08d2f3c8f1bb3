//! Tracks when the certificates of hosts and storage nodes expire.

use std::time::Duration;

use outrider_process::identity::{PeerName, Validity};
use outrider_proto::role::Role;

use super::SessionController;
use crate::alarm::{Alarm, AlarmCode};
use crate::time::{Now, millis};

const REMEDY: &str = "its log shows why it was not renewed; `outrider fabric renew --dir DIR` makes a new one: see \
                      docs/operations/certificates.md";

impl SessionController {
    /// Records the validity of a member's certificate, from a handshake or after it was issued.
    pub fn record_certificate(&mut self, peer: &PeerName, life: Validity) {
        let object = match peer.role {
            Role::Node => format!("host/{}", peer.name),
            Role::Storage => format!("storage/{}", peer.name),
            // Coordinators report their own certificates, and operators see theirs directly.
            Role::Coordinator | Role::Operator | Role::Reader => return,
        };
        self.certificates.insert(object, life);
    }

    /// The certificate that expires first: its alarm object and its expiry, Unix milliseconds.
    pub fn next_certificate_expiry(&self) -> Option<(String, u64)> {
        let first = self.certificates.iter().min_by_key(|(_, life)| life.end());
        first.map(|(object, life)| (object.clone(), millis(life.end())))
    }

    pub(crate) fn certificate_alarms(&self, now: Now) -> Vec<Alarm> {
        let now = Duration::from_millis(now.unix_ms);
        let soon = self.certificates.iter().filter(|(_, life)| life.expires_soon(now));
        soon.map(|(object, life)| expiry_alarm(object, life.end(), now, REMEDY)).collect()
    }
}

/// The alarm about a certificate that was not renewed. Times count from the Unix epoch.
pub fn expiry_alarm(object: &str, expiry: Duration, now: Duration, remedy: &str) -> Alarm {
    let verb = if expiry <= now { "expired" } else { "expires" };
    let day = outrider_state::retention::moment(expiry.as_secs().saturating_mul(1000));
    let what = format!("the certificate of {object} {verb} on {day} and was not renewed");
    Alarm::new(AlarmCode::CertificateEnds, object, what, remedy)
}
