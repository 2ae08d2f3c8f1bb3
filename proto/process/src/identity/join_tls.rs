//! TLS between a joining machine and a coordinator, before the machine has an identity.
//!
//! Both sides are still authenticated: the machine by the key of its token, and the coordinator by
//! a certificate of the CA whose fingerprint is in the token. These connections request a
//! separate server name, so that a coordinator serves only enrolment on them.

use std::sync::{Arc, OnceLock};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, OtherError, PeerIncompatible,
    ServerConfig, SignatureScheme,
};

use super::current::CurrentCertificate;
use super::tls::{provider, roots};
use super::token::{JoinToken, token_key_of};
use super::{Identity, IdentityError, peer_of, sha256};
use outrider_proto::role::Role;

/// The server name that joining machines request.
pub const JOIN_SERVER_NAME: &str = "join.outrider.internal";

impl Identity {
    /// Server configuration of a coordinator. It accepts any client that proves the key of *some*
    /// token. The enrolment service then checks whether the token is valid, so that it can return a
    /// readable error. The chain includes the CA's certificate, because joining machines
    /// know only its fingerprint.
    ///
    /// # Errors
    /// [`IdentityError::Tls`].
    pub fn joining_server(&self, alpn: &[&[u8]]) -> Result<Arc<ServerConfig>, IdentityError> {
        let chain_resolver =
            ChainWithCa { current: self.current.clone(), ca_cert: self.ca.clone() };
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(IdentityError::Tls)?
            .with_client_cert_verifier(Arc::new(TokenHolderVerifier { provider: provider() }))
            .with_cert_resolver(Arc::new(chain_resolver));
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        // Session resumption would have to carry the client's certificate along, and gains nothing
        // for a single call.
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }
}

/// Presents the current certificate, followed by the CA's.
#[derive(Debug)]
struct ChainWithCa {
    current: Arc<CurrentCertificate>,
    ca_cert: CertificateDer<'static>,
}

impl ResolvesServerCert for ChainWithCa {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let certified = self.current.certified();
        let mut chain = certified.cert.clone();
        chain.push(self.ca_cert.clone());
        Some(Arc::new(CertifiedKey::new(chain, certified.key.clone())))
    }
}

/// Client configuration of the joining machine. It proves the token and accepts only a coordinator
/// of the token's fabric. After a handshake, the second value holds the CA's certificate.
///
/// # Errors
/// [`IdentityError`].
pub fn joining_client(
    token: &JoinToken,
    alpn: &[&[u8]],
) -> Result<(Arc<ClientConfig>, Arc<PinnedCaVerifier>), IdentityError> {
    let (cert, key) = token.proof().map_err(IdentityError::Issue)?;
    let pinned = Arc::new(PinnedCaVerifier {
        fabric: token.fabric.clone(),
        fingerprint: token.ca_fingerprint,
        ca_cert: OnceLock::new(),
        provider: provider(),
    });
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(IdentityError::Tls)?
        .dangerous()
        .with_custom_certificate_verifier(pinned.clone())
        .with_client_auth_cert(vec![cert], key)
        .map_err(IdentityError::Tls)?;
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    config.resumption = rustls::client::Resumption::disabled();
    Ok((Arc::new(config), pinned))
}

/// Accepts only a coordinator whose chain ends at the CA with the token's fingerprint.
#[derive(Debug)]
pub struct PinnedCaVerifier {
    fabric: String,
    fingerprint: [u8; 32],
    ca_cert: OnceLock<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
}

/// Why a coordinator was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PinError {
    /// The chain ends at another CA.
    #[error(
        "the machine that answered is not a coordinator of the token's fabric; make a new token, and check the addresses in it"
    )]
    OtherCa,
    /// The CA is correct, but not the role or the fabric.
    #[error("the machine that answered is {found}, not a coordinator of fabric {fabric}")]
    OtherRole {
        /// The peer's name, as in its certificate.
        found: String,
        /// The token's fabric.
        fabric: String,
    },
}

impl PinnedCaVerifier {
    /// The CA's certificate, once a coordinator has been accepted.
    #[must_use]
    pub fn ca_cert(&self) -> Option<&CertificateDer<'static>> {
        self.ca_cert.get()
    }
}

fn other(error: PinError) -> Error {
    Error::Other(OtherError(Arc::new(error)))
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _asked_for: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let ca_cert = intermediates.iter().find(|cert| sha256(cert) == self.fingerprint);
        let ca_cert = ca_cert.ok_or_else(|| other(PinError::OtherCa))?.clone().into_owned();
        let roots = Arc::new(roots(&ca_cert)?);
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, self.provider.clone())
            .build()
            .map_err(|error| Error::General(error.to_string()))?;
        let name = Role::Coordinator.server_name().try_into().expect("a role makes a DNS name");
        let verified =
            verifier.verify_server_cert(end_entity, intermediates, &name, ocsp_response, now)?;
        let found = peer_of(std::slice::from_ref(end_entity))
            .map_err(|error| Error::General(error.to_string()))?;
        if found.role != Role::Coordinator || found.fabric != self.fabric {
            let found = format!("{found} of fabric {}", found.fabric);
            return Err(other(PinError::OtherRole { found, fabric: self.fabric.clone() }));
        }
        let _ = self.ca_cert.set(ca_cert);
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::PeerIncompatible(PeerIncompatible::Tls13RequiredForQuic))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Accepts a certificate with the type of key that tokens use. The handshake proves that the client
/// has the private key.
#[derive(Debug)]
struct TokenHolderVerifier {
    provider: Arc<CryptoProvider>,
}

impl ClientCertVerifier for TokenHolderVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if intermediates.is_empty() && token_key_of(end_entity).is_some() {
            return Ok(ClientCertVerified::assertion());
        }
        Err(Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer))
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::PeerIncompatible(PeerIncompatible::Tls13RequiredForQuic))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
