//! Errors of this process's identity and of peers' identities.

use std::io;
use std::path::PathBuf;

use super::PeerName;
use outrider_proto::role::Role;

/// An identity that cannot be used, created or saved.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file of the identity is missing.
    #[error("{path} is missing; copy the whole identity directory again, or issue a new identity")]
    Missing {
        /// The file.
        path: PathBuf,
    },
    /// A file cannot be read.
    #[error("cannot read {path}; check that this user may read it")]
    Read {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A file cannot be written.
    #[error(transparent)]
    Write(#[from] crate::io::fs::FsError),
    /// Other users can read a private key.
    #[error(
        "{path} can be read by others (mode {mode:o}); run chmod 600 on it, and issue a new identity \
         if it may have been copied"
    )]
    TooOpen {
        /// The file.
        path: PathBuf,
        /// Its permissions.
        mode: u32,
    },
    /// A file has unexpected content.
    #[error("{path} does not hold {expected}; copy it again, or issue a new identity")]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The expected content.
        expected: &'static str,
    },
    /// The certificate does not belong to a fabric.
    #[error("the certificate {path} is not one of a fabric; issue an identity for this process")]
    NotOurs {
        /// The file.
        path: PathBuf,
        /// The reason.
        source: PeerError,
    },
    /// Certificate and key do not belong together.
    #[error(
        "the key {key} does not belong to the certificate {certificate}; copy both from the same \
         identity, or issue a new one"
    )]
    KeyMismatch {
        /// The certificate.
        certificate: PathBuf,
        /// The key.
        key: PathBuf,
    },
    /// The certificate has expired.
    #[error(
        "the certificate {path} of {peer} expired on {date}; if this machine's clock is right, renew it with `outrider fabric renew --dir DIR`, where DIR is the \
         folder that `outrider fabric init` made: see docs/operations/certificates.md"
    )]
    Expired {
        /// The file.
        path: PathBuf,
        /// Owner of the certificate.
        peer: PeerName,
        /// Day on which it expired (UTC).
        date: String,
    },
    /// The certificate is not valid yet.
    #[error(
        "the certificate {path} of {peer} is not valid before {date}; set this machine's clock, or, if that is right, \
         renew the certificate with `outrider fabric renew --dir DIR`: see docs/operations/certificates.md"
    )]
    NotYetValid {
        /// The file.
        path: PathBuf,
        /// Owner of the certificate.
        peer: PeerName,
        /// Day on which it becomes valid (UTC).
        date: String,
    },
    /// The CA belongs to another fabric.
    #[error(
        "{dir}: the certificate of {peer} (fabric {}) was not signed by the CA in ca.pem \
         (fabric {ca_fabric}); copy ca.pem of its own fabric, or issue an identity in fabric {ca_fabric}",
        .peer.fabric
    )]
    OtherFabric {
        /// The identity directory.
        dir: PathBuf,
        /// Owner of the certificate.
        peer: Box<PeerName>,
        /// The fabric of ca.pem, "unknown" if it does not contain one.
        ca_fabric: String,
    },
    /// No certificate can contain the name.
    #[error(
        "{name:?} cannot be the name of a {role}; use 1 to 200 characters without control characters"
    )]
    Name {
        /// The role.
        role: Role,
        /// The name.
        name: String,
    },
    /// The certificate cannot be created.
    #[error("cannot make a certificate")]
    Issue(#[source] rcgen::Error),
    /// A renewed certificate has another owner than the old one.
    #[error(
        "the certificate in {dir} changed from {expected} to {found} while this process ran; start it again, or put the \
         old one back"
    )]
    Changed {
        /// The identity directory.
        dir: PathBuf,
        /// Identity of this process.
        expected: PeerName,
        /// Owner of the new certificate, or a description of another CA.
        found: String,
    },
    /// The TLS library rejects the identity.
    #[error("the identity cannot be used for TLS")]
    Tls(#[source] rustls::Error),
}

/// A peer whose certificate does not identify it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// No certificate was presented.
    #[error("the peer presented no certificate; connect with an identity of this fabric")]
    NoCertificate,
    /// The certificate cannot be parsed.
    #[error("the certificate cannot be read")]
    Unreadable,
    /// The certificate does not have exactly one `outrider://` name.
    #[error("the certificate names {count} fabric members instead of one")]
    Names {
        /// Number of `outrider://` names.
        count: usize,
    },
    /// Role and DNS name do not match.
    #[error("{uri} does not go with the DNS name {dns:?} in the same certificate")]
    Role {
        /// The name.
        uri: String,
        /// DNS names of the certificate.
        dns: String,
    },
    /// The name is malformed.
    #[error("{uri} is not a fabric name (outrider://fabric/role/name)")]
    Malformed {
        /// The name.
        uri: String,
    },
}

impl From<PeerError> for tonic::Status {
    fn from(error: PeerError) -> Self {
        Self::unauthenticated(error.to_string())
    }
}
