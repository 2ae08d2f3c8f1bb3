//! The certificate currently in use. After a renewal, new handshakes use the new certificate, and
//! existing connections continue.

use std::sync::Arc;

use parking_lot::RwLock;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::Validity;

/// The certificate as PEM, the only form that tonic accepts.
pub(super) struct PemPair {
    pub(super) cert: Vec<u8>,
    pub(super) key: zeroize::Zeroizing<Vec<u8>>,
}

/// One certificate in all forms that the TLS libraries need.
pub(super) struct LoadedCertificate {
    pub(super) certified: Arc<CertifiedKey>,
    pub(super) pem: Arc<PemPair>,
    pub(super) validity: Validity,
}

/// The certificate in use. The lock is held only to clone or replace it.
pub(super) struct CurrentCertificate(RwLock<LoadedCertificate>);

impl CurrentCertificate {
    pub(super) fn new(loaded: LoadedCertificate) -> Self {
        Self(RwLock::new(loaded))
    }

    pub(super) fn replace(&self, loaded: LoadedCertificate) {
        *self.0.write() = loaded;
    }

    fn read<T>(&self, access: impl FnOnce(&LoadedCertificate) -> T) -> T {
        access(&self.0.read())
    }

    pub(super) fn pem(&self) -> Arc<PemPair> {
        self.read(|loaded| loaded.pem.clone())
    }

    pub(super) fn validity(&self) -> Validity {
        self.read(|loaded| loaded.validity)
    }

    pub(super) fn certified(&self) -> Arc<CertifiedKey> {
        self.read(|loaded| loaded.certified.clone())
    }
}

impl std::fmt::Debug for CurrentCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Current(..)")
    }
}

impl ResolvesServerCert for CurrentCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.certified())
    }
}

impl ResolvesClientCert for CurrentCertificate {
    fn resolve(&self, _: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let certified = self.certified();
        certified.key.choose_scheme(schemes).map(|_| certified)
    }

    fn has_certs(&self) -> bool {
        true
    }
}
