//! TLS configurations for an identity. Between members: version 1.3 only, mutual authentication,
//! and trust only in the fabric's CA.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::{ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedCipherSuite};

use super::peer::name_of;
use super::{Identity, IdentityError, PeerName, Validity};
use outrider_proto::role::Role;

/// Closes connections whose peer does not complete the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A frozen server accepts connections, but never answers.
const CLIENT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

impl Identity {
    /// A server configuration that requires a client certificate of this fabric.
    ///
    /// # Errors
    /// [`IdentityError::Tls`].
    pub fn rustls_server(&self, alpn: &[&[u8]]) -> Result<Arc<ServerConfig>, IdentityError> {
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(self.roots()?), provider())
                .build()
                .map_err(|error| IdentityError::Tls(rustls::Error::General(error.to_string())))?;
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(IdentityError::Tls)?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(self.current.clone());
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(config))
    }

    /// A server configuration for browsers and scripts, which have no client certificate. It
    /// presents the given certificate, or this process's own. It accepts TLS 1.2, because Schannel
    /// has no TLS 1.3 before Windows Server 2022.
    ///
    /// # Errors
    /// [`IdentityError::Tls`].
    pub fn public_server(
        &self,
        shown: Option<Arc<dyn ResolvesServerCert>>,
        alpn: &[&[u8]],
    ) -> Result<Arc<ServerConfig>, IdentityError> {
        let mut config = ServerConfig::builder_with_provider(Arc::new(ring_provider()))
            .with_protocol_versions(&[&TLS13, &TLS12])
            .map_err(IdentityError::Tls)?
            .with_no_client_auth()
            .with_cert_resolver(shown.unwrap_or_else(|| self.current.clone()));
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(config))
    }

    /// A client configuration that presents this process's certificate. Connect with
    /// [`Role::server_name`] of the expected role.
    ///
    /// # Errors
    /// [`IdentityError::Tls`].
    pub fn rustls_client(&self, alpn: &[&[u8]]) -> Result<Arc<ClientConfig>, IdentityError> {
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(IdentityError::Tls)?
            .with_root_certificates(self.roots()?)
            .with_client_cert_resolver(self.current.clone());
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        // All servers of a role share one server name, so a resumed session could report the name
        // of another server than the one that answers.
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }

    /// A configuration for a QUIC endpoint that accepts connections. The caller tunes the
    /// transport.
    ///
    /// # Errors
    /// [`IdentityError::Tls`].
    pub fn quinn_server(
        &self,
        alpn: &[&[u8]],
        transport: Arc<quinn::TransportConfig>,
    ) -> Result<quinn::ServerConfig, IdentityError> {
        let crypto = QuicServerConfig::try_from(self.rustls_server(alpn)?)
            .expect("the provider has QUIC's initial suite");
        let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
        config.transport_config(transport);
        Ok(config)
    }

    /// A configuration for a QUIC endpoint that opens connections. The caller tunes the transport.
    ///
    /// # Errors
    /// [`IdentityError::Tls`].
    pub fn quinn_client(
        &self,
        alpn: &[&[u8]],
        transport: Arc<quinn::TransportConfig>,
    ) -> Result<quinn::ClientConfig, IdentityError> {
        let crypto = QuicClientConfig::try_from(self.rustls_client(alpn)?)
            .expect("the provider has QUIC's initial suite");
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        config.transport_config(transport);
        Ok(config)
    }

    /// For `tonic::transport::Server::tls_config`.
    pub fn tonic_server_tls(&self) -> tonic::transport::ServerTlsConfig {
        let pem = self.current.pem();
        tonic::transport::ServerTlsConfig::new()
            .identity(tonic::transport::Identity::from_pem(&pem.cert, &*pem.key))
            .client_ca_root(tonic::transport::Certificate::from_pem(&self.ca_pem))
            .timeout(HANDSHAKE_TIMEOUT)
    }

    /// For `tonic::transport::Endpoint::tls_config`. Accepts only servers with this `role`.
    pub fn tonic_client_tls(&self, role: Role) -> tonic::transport::ClientTlsConfig {
        let pem = self.current.pem();
        tonic::transport::ClientTlsConfig::new()
            .identity(tonic::transport::Identity::from_pem(&pem.cert, &*pem.key))
            .ca_certificate(tonic::transport::Certificate::from_pem(&self.ca_pem))
            .domain_name(role.server_name())
            .timeout(CLIENT_HANDSHAKE_TIMEOUT)
    }

    fn roots(&self) -> Result<RootCertStore, IdentityError> {
        roots(&self.ca).map_err(IdentityError::Tls)
    }
}

/// The cryptography of all TLS connections, with ring's suites for TLS 1.2 and 1.3.
#[must_use]
#[allow(
    deprecated,
    reason = "newer releases of rustls advise aws-lc, which needs a larger C build"
)]
pub fn ring_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// A provider that has only ring's TLS 1.3 suites, so that TLS 1.2 is impossible.
pub(super) fn provider() -> Arc<CryptoProvider> {
    let mut provider = ring_provider();
    provider.cipher_suites.retain(|suite| matches!(suite, SupportedCipherSuite::Tls13(_)));
    Arc::new(provider)
}

/// Installs the provider as the process's default, because tonic has no setting for TLS versions.
pub(super) fn install_provider() {
    // This fails if a provider is already installed, which is fine.
    let _ = CryptoProvider::clone(&provider()).install_default();
}

pub(super) fn roots(ca: &CertificateDer<'static>) -> Result<RootCertStore, rustls::Error> {
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone())?;
    Ok(roots)
}

/// The certificate's validity period, if it is valid now.
pub(super) fn check_validity(
    path: &Path,
    peer: &PeerName,
    cert: &CertificateDer<'_>,
) -> Result<Validity, IdentityError> {
    let (_, cert) = x509_parser::parse_x509_certificate(cert).map_err(|_| {
        IdentityError::Unreadable { path: path.to_owned(), expected: "a PEM certificate" }
    })?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let now = i64::try_from(now).unwrap_or(i64::MAX);
    let validity = cert.validity();
    let (path, peer) = (path.to_owned(), peer.clone());
    if now > validity.not_after.timestamp() {
        let date = validity.not_after.to_datetime().date().to_string();
        return Err(IdentityError::Expired { path, peer, date });
    }
    if now < validity.not_before.timestamp() {
        let date = validity.not_before.to_datetime().date().to_string();
        return Err(IdentityError::NotYetValid { path, peer, date });
    }
    Ok(Validity::of_parsed(&cert))
}

/// Certificate and key in the form that rustls needs, if they belong together.
pub(super) fn certified(
    certificate: &Path,
    key_path: &Path,
    chain: &[CertificateDer<'static>],
    key: &PrivateKeyDer<'static>,
) -> Result<CertifiedKey, IdentityError> {
    CertifiedKey::from_der(chain.to_vec(), key.clone_key(), &provider()).map_err(
        |error| match error {
            rustls::Error::InconsistentKeys(_) => IdentityError::KeyMismatch {
                certificate: certificate.to_owned(),
                key: key_path.to_owned(),
            },
            error => IdentityError::Tls(error),
        },
    )
}

/// Checks that the given CA signed the certificate and belongs to the fabric that the
/// certificate names.
pub(super) fn check_issuer(
    dir: &Path,
    peer: &PeerName,
    ca: &CertificateDer<'static>,
    chain: &[CertificateDer<'static>],
) -> Result<(), IdentityError> {
    let ca_fabric = name_of(ca).ok().map(|ca| ca.fabric);
    let roots = Arc::new(roots(ca).map_err(IdentityError::Tls)?);
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider())
        .build()
        .map_err(|error| IdentityError::Tls(rustls::Error::General(error.to_string())))?;
    let name = peer.role.server_name().try_into().expect("a role makes a DNS name");
    let signed = rustls::client::danger::ServerCertVerifier::verify_server_cert(
        &*verifier,
        &chain[0],
        &chain[1..],
        &name,
        &[],
        UnixTime::now(),
    );
    if signed.is_ok() && ca_fabric.as_ref() == Some(&peer.fabric) {
        return Ok(());
    }
    Err(IdentityError::OtherFabric {
        dir: dir.to_owned(),
        peer: Box::new(peer.clone()),
        ca_fabric: ca_fabric.unwrap_or_else(|| "unknown".to_owned()),
    })
}
