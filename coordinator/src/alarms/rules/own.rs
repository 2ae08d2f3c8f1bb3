//! Alarms about this coordinator.

use std::time::Duration;

use outrider_control::alarm::{Alarm, AlarmCode};
use outrider_control::sessions::expiry_alarm;
use outrider_control::time::Now;
use outrider_process::identity::Validity;
use outrider_raft::peers::MemberFacts;
use outrider_raft::space::DiskReserve;
use outrider_state::State;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// How long a member may be without a leader before an alarm. An election takes less, even if the
/// first vote is split.
const MAX_LEADERLESS_TIME: Duration = Duration::from_secs(3);
const RENEW_REMEDY: &str = "run `outrider fabric renew --dir DIR`, which lets it renew by itself: see docs/operations/certificates.md";

/// Alarms about this coordinator's certificate and the enrolment CA.
pub(crate) fn certificates(own: &MemberFacts, state: &State, now: Now) -> Vec<Alarm> {
    let now = Duration::from_millis(now.unix_ms);
    let mut alarms = Vec::new();
    if own.certificate_ends_soon {
        let expiry = Duration::from_millis(own.certificate_ends_ms);
        alarms.push(expiry_alarm(&format!("coordinator/{}", own.id), expiry, now, RENEW_REMEDY));
    }
    let ca =
        state.enrolment.authority.as_ref().and_then(|ca| {
            Validity::of(&CertificateDer::from_pem_slice(ca.cert_pem.as_bytes()).ok()?)
        });
    if let Some(life) = ca.filter(|life| life.expires_soon(now)) {
        let day = outrider_state::retention::moment(life.end().as_secs().saturating_mul(1000));
        let what = format!("the CA that signs hosts and storage nodes expires on {day}");
        alarms.push(Alarm::new(AlarmCode::AuthorityEnds, "fabric", what, RENEW_REMEDY));
    }
    alarms
}

pub(crate) fn disk_space(space: &DiskReserve, id: u64) -> Option<Alarm> {
    let (what, next) = space.alarm()?;
    Some(Alarm::new(AlarmCode::DiskSpace, format!("coordinator/{id}"), what, next))
}

pub(crate) fn no_quorum(leaderless: Duration) -> Option<Alarm> {
    (leaderless > MAX_LEADERLESS_TIME).then(|| {
        Alarm::new(
            AlarmCode::NoMajority,
            "fabric",
            format!(
                "this coordinator has seen no quorum for {} s; without one, no job starts, and no \
                 recovery point is committed",
                leaderless.as_secs()
            ),
            "start the coordinators that are down, and check the network between them",
        )
    })
}
