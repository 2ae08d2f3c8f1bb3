//! Certificates that are refused before they expire.
//!
//! A revocation names either one key, or all certificates of a name. Keys outlive renewals, so a
//! renewed certificate is refused, too. Hosts lose their keys when they leave the fabric
//! ([`crate::inventory::host_removal`]); the certificates of operators and coordinators are revoked here.

use serde::{Deserialize, Serialize};

use crate::{Outcome, Refusal, State};

/// Maximum number of revocations by operators.
const MAX_REVOCATIONS: usize = 10_000;

/// Why and since when certificates are refused.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RevocationRecord {
    /// `role/name`
    pub member: String,
    pub at_ms: u64,
    pub by: String,
}

impl RevocationRecord {
    /// The answer to a caller with such a certificate.
    pub fn refusal(&self) -> Refusal {
        let (member, by) = (self.member.clone(), self.by.clone());
        if member.starts_with("node/") {
            Refusal::Revoked { member, by }
        } else {
            Refusal::CertificateRevoked { member, by }
        }
    }
}

/// The certificates of an operator or a coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateSelector {
    /// `role/name`
    pub member: String,
    /// Only those with this key: SHA-256, hexadecimal. `None`: all of this name, including future
    /// ones.
    pub key: Option<String>,
}

/// A change of what is refused.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum RevocationChange {
    /// Refuses the certificates.
    Revoke { certificates: CertificateSelector, by: String },
    /// Accepts them again.
    Accept { certificates: CertificateSelector },
}

impl CertificateSelector {
    /// Whether a certificate of this name and key is one of them.
    pub fn include(&self, member: &str, key: &str) -> bool {
        match &self.key {
            Some(own) => own == key,
            None => self.member == member,
        }
    }

    /// The key in [`super::enrolment::Enrolment::revoked`].
    fn entry(&self) -> &str {
        self.key.as_deref().unwrap_or(&self.member)
    }
}

impl State {
    /// Why a certificate with this name (`role/name`) and key is refused. `None` if it is accepted.
    pub fn revoked(&self, member: &str, key: &str) -> Option<&RevocationRecord> {
        let revoked = &self.enrolment.revoked;
        revoked.get(key).or_else(|| revoked.get(member))
    }

    pub(crate) fn change_revocation(&mut self, change: RevocationChange, now: u64) -> Outcome {
        let revoked = &mut self.enrolment.revoked;
        match change {
            RevocationChange::Revoke { certificates, by } => {
                if revoked.contains_key(certificates.entry()) {
                    return Outcome::Done;
                }
                if revoked.len() >= MAX_REVOCATIONS {
                    return Refusal::TooManyRevocations(MAX_REVOCATIONS).into();
                }
                let entry = certificates.entry().to_owned();
                revoked.insert(
                    entry,
                    RevocationRecord { member: certificates.member, at_ms: now, by },
                );
                Outcome::Done
            }
            RevocationChange::Accept { certificates } => {
                let entry = certificates.entry();
                // The key of a removed host stays refused.
                if revoked.get(entry).is_none_or(|known| known.member != certificates.member) {
                    return Refusal::NotRevoked(certificates.member).into();
                }
                revoked.remove(entry);
                Outcome::Done
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Change;
    use crate::testing::World;

    fn certificates(member: &str, key: Option<&str>) -> CertificateSelector {
        CertificateSelector { member: member.to_owned(), key: key.map(str::to_owned) }
    }

    fn revoke(world: &mut World, member: &str, key: Option<&str>) -> Outcome {
        let (certificates, by) = (certificates(member, key), "bob".to_owned());
        world.apply(Change::Revocation(Box::new(RevocationChange::Revoke { certificates, by })))
    }

    fn accept(world: &mut World, member: &str, key: Option<&str>) -> Outcome {
        let certificates = certificates(member, key);
        world.apply(Change::Revocation(Box::new(RevocationChange::Accept { certificates })))
    }

    #[test]
    fn a_revoked_key_leaves_its_name_free_and_a_revoked_name_has_no_good_key() {
        let mut world = World::new();
        assert_eq!(revoke(&mut world, "operator/ann", Some("k1")), Outcome::Done);
        let refusal = world.state.revoked("operator/ann", "k1").expect("refused").refusal();
        assert!(refusal.to_string().contains("operator/ann was revoked by bob"), "{refusal}");
        assert!(world.state.revoked("operator/ann", "k2").is_none(), "a new identity of ann");

        assert_eq!(revoke(&mut world, "operator/ann", None), Outcome::Done);
        assert_eq!(revoke(&mut world, "operator/ann", None), Outcome::Done, "asked for again");
        assert!(world.state.revoked("operator/ann", "k2").is_some());
        assert!(world.state.revoked("coordinator/ann", "k2").is_none(), "another role");

        assert_eq!(accept(&mut world, "operator/ann", None), Outcome::Done);
        assert!(world.state.revoked("operator/ann", "k2").is_none());
        assert!(world.state.revoked("operator/ann", "k1").is_some(), "the key was not named");
        let again = accept(&mut world, "operator/ann", None);
        assert_eq!(again, Outcome::Refused(Refusal::NotRevoked("operator/ann".into())));
    }

    #[test]
    fn the_certificate_that_a_caller_uses_is_recognised_by_name_or_key() {
        let named = certificates("operator/ann", None);
        assert!(named.include("operator/ann", "k1") && !named.include("operator/bob", "k1"));
        let one = certificates("operator/ann", Some("k1"));
        assert!(one.include("operator/ann", "k1") && !one.include("operator/ann", "k2"));
    }
}
