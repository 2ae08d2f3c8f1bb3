//! Decides which servers' certificates are trusted, and encrypts connections.

use std::io;
use std::sync::Arc;

use outrider_process::net::http;
use outrider_process::runtime::blocking;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use tokio_rustls::TlsConnector;

use super::{ContentSource, OutgoingError, Stream};

/// The certificates that may sign a server's certificate.
#[derive(Debug, Clone, Copy)]
pub enum Trust<'p> {
    /// The system's trust store, the public CAs, and the certificates in this file.
    System(Option<&'p ContentSource>),
    /// The certificates in this file alone.
    File(&'p ContentSource),
}

impl<'p> Trust<'p> {
    pub fn file_or_system(ca_file: Option<&'p ContentSource>) -> Self {
        ca_file.map_or(Self::System(None), Self::File)
    }

    /// Starts TLS on a connection.
    ///
    /// # Errors
    /// [`OutgoingError`].
    pub async fn encrypt(self, stream: Stream, host: &str) -> Result<Stream, OutgoingError> {
        let connector = TlsConnector::from(Arc::new(self.client_config(None).await?));
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        connector.connect(name, stream).await.map(Stream::new).map_err(|error| {
            error.get_ref().and_then(|cause| untrusted(cause, host)).unwrap_or(error.into())
        })
    }

    /// The certificates are read each time, so a change needs no restart. An HTTP client uses one
    /// configuration for the server and the proxy, so `proxy_host` is verified by the system's CAs.
    pub async fn client_config(
        self,
        proxy_host: Option<&str>,
    ) -> Result<ClientConfig, OutgoingError> {
        let (file, system) = match self {
            Self::System(file) => (file.cloned(), true),
            Self::File(file) => (Some(file.clone()), false),
        };
        let proxy_host = proxy_host.map(str::to_owned);
        let load = move || -> Result<Verifier, OutgoingError> {
            let proxy =
                proxy_host.map(|host| verifier(None, true).map(|system| Box::new((host, system))));
            Ok(Verifier { proxy: proxy.transpose()?, ..verifier(file, system)? })
        };
        let verifier = blocking::spawn(load).await??;
        let mut config = http::trusting(RootCertStore::empty());
        config.dangerous().set_certificate_verifier(Arc::new(verifier));
        Ok(config)
    }
}

/// A server's certificate has a signature that proves nothing.
#[derive(Debug, thiserror::Error)]
#[error(
    "its certificate, or that of an intermediate CA, is signed with an algorithm that is not \
     accepted, such as SHA-1 or MD5; have it issued again with SHA-256"
)]
pub struct WeakSignature;

impl WeakSignature {
    /// Recognizes the error of a TLS handshake, which only lists the ids of algorithms.
    pub fn behind(cause: &(dyn std::error::Error + 'static)) -> Option<Self> {
        let error: &Error = cause.downcast_ref()?;
        matches!(
            error,
            Error::InvalidCertificate(
                CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            )
        )
        .then_some(Self)
    }
}

/// The error with its remedy, if `cause` means that no trusted CA has validly signed the certificate.
pub(super) fn untrusted(
    cause: &(dyn std::error::Error + 'static),
    host: &str,
) -> Option<OutgoingError> {
    if let Some(weakness) = WeakSignature::behind(cause) {
        return Some(OutgoingError::WeakSignature { host: host.to_owned(), weakness });
    }

    let error: &Error = cause.downcast_ref()?;
    matches!(
        error,
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::Other(_))
    )
    .then(|| OutgoingError::Untrusted { host: host.to_owned(), error: error.clone() })
}

fn verifier(file: Option<ContentSource>, system: bool) -> Result<Verifier, OutgoingError> {
    let mut trusted = file.map(|file| file.certificates()).transpose()?.unwrap_or_default();
    let mut roots = RootCertStore::empty();
    if system {
        let store = rustls_native_certs::load_native_certs();
        for error in store.errors {
            tracing::debug!(%error, "a part of the system's trust store cannot be read");
        }
        trusted.extend(store.certs);
        // Container images may have no trust store.
        roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
    }
    roots.add_parsable_certificates(trusted.iter().cloned());
    let provider = Arc::new(outrider_process::identity::ring_provider());
    let chains = WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build()?;
    Ok(Verifier { chains, trusted, proxy: None })
}

impl ContentSource {
    /// The content as certificates: PEM in any text encoding, or one in DER, as Windows exports it.
    pub(crate) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, OutgoingError> {
        let bytes = self.bytes()?;
        let pem = outrider_process::io::text::decode(bytes.clone()).unwrap_or_default();
        let mut found: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect();
        found.push(bytes.into());
        found.retain(|certificate| RootCertStore::empty().add(certificate.clone()).is_ok());
        match self {
            _ if !found.is_empty() => Ok(found),
            Self::File(path) => Err(OutgoingError::NoCertificate(path.clone())),
            Self::Stored(_) => Err(OutgoingError::NoPem),
        }
    }
}

/// Verifies as usual, and also accepts a server that presents a trusted CA certificate as its own.
/// `openssl req -x509` makes such certificates, and their key could issue any other.
#[derive(Debug)]
struct Verifier {
    chains: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
    /// The host of a proxy, and the verifier for it.
    proxy: Option<Box<(String, Self)>>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some((host, verifier)) = self.proxy.as_deref()
            && *host == name.to_str()
        {
            return verifier.verify_server_cert(end_entity, intermediates, name, ocsp, now);
        }
        let verified = self.chains.verify_server_cert(end_entity, intermediates, name, ocsp, now);
        // webpki checks the validity period first, so an expired certificate has another error.
        if let Err(Error::InvalidCertificate(CertificateError::Other(cause))) = &verified
            && matches!(cause.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity))
            && self.trusted.iter().any(|trusted| trusted[..] == end_entity[..])
        {
            return Ok(ServerCertVerified::assertion());
        }
        verified
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
