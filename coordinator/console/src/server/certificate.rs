//! A certificate that browsers trust, from files that another program may renew.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use outrider_process::identity::ring_provider;
use parking_lot::RwLock;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio_util::sync::CancellationToken;

/// Interval between two checks whether the files were renewed.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Why a certificate cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    /// A file does not have the expected content.
    #[error("{path} does not hold {expected}; correct [console] certificate and key")]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The expected content.
        expected: &'static str,
        /// The parse error.
        source: rustls::pki_types::pem::Error,
    },
    /// The key does not belong to the certificate.
    #[error(
        "{key} is not the key of the certificate {certificate}; correct [console] certificate and key"
    )]
    NoPair {
        /// The certificate file.
        certificate: PathBuf,
        /// The key file.
        key: PathBuf,
        /// The error from rustls.
        source: rustls::Error,
    },
}

/// The certificate that is in use.
#[derive(Debug)]
pub(crate) struct ConsoleCertificate {
    certificate: PathBuf,
    key: PathBuf,
    now: RwLock<Arc<CertifiedKey>>,
}

impl ConsoleCertificate {
    /// Reads the certificate and the key.
    ///
    /// # Errors
    /// [`CertificateError`].
    pub(crate) fn load(certificate: &Path, key: &Path) -> Result<Arc<Self>, CertificateError> {
        let now = RwLock::new(Arc::new(read(certificate, key)?));
        Ok(Arc::new(Self { certificate: certificate.to_owned(), key: key.to_owned(), now }))
    }

    /// Starts to use renewed files until the token is cancelled. If the files do not match, the old
    /// certificate stays in use.
    pub(crate) async fn reload_on_change(&self, stop: CancellationToken) {
        let mut seen = self.changed();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
            let changed = self.changed();
            if changed == seen {
                continue;
            }
            match read(&self.certificate, &self.key) {
                Ok(renewed) => {
                    *self.now.write() = Arc::new(renewed);
                    tracing::info!("the console shows its renewed certificate");
                    seen = changed;
                }
                // The second file may not have been replaced yet.
                Err(error) => {
                    tracing::warn!(%error, "the console continues with its old certificate");
                }
            }
        }
    }

    fn changed(&self) -> [Option<SystemTime>; 2] {
        [&self.certificate, &self.key].map(|path| std::fs::metadata(path).ok()?.modified().ok())
    }
}

impl ResolvesServerCert for ConsoleCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.now.read()))
    }
}

fn read(certificate: &Path, key: &Path) -> Result<CertifiedKey, CertificateError> {
    let unreadable = |path: &Path, expected| {
        let path = path.to_owned();
        move |source| CertificateError::Unreadable { path, expected, source }
    };
    let text =
        |path| outrider_process::io::text::read(path).map_err(rustls::pki_types::pem::Error::Io);
    let chain = text(certificate)
        .and_then(|pem| {
            CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>()
        })
        .and_then(|chain| {
            if chain.is_empty() {
                Err(rustls::pki_types::pem::Error::NoItemsFound)
            } else {
                Ok(chain)
            }
        })
        .map_err(unreadable(certificate, "a PEM certificate with its chain"))?;
    let private = text(key)
        .and_then(|pem| PrivateKeyDer::from_pem_slice(pem.as_bytes()))
        .map_err(unreadable(key, "a PEM private key"))?;
    CertifiedKey::from_der(chain, private, &ring_provider()).map_err(|source| {
        CertificateError::NoPair {
            certificate: certificate.to_owned(),
            key: key.to_owned(),
            source,
        }
    })
}
