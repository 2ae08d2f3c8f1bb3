//! Identity of a process within its fabric, and the proof of that identity.
//!
//! Each fabric has its own certificate authority ([`ca`]). A certificate contains a fabric, a
//! [`Role`](outrider_proto::role::Role) and a name ([`PeerName`], in a URI SAN). Its DNS SAN
//! depends on the role, so that a storage node cannot answer a client that wants a coordinator.
//! Every connection uses TLS 1.3 with mutual authentication; there is no alternative.
//!
//! An identity directory holds `ca.pem`, `cert.pem`, `key.pem` and `sign.pk8` ([`sign`]). There are
//! two ways to create it. An operator issues it on the machine that has the CA ([`ca`]). Or
//! a machine creates its own keys and the coordinators' [`enrolment`] CA signs them: the
//! machine proves a join [`token`] over a separate kind of connection ([`join_tls`]).

pub mod ca;
mod current;
pub mod enrolment;
mod error;
pub mod generation;
pub mod join;
pub mod join_tls;
mod peer;
pub mod renewal;
pub mod sign;
mod temporary;
mod tls;
pub mod token;
mod validity;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::io::fs;
use current::{CurrentCertificate, LoadedCertificate, PemPair};

pub use error::{IdentityError, PeerError};
pub use peer::{PeerName, key_of_connection, peer_of, peer_of_connection, peer_of_request};
pub use sign::SigningKey;
pub use temporary::TemporaryIdentity;
pub use tls::ring_provider;
pub use validity::{Validity, unix_now};

/// File names inside an identity directory.
mod file {
    pub(super) const CA: &str = "ca.pem";
    pub(super) const CERT: &str = "cert.pem";
    pub(super) const KEY: &str = "key.pem";
    pub(super) const SIGN: &str = "sign.pk8";
    /// Coordinators only: the enrolment CA, and the renewal CA for coordinators and
    /// operators.
    pub(super) const ENROL_CERT: &str = "enrol.pem";
    pub(super) const ENROL_KEY: &str = "enrol.key";
    pub(super) const RENEW_CERT: &str = "renew.pem";
    pub(super) const RENEW_KEY: &str = "renew.key";
}

/// The verified identity of this process.
#[derive(Debug)]
pub struct Identity {
    peer: PeerName,
    dir: PathBuf,
    /// Stores renewed certificates if `dir` is not writable.
    spare: Option<PathBuf>,
    ca: CertificateDer<'static>,
    ca_pem: Vec<u8>,
    current: Arc<CurrentCertificate>,
    signing: SigningKey,
}

impl Identity {
    /// Reads and checks an identity directory.
    ///
    /// This also makes ring's TLS 1.3 suites the default of this process, because tonic uses the
    /// default suites.
    ///
    /// # Errors
    /// [`IdentityError`], with instructions for the operator. Retrying does not help before the
    /// operator has acted.
    pub fn load(dir: &Path) -> Result<Self, IdentityError> {
        Self::load_with(dir, None)
    }

    /// As [`Self::load`], for a directory that may be read-only, such as a Kubernetes Secret.
    /// Renewed certificates are then stored in `spare`, and the certificate that expires last is
    /// used.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn load_with(dir: &Path, spare: Option<&Path>) -> Result<Self, IdentityError> {
        tls::install_provider();
        let ca_pem = read(&dir.join(file::CA))?;
        let ca = CertificateDer::from_pem_slice(&ca_pem).map_err(|_| {
            IdentityError::Unreadable { path: dir.join(file::CA), expected: "a PEM certificate" }
        })?;
        let (peer, loaded) = newest(dir, spare, &ca)?;
        let signing_path = dir.join(file::SIGN);
        let signing = SigningKey::from_pkcs8(&read_private(&signing_path)?)
            .ok_or(IdentityError::Unreadable { path: signing_path, expected: "an Ed25519 key" })?;
        let current = Arc::new(CurrentCertificate::new(loaded));
        let (dir, spare) = (dir.to_owned(), spare.map(Path::to_owned));
        Ok(Self { peer, dir, spare, ca, ca_pem, current, signing })
    }

    /// Reads the certificate again after a renewal. New handshakes use it.
    ///
    /// # Errors
    /// [`IdentityError`]; the old certificate stays in use.
    pub fn reload(&self) -> Result<(), IdentityError> {
        let (peer, loaded) = newest(&self.dir, self.spare.as_deref(), &self.ca)?;
        if peer != self.peer {
            return Err(IdentityError::Changed {
                dir: self.dir.clone(),
                expected: self.peer.clone(),
                found: peer.to_string(),
            });
        }
        self.current.replace(loaded);
        Ok(())
    }

    /// Stores a renewed certificate and uses it from the next handshake on.
    ///
    /// # Errors
    /// [`IdentityError`]. The old certificate stays in use and on disk.
    pub fn renewed(&self, chain_pem: &str) -> Result<(), IdentityError> {
        let (place, old) = keep_certificate(&self.dir, self.spare.as_deref(), chain_pem)?;
        self.reload().inspect_err(|_| {
            // The next start must not find a certificate that cannot be used.
            if let Err(error) = fs::write_atomic(&place, &old) {
                tracing::warn!(%error, "the old certificate was not put back");
            }
        })
    }

    /// The name in this process's certificate.
    pub fn peer(&self) -> &PeerName {
        &self.peer
    }

    /// The directory from which the identity was loaded.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The directory for renewed certificates that [`Self::load_with`] was given.
    pub fn spare_dir(&self) -> Option<&Path> {
        self.spare.as_deref()
    }

    /// The CA's certificate.
    pub fn ca_cert(&self) -> &CertificateDer<'static> {
        &self.ca
    }

    /// The CA's certificate as PEM.
    pub fn ca_pem(&self) -> &[u8] {
        &self.ca_pem
    }

    /// The key that signs receipts and tickets. Its public half is registered with the coordinator
    /// over mutual TLS and is not part of any certificate.
    pub fn signing_key(&self) -> &SigningKey {
        &self.signing
    }

    /// Expiry time of the certificate, seconds since 1970.
    pub fn not_after_unix(&self) -> i64 {
        self.validity().end().as_secs().cast_signed()
    }

    /// The validity period of the certificate.
    pub fn validity(&self) -> Validity {
        self.current.validity()
    }
}

/// Stores a renewed certificate beside its keys or, if that folder is not writable, in `spare`.
/// Returns the path and the previous content.
///
/// # Errors
/// [`IdentityError::Write`] if neither folder is writable.
pub fn keep_certificate(
    dir: &Path,
    spare: Option<&Path>,
    chain_pem: &str,
) -> Result<(PathBuf, Vec<u8>), IdentityError> {
    let keep = |dir: &Path| {
        let place = dir.join(file::CERT);
        let old = std::fs::read(&place).unwrap_or_default();
        fs::write_atomic(&place, chain_pem.as_bytes()).map(|()| (place, old))
    };
    match (keep(dir), spare) {
        (Ok(kept), _) => Ok(kept),
        (Err(error), None) => Err(error.into()),
        (Err(_), Some(spare)) => {
            fs::create_dir_durable(spare)?;
            Ok(keep(spare)?)
        }
    }
}

/// Reads a certificate file and the name in it. Does not check the issuer or the validity, so that
/// expired certificates can be renewed and revoked.
///
/// # Errors
/// [`IdentityError`].
pub fn certificate_at(path: &Path) -> Result<(PeerName, CertificateDer<'static>), IdentityError> {
    let certificate = CertificateDer::from_pem_slice(&read(path)?).map_err(|_| {
        IdentityError::Unreadable { path: path.to_owned(), expected: "a PEM certificate" }
    })?;
    let peer = peer_of(std::slice::from_ref(&certificate))
        .map_err(|source| IdentityError::NotOurs { path: path.to_owned(), source })?;
    Ok((peer, certificate))
}

/// The certificate of `dir`, or that of `spare` if it belongs to the same key and expires no earlier.
fn newest(
    dir: &Path,
    spare: Option<&Path>,
    ca: &CertificateDer<'static>,
) -> Result<(PeerName, LoadedCertificate), IdentityError> {
    let own = loaded(dir, dir, ca);
    let spare = spare.filter(|spare| spare.join(file::CERT).exists());
    let renewed = spare.and_then(|spare| loaded(spare, dir, ca).ok());
    match (own, renewed) {
        (Ok((peer, own)), Some((other, renewed)))
            if other != peer || renewed.validity.end() < own.validity.end() =>
        {
            Ok((peer, own))
        }
        (_, Some(renewed)) => Ok(renewed),
        (own, None) => own,
    }
}

/// Reads and checks a certificate, and the key that belongs to it.
fn loaded(
    certs: &Path,
    dir: &Path,
    ca: &CertificateDer<'static>,
) -> Result<(PeerName, LoadedCertificate), IdentityError> {
    let (cert_path, key_path) = (certs.join(file::CERT), dir.join(file::KEY));
    let pem = PemPair { cert: read(&cert_path)?, key: read_private(&key_path)? };
    let chain = CertificateDer::pem_slice_iter(&pem.cert)
        .collect::<Result<Vec<_>, _>>()
        .ok()
        .filter(|chain| !chain.is_empty())
        .ok_or_else(|| IdentityError::Unreadable {
            path: cert_path.clone(),
            expected: "a PEM certificate",
        })?;
    let key = PrivateKeyDer::from_pem_slice(&pem.key).map_err(|_| IdentityError::Unreadable {
        path: key_path.clone(),
        expected: "a PEM private key",
    })?;
    let peer = peer_of(&chain)
        .map_err(|source| IdentityError::NotOurs { path: cert_path.clone(), source })?;
    let validity = tls::check_validity(&cert_path, &peer, &chain[0])?;
    let certified = Arc::new(tls::certified(&cert_path, &key_path, &chain, &key)?);
    tls::check_issuer(dir, &peer, ca, &chain)?;
    Ok((peer, LoadedCertificate { certified, pem: Arc::new(pem), validity }))
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

fn read(path: &Path) -> Result<Vec<u8>, IdentityError> {
    // PEM files may have passed through an editor. The signing key is binary.
    let bytes = match path.extension().is_some_and(|extension| extension == "pem") {
        true => crate::io::text::read(path).map(String::into_bytes),
        false => crate::io::text::read_bytes(path),
    };
    bytes.map_err(|source| {
        if source.kind() == std::io::ErrorKind::NotFound {
            IdentityError::Missing { path: path.to_owned() }
        } else {
            IdentityError::Read { path: path.to_owned(), source }
        }
    })
}

fn read_private(path: &Path) -> Result<zeroize::Zeroizing<Vec<u8>>, IdentityError> {
    let bytes = zeroize::Zeroizing::new(read(path)?);
    check_mode(path)?;
    Ok(bytes)
}

/// Only the owner may read a key. If root owns it, its group may read it as well: a Kubernetes
/// volume with `fsGroup` makes a Secret available to a non-root process in this way.
#[cfg(unix)]
fn check_mode(path: &Path) -> Result<(), IdentityError> {
    use std::os::unix::fs::MetadataExt;
    let metadata = std::fs::metadata(path)
        .map_err(|source| IdentityError::Read { path: path.to_owned(), source })?;
    let mode = metadata.mode() & 0o777;
    if is_private(mode, metadata.uid()) {
        Ok(())
    } else {
        Err(IdentityError::TooOpen { path: path.to_owned(), mode })
    }
}

#[cfg(unix)]
fn is_private(mode: u32, owner: u32) -> bool {
    let allowed = if owner == 0 { 0o740 } else { 0o700 };
    mode & !allowed == 0
}

#[cfg(not(unix))]
fn check_mode(_path: &Path) -> Result<(), IdentityError> {
    Ok(())
}

#[cfg(all(test, unix))]
mod tests {
    use super::is_private;

    #[test]
    fn a_group_may_read_a_key_only_where_root_handed_it_over() {
        assert!(is_private(0o600, 1000) && is_private(0o400, 0));
        assert!(is_private(0o440, 0), "a Kubernetes Secret with fsGroup");
        assert!(!is_private(0o440, 1000) && !is_private(0o640, 1000));
        assert!(!is_private(0o444, 0) && !is_private(0o660, 0));
    }
}
