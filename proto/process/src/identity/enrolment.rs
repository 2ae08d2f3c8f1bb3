//! The enrolment CA: an intermediate of the fabric's CA. Coordinators hold it so that
//! hosts and storage nodes can join and renew while the fabric's own key stays offline.
//!
//! It can issue certificates for hosts and storage nodes only. Its certificate permits only the DNS
//! names of those roles (RFC 5280, 4.2.1.10), and every TLS handshake checks this.
//! [`super::peer_of`] also requires that a certificate's role and DNS name agree.
//!
//! The renewal CA is its counterpart: it renews coordinators and operators, and cannot issue
//! certificates for hosts or storage nodes. Both keys are sealed with the key-encryption key, which
//! only coordinators have.

use std::path::Path;

use rcgen::{CertificateSigningRequestParams, Issuer, KeyPair, PublicKeyData};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer};

use super::ca::checked;
use super::peer::name_of;
use super::{IdentityError, PeerName, Validity, file, read};
use crate::io::fs;
use crate::secret::SecretBytes;
use crate::secret::kek::{KekError, KeyEncryptionKey};
use outrider_proto::role::Role;

/// Roles that can join a fabric with a token.
pub const ENROLLED: [Role; 2] = [Role::Node, Role::Storage];

/// Roles that only the fabric's CA issues. The renewal CA renews them.
pub const RENEWED: [Role; 2] = [Role::Coordinator, Role::Operator];

/// The enrolment CA as stored on disk and in the replicated state, with a wrapped key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedEnrolment {
    /// Its certificate, PEM.
    pub cert_pem: String,
    /// Its key, PKCS #8, wrapped with the key-encryption key.
    pub key: Vec<u8>,
}

/// An enrolment CA that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum EnrolmentError {
    /// Its key cannot be unwrapped.
    #[error("the key of the enrolment CA does not open")]
    Kek(#[from] KekError),
    /// Its certificate is invalid or belongs to another fabric.
    #[error(
        "the enrolment CA is not one of fabric {fabric}; copy enrol.pem and enrol.key from the folder that \
         `outrider fabric init` made"
    )]
    NotOurs {
        /// The expected fabric.
        fabric: String,
    },
    /// The machine did not send a valid request.
    #[error("this is not a signing request for one key (PKCS #10)")]
    Request,
    /// The certificate cannot be created.
    #[error("cannot make a certificate")]
    Issue(#[source] rcgen::Error),
    /// No certificate can contain the name.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl SealedEnrolment {
    /// Seals a new CA.
    pub(super) fn seal(
        ca_name: &PeerName,
        cert_pem: String,
        key: &KeyPair,
        kek: &KeyEncryptionKey,
    ) -> Self {
        Self { cert_pem, key: kek.wrap(&aad(ca_name), key.serialized_der()) }
    }

    /// Reads `enrol.pem` and `enrol.key` from a directory; `None` if it has neither file.
    ///
    /// # Errors
    /// [`IdentityError`] if one of the two is missing or unreadable.
    pub fn load(dir: &Path) -> Result<Option<Self>, IdentityError> {
        Self::load_pair(&dir.join(file::ENROL_CERT), &dir.join(file::ENROL_KEY))
    }

    /// Reads `renew.pem` and `renew.key`, the renewal CA; `None` if the directory has
    /// neither file.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn load_renewal(dir: &Path) -> Result<Option<Self>, IdentityError> {
        Self::load_pair(&dir.join(file::RENEW_CERT), &dir.join(file::RENEW_KEY))
    }

    fn load_pair(cert: &Path, key: &Path) -> Result<Option<Self>, IdentityError> {
        if !cert.exists() && !key.exists() {
            return Ok(None);
        }
        let unreadable =
            |path: &Path, expected| IdentityError::Unreadable { path: path.to_owned(), expected };
        let cert_pem =
            String::from_utf8(read(cert)?).map_err(|_| unreadable(cert, "a PEM certificate"))?;
        let wrapped = read(key)?;
        let wrapped = std::str::from_utf8(&wrapped).ok().and_then(|t| hex::decode(t.trim()).ok());
        let wrapped = wrapped.ok_or_else(|| unreadable(key, "a wrapped key"))?;
        Ok(Some(Self { cert_pem, key: wrapped }))
    }

    /// Writes `enrol.pem` and `enrol.key`.
    ///
    /// # Errors
    /// [`IdentityError::Write`].
    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        self.save_pair(dir, file::ENROL_CERT, file::ENROL_KEY)
    }

    /// Writes `renew.pem` and `renew.key`.
    ///
    /// # Errors
    /// [`IdentityError::Write`].
    pub fn save_renewal(&self, dir: &Path) -> Result<(), IdentityError> {
        self.save_pair(dir, file::RENEW_CERT, file::RENEW_KEY)
    }

    fn save_pair(&self, dir: &Path, cert: &str, key: &str) -> Result<(), IdentityError> {
        fs::create_dir_durable(dir)?;
        fs::write_private(&dir.join(key), hex::encode(&self.key).as_bytes())?;
        Ok(fs::write_atomic(&dir.join(cert), self.cert_pem.as_bytes())?)
    }

    /// Validity period of the CA's own certificate.
    #[must_use]
    pub fn validity(&self) -> Option<Validity> {
        Validity::of(&CertificateDer::from_pem_slice(self.cert_pem.as_bytes()).ok()?)
    }

    /// Unwraps the key.
    ///
    /// # Errors
    /// [`EnrolmentError::Kek`], [`EnrolmentError::NotOurs`].
    pub fn open(
        &self,
        fabric: &str,
        kek: &KeyEncryptionKey,
    ) -> Result<EnrolmentCa, EnrolmentError> {
        let not_ours = || EnrolmentError::NotOurs { fabric: fabric.to_owned() };
        let der =
            CertificateDer::from_pem_slice(self.cert_pem.as_bytes()).map_err(|_| not_ours())?;
        let ca_name = name_of(&der).map_err(|_| not_ours())?;
        if ca_name.fabric != fabric {
            return Err(not_ours());
        }
        let plain = kek.unwrap("the key of the enrolment CA", &aad(&ca_name), &self.key)?;
        let key = KeyPair::try_from(plain.expose()).map_err(|_| not_ours())?;
        Ok(EnrolmentCa { fabric: fabric.to_owned(), cert_pem: self.cert_pem.clone(), key })
    }
}

fn aad(ca_name: &PeerName) -> Vec<u8> {
    format!("{} key of fabric {}", ca_name.name, ca_name.fabric).into_bytes()
}

/// The enrolment CA with its unwrapped key. The key is not wiped from memory, so keep this
/// value only for a single signature.
pub struct EnrolmentCa {
    fabric: String,
    cert_pem: String,
    key: KeyPair,
}

impl std::fmt::Debug for EnrolmentCa {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "EnrolmentCa({})", self.fabric)
    }
}

impl EnrolmentCa {
    /// Signs the public key of a request and ignores the request's other fields. Returns the chain
    /// as PEM: the new certificate, then this CA's.
    ///
    /// # Errors
    /// [`EnrolmentError`].
    pub fn sign(
        &self,
        request: &SigningRequest,
        role: Role,
        name: &str,
        validity: Validity,
    ) -> Result<String, EnrolmentError> {
        let peer = checked(&self.fabric, role, name)?;
        let params = validity.params(&peer)?;
        let issuer =
            Issuer::from_ca_cert_pem(&self.cert_pem, &self.key).map_err(EnrolmentError::Issue)?;
        let cert =
            params.signed_by(&request.0.public_key, &issuer).map_err(EnrolmentError::Issue)?;
        Ok(format!("{}{}", cert.pem(), self.cert_pem))
    }
}

/// A request to have a key signed. Its signature has been checked, which proves that the sender has
/// the private key.
#[derive(Debug)]
pub struct SigningRequest(CertificateSigningRequestParams);

impl SigningRequest {
    /// Maximum length of a request, bytes. Outrider's own requests have about 300 bytes.
    pub const MAX: usize = 8 << 10;

    /// Parses and checks a PKCS #10 request.
    ///
    /// # Errors
    /// [`EnrolmentError::Request`].
    pub fn parse(der: &[u8]) -> Result<Self, EnrolmentError> {
        if der.len() > Self::MAX {
            return Err(EnrolmentError::Request);
        }
        CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(der))
            .map(Self)
            .map_err(|_| EnrolmentError::Request)
    }

    /// Identifies the key: the SHA-256 of its SubjectPublicKeyInfo.
    #[must_use]
    pub fn key_id(&self) -> [u8; 32] {
        super::sha256(&self.0.public_key.subject_public_key_info())
    }
}

/// As [`SigningRequest::key_id`], for the key in a certificate.
#[must_use]
pub fn key_id_of(cert: &CertificateDer<'_>) -> Option<[u8; 32]> {
    let (_, cert) = x509_parser::parse_x509_certificate(cert).ok()?;
    Some(super::sha256(cert.tbs_certificate.subject_pki.raw))
}

/// A machine's own keys. They are created on that machine and never leave it.
pub struct OwnKeys {
    key: KeyPair,
}

impl std::fmt::Debug for OwnKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("OwnKeys(..)")
    }
}

impl OwnKeys {
    /// Loads the keys of an identity directory. If there are none, it creates them and stores them
    /// durably: an enrolment that is repeated after a lost answer then uses the same key.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn load_or_make(dir: &Path) -> Result<Self, IdentityError> {
        let path = dir.join(file::KEY);
        if path.exists() {
            return Self::load(dir);
        }
        fs::create_dir_durable(dir)?;
        let key = super::ca::generate_key()?;
        let sign = super::SigningKey::generate_pkcs8();
        fs::write_private(&dir.join(file::SIGN), sign.expose())?;
        let pem = SecretBytes::new(key.serialize_pem().into_bytes());
        fs::write_private(&path, pem.expose())?;
        Ok(Self { key })
    }

    /// Loads the keys of an identity directory.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn load(dir: &Path) -> Result<Self, IdentityError> {
        let path = dir.join(file::KEY);
        let pem = super::read_private(&path)?;
        let key = std::str::from_utf8(&pem).ok().and_then(|pem| KeyPair::from_pem(pem).ok());
        key.map(|key| Self { key })
            .ok_or(IdentityError::Unreadable { path, expected: "a PEM private key" })
    }

    /// Creates the request to have the key signed, PKCS #10.
    ///
    /// # Errors
    /// [`IdentityError::Issue`].
    pub fn request(&self) -> Result<Vec<u8>, IdentityError> {
        let request = rcgen::CertificateParams::default()
            .serialize_request(&self.key)
            .map_err(IdentityError::Issue)?;
        Ok(request.der().to_vec())
    }
}

/// Stores a signed certificate beside the keys that [`OwnKeys`] created. The certificate is written
/// last, so a directory that has one is complete.
///
/// # Errors
/// [`IdentityError::Write`].
pub fn save_certificate(dir: &Path, ca_pem: &str, chain_pem: &str) -> Result<(), IdentityError> {
    fs::write_atomic(&dir.join(file::CA), ca_pem.as_bytes())?;
    Ok(fs::write_atomic(&dir.join(file::CERT), chain_pem.as_bytes())?)
}
