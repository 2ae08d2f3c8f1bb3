//! Certificates that the coordinators revoked. This node refuses their sessions and requests, so
//! that a ticket does not outlive the certificate that it was issued for.

use std::collections::BTreeSet;

use outrider_process::identity::PeerName;
use outrider_proto::rpc;
use serde::{Deserialize, Serialize};
use tonic::Status;

/// The revoked certificates, as last received from a coordinator.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedCertificates {
    /// `role/name`: all certificates of that name.
    members: BTreeSet<String>,
    /// SHA-256 of public keys.
    keys: BTreeSet<[u8; 32]>,
}

impl RevokedCertificates {
    /// Whether a certificate with this name and key was revoked.
    #[must_use]
    pub fn includes(&self, peer: &PeerName, key: &[u8; 32]) -> bool {
        self.keys.contains(key)
            || (!self.members.is_empty() && self.members.contains(&peer.to_string()))
    }
}

impl TryFrom<rpc::RefusedCertificates> for RevokedCertificates {
    type Error = Status;

    fn try_from(message: rpc::RefusedCertificates) -> Result<Self, Status> {
        let key = |key: Vec<u8>| {
            key.try_into().map_err(|_| Status::invalid_argument("a key's SHA-256 has 32 bytes"))
        };
        Ok(Self {
            members: message.members.into_iter().collect(),
            keys: message.keys.into_iter().map(key).collect::<Result<_, _>>()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::role::Role;

    use super::*;

    #[test]
    fn a_certificate_is_refused_by_its_name_or_by_its_key() {
        let message = rpc::RefusedCertificates {
            members: vec!["operator/ann".into()],
            keys: vec![vec![7; 32]],
        };
        let refused = RevokedCertificates::try_from(message).expect("good");
        let peer = |role, name: &str| PeerName { fabric: "f".into(), role, name: name.into() };
        assert!(refused.includes(&peer(Role::Operator, "ann"), &[1; 32]));
        assert!(refused.includes(&peer(Role::Node, "hv1"), &[7; 32]));
        assert!(!refused.includes(&peer(Role::Node, "ann"), &[1; 32]));
        let short = rpc::RefusedCertificates { members: vec![], keys: vec![vec![7; 31]] };
        assert!(RevokedCertificates::try_from(short).is_err());
    }
}
