//! Decides which servers' certificates are trusted, and encrypts connections.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use tokio_rustls::TlsConnector;

use super::{Stream, text};

/// The certificates that may sign a server's certificate.
#[derive(Debug, Clone, Copy)]
pub enum Trust<'p> {
    /// The system's trust store, the public CAs, and the certificates in this file.
    System(Option<&'p Path>),
    /// The certificates in this file alone.
    File(&'p Path),
}

impl<'p> Trust<'p> {
    pub fn file_or_system(ca_file: Option<&'p Path>) -> Self {
        ca_file.map_or(Self::System(None), Self::File)
    }

    /// Starts TLS. The certificates are read anew each time, so a change needs no restart.
    pub(crate) async fn encrypt(self, stream: Stream, host: &str) -> Result<Stream, String> {
        let (file, system) = match self {
            Self::System(file) => (file.map(Path::to_owned), true),
            Self::File(file) => (Some(file.to_owned()), false),
        };
        let config = tokio::task::spawn_blocking(move || client_config(file, system)).await;
        let connector = TlsConnector::from(Arc::new(config.map_err(text)??));
        let name = ServerName::try_from(host.to_owned()).map_err(text)?;
        let error = match connector.connect(name, stream).await {
            Ok(stream) => return Ok(Stream::new(stream)),
            Err(error) => error,
        };
        match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::Other(_),
            )) => Err(format!(
                "the certificate of {host} is not trusted ({error}): name its CA as `ca_file`, or, \
                 without `ca_file`, add the CA to the system's trust store"
            )),
            _ => Err(text(error)),
        }
    }
}

fn client_config(file: Option<PathBuf>, system: bool) -> Result<ClientConfig, String> {
    let mut trusted = file.map(|path| certificates(&path)).transpose()?.unwrap_or_default();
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
    let chains = WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
    let verifier = Verifier { chains: chains.build().map_err(text)?, trusted };
    Ok(ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(text)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth())
}

/// The certificates in a file: PEM in any text encoding, or one in DER, as Windows exports it.
fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let bytes = outrider_process::io::text::read_bytes(path);
    let bytes = bytes.map_err(|e| format!("cannot read {}: {e}", path.display()))?;
    let pem = outrider_process::io::text::decode(bytes.clone()).unwrap_or_default();
    let mut found: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect();
    found.push(bytes.into());
    found.retain(|certificate| RootCertStore::empty().add(certificate.clone()).is_ok());
    if found.is_empty() {
        return Err(format!("{} holds no certificate in PEM or DER", path.display()));
    }
    Ok(found)
}

/// Verifies as usual, and also accepts a server that presents a trusted CA certificate as its own.
/// `openssl req -x509` makes such certificates, and whoever has their key could issue any other.
#[derive(Debug)]
struct Verifier {
    chains: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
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
