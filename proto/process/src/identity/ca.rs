//! The certificate authority of a fabric. It is created once and needed only to issue identities.
//! The operator of the coordinators stores it, and the recovery kit contains it.

use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    NameConstraints, SanType, SerialNumber, SubjectPublicKeyInfo,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::enrolment::{ENROLLED, RENEWED, SealedEnrolment};
use super::peer::name_of;
use super::{
    IdentityError, PeerName, SigningKey, Validity, certificate_at, file, read, read_private,
    unix_now,
};
use crate::io::fs;
use crate::secret::kek::KeyEncryptionKey;
use crate::secret::{Secret, SecretBytes};
use outrider_proto::role::Role;

/// File name of the CA's key.
const CA_KEY: &str = "ca.key";

/// The CA has to outlive every disk that it protects, because replacing it requires a new
/// fabric.
const CA_VALIDITY: Duration = Duration::from_secs(20 * 365 * 24 * 3600);

/// Certificates are backdated slightly for machines whose clocks are behind.
pub(crate) const BACKDATED: Duration = Duration::from_secs(3600);

/// The CA of one fabric.
pub struct FabricCa {
    fabric: String,
    cert_pem: String,
    key: KeyPair,
}

impl std::fmt::Debug for FabricCa {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "FabricCa({})", self.fabric)
    }
}

/// The content of a member's identity directory; [`Self::save`] writes it.
#[derive(Debug)]
pub struct IssuedIdentity {
    /// The member.
    pub peer: PeerName,
    /// The CA's certificate.
    pub ca_pem: String,
    /// The member's certificate.
    pub cert_pem: String,
    /// Its private key, PEM.
    pub key_pem: SecretBytes,
    /// Its Ed25519 signing key, PKCS #8.
    pub sign_pkcs8: SecretBytes,
}

impl FabricCa {
    /// Creates the CA of a new fabric.
    ///
    /// # Errors
    /// [`IdentityError::Name`] for an unusable fabric id, [`IdentityError::Issue`].
    pub fn create(fabric: &str) -> Result<Self, IdentityError> {
        let key = generate_key()?;
        let now = SystemTime::now();
        Self::certify(fabric, key, now - BACKDATED, now + CA_VALIDITY)
    }

    /// Recreates a CA's certificate from its key (PKCS #8). Existing members stay valid,
    /// since they are verified by the CA's name and key. Only the serial number and the
    /// signature differ.
    ///
    /// # Errors
    /// [`IdentityError::Name`], or [`IdentityError::Issue`] if the bytes are not a key.
    pub fn from_key(
        fabric: &str,
        pkcs8: &SecretBytes,
        not_before: SystemTime,
        not_after: SystemTime,
    ) -> Result<Self, IdentityError> {
        let key = KeyPair::try_from(pkcs8.expose()).map_err(IdentityError::Issue)?;
        Self::certify(fabric, key, not_before, not_after)
    }

    fn certify(
        fabric: &str,
        key: KeyPair,
        not_before: SystemTime,
        not_after: SystemTime,
    ) -> Result<Self, IdentityError> {
        let peer = checked(fabric, Role::Coordinator, "ca")?;
        let mut params = params(&peer, not_before, not_after)?;
        params.distinguished_name = common_name(&format!("outrider fabric {fabric}"));
        // Allows one intermediate level: the enrolment and renewal CAs.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let cert_pem = params.self_signed(&key).map_err(IdentityError::Issue)?.pem();
        Ok(Self { fabric: fabric.to_owned(), cert_pem, key })
    }

    /// Reads `ca.pem` and `ca.key`.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn load(dir: &Path) -> Result<Self, IdentityError> {
        let (cert_path, key_path) = (dir.join(file::CA), dir.join(CA_KEY));
        let unreadable =
            |path: &Path, expected| IdentityError::Unreadable { path: path.to_owned(), expected };
        let cert_pem = String::from_utf8(read(&cert_path)?)
            .map_err(|_| unreadable(&cert_path, "a PEM certificate"))?;
        let der = CertificateDer::from_pem_slice(cert_pem.as_bytes())
            .map_err(|_| unreadable(&cert_path, "a PEM certificate"))?;
        let fabric = name_of(&der)
            .map_err(|source| IdentityError::NotOurs { path: cert_path.clone(), source })?
            .fabric;
        let key_pem = read_private(&key_path)?;
        let key = std::str::from_utf8(&key_pem)
            .ok()
            .and_then(|pem| KeyPair::from_pem(pem).ok())
            .ok_or_else(|| unreadable(&key_path, "a PEM private key"))?;
        Ok(Self { fabric, cert_pem, key })
    }

    /// Writes `ca.pem` and `ca.key`. Only the owner can read them.
    ///
    /// # Errors
    /// [`IdentityError::Write`].
    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        fs::create_dir_durable(dir)?;
        fs::write_private(&dir.join(CA_KEY), self.key.serialize_pem().as_bytes())?;
        Ok(fs::write_atomic(&dir.join(file::CA), self.cert_pem.as_bytes())?)
    }

    /// The fabric's id.
    pub fn fabric(&self) -> &str {
        &self.fabric
    }

    /// The CA's certificate.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// The CA's private key, PKCS #8.
    pub fn key_pkcs8(&self) -> SecretBytes {
        SecretBytes::new(self.key.serialized_der().to_vec())
    }

    /// Start and end of the CA's validity.
    ///
    /// # Errors
    /// [`IdentityError::Issue`] if the certificate cannot be read.
    pub fn validity(&self) -> Result<(SystemTime, SystemTime), IdentityError> {
        let unreadable = || IdentityError::Issue(rcgen::Error::CouldNotParseCertificate);
        let der =
            CertificateDer::from_pem_slice(self.cert_pem.as_bytes()).map_err(|_| unreadable())?;
        let (_, cert) = x509_parser::parse_x509_certificate(&der).map_err(|_| unreadable())?;
        let time = |t: x509_parser::time::ASN1Time| {
            let seconds = u64::try_from(t.timestamp()).unwrap_or(0);
            SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
        };
        Ok((time(cert.validity().not_before), time(cert.validity().not_after)))
    }

    /// Issues an identity that is valid from now on.
    ///
    /// # Errors
    /// [`IdentityError::Name`], [`IdentityError::Issue`].
    pub fn issue(
        &self,
        role: Role,
        name: &str,
        validity: Duration,
    ) -> Result<IssuedIdentity, IdentityError> {
        let now = SystemTime::now();
        self.issue_between(role, name, now - BACKDATED, now + validity)
    }

    /// Issues an identity with the given validity period.
    ///
    /// # Errors
    /// As [`Self::issue`].
    pub fn issue_between(
        &self,
        role: Role,
        name: &str,
        not_before: SystemTime,
        not_after: SystemTime,
    ) -> Result<IssuedIdentity, IdentityError> {
        let peer = checked(&self.fabric, role, name)?;
        let params = member_params(&peer, not_before, not_after)?;
        let key = generate_key()?;
        let issuer =
            Issuer::from_ca_cert_pem(&self.cert_pem, &self.key).map_err(IdentityError::Issue)?;
        let cert = params.signed_by(&key, &issuer).map_err(IdentityError::Issue)?;
        Ok(IssuedIdentity {
            peer,
            ca_pem: self.cert_pem.clone(),
            cert_pem: cert.pem(),
            key_pem: SecretBytes::new(key.serialize_pem().into_bytes()),
            sign_pkcs8: SigningKey::generate_pkcs8(),
        })
    }
}

impl FabricCa {
    /// Issues a new certificate for the key and name of an old one, which may have expired. The
    /// private key is not needed.
    ///
    /// # Errors
    /// [`IdentityError`] if the certificate does not belong to this fabric.
    pub fn reissue(
        &self,
        path: &Path,
        validity: Duration,
    ) -> Result<(PeerName, String), IdentityError> {
        let (peer, old) = certificate_at(path)?;
        if peer.fabric != self.fabric {
            return Err(IdentityError::OtherFabric {
                dir: path.to_owned(),
                peer: Box::new(peer),
                ca_fabric: self.fabric.clone(),
            });
        }
        let (_, parsed) = x509_parser::parse_x509_certificate(&old).map_err(|_| {
            IdentityError::Unreadable { path: path.to_owned(), expected: "a PEM certificate" }
        })?;
        let key = SubjectPublicKeyInfo::from_der(parsed.tbs_certificate.subject_pki.raw)
            .map_err(IdentityError::Issue)?;
        let params = Validity::of_parsed(&parsed).reissued(unix_now(), validity).params(&peer)?;
        let issuer =
            Issuer::from_ca_cert_pem(&self.cert_pem, &self.key).map_err(IdentityError::Issue)?;
        let cert = params.signed_by(&key, &issuer).map_err(IdentityError::Issue)?;
        Ok((peer, cert.pem()))
    }

    /// Creates the intermediate CA with which coordinators enrol hosts and storage nodes:
    /// see [`super::enrolment`].
    ///
    /// # Errors
    /// [`IdentityError::Issue`].
    pub fn enrolment(&self, kek: &KeyEncryptionKey) -> Result<SealedEnrolment, IdentityError> {
        self.intermediate("enrolment", &ENROLLED, kek)
    }

    /// Creates the intermediate CA with which coordinators renew their own certificates and
    /// those of operators. It stays in the coordinators' identity directories; machines that join
    /// do not receive any part of it.
    ///
    /// # Errors
    /// [`IdentityError::Issue`].
    pub fn renewal(&self, kek: &KeyEncryptionKey) -> Result<SealedEnrolment, IdentityError> {
        self.intermediate("renewal", &RENEWED, kek)
    }

    /// Creates a CA that can issue certificates for these roles only.
    fn intermediate(
        &self,
        name: &str,
        roles: &[Role],
        kek: &KeyEncryptionKey,
    ) -> Result<SealedEnrolment, IdentityError> {
        let peer = checked(&self.fabric, Role::Coordinator, name)?;
        let key = generate_key()?;
        let now = SystemTime::now();
        // It covers the root's period, because this machine's clock may be wrong.
        let (start, end) = self.validity()?;
        let mut params = params(&peer, start.min(now - BACKDATED), end.max(now + CA_VALIDITY))?;
        params.distinguished_name = common_name(&format!("outrider {name} {}", self.fabric));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: roles
                .iter()
                .map(|role| GeneralSubtree::DnsName(role.server_name()))
                .collect(),
            excluded_subtrees: Vec::new(),
        });
        params.use_authority_key_identifier_extension = true;
        let issuer =
            Issuer::from_ca_cert_pem(&self.cert_pem, &self.key).map_err(IdentityError::Issue)?;
        let cert = params.signed_by(&key, &issuer).map_err(IdentityError::Issue)?;
        Ok(SealedEnrolment::seal(&peer, cert.pem(), &key, kek))
    }
}

impl IssuedIdentity {
    /// Writes an identity directory that `Identity::load` reads.
    ///
    /// # Errors
    /// [`IdentityError::Write`].
    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        fs::create_dir_durable(dir)?;
        fs::write_private(&dir.join(file::KEY), self.key_pem.expose())?;
        fs::write_private(&dir.join(file::SIGN), self.sign_pkcs8.expose())?;
        fs::write_atomic(&dir.join(file::CA), self.ca_pem.as_bytes())?;
        Ok(fs::write_atomic(&dir.join(file::CERT), self.cert_pem.as_bytes())?)
    }
}

/// A new key on the curve P-256: the only kind that a recovery kit can hold.
pub(super) fn generate_key() -> Result<KeyPair, IdentityError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(IdentityError::Issue)
}

pub(super) fn checked(fabric: &str, role: Role, name: &str) -> Result<PeerName, IdentityError> {
    for part in [fabric, name] {
        if !PeerName::is_valid_name(part) {
            return Err(IdentityError::Name { role, name: part.to_owned() });
        }
    }
    Ok(PeerName { fabric: fabric.to_owned(), role, name: name.to_owned() })
}

/// Content of a member's certificate.
pub(super) fn member_params(
    peer: &PeerName,
    not_before: SystemTime,
    not_after: SystemTime,
) -> Result<CertificateParams, IdentityError> {
    let mut params = params(peer, not_before, not_after)?;
    let dns = peer.role.server_name().try_into().map_err(IdentityError::Issue)?;
    params.subject_alt_names.push(SanType::DnsName(dns));
    params.distinguished_name = common_name(&format!("outrider {}", peer.role));
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn params(
    peer: &PeerName,
    not_before: SystemTime,
    not_after: SystemTime,
) -> Result<CertificateParams, IdentityError> {
    let uri = peer.to_uri().try_into().map_err(IdentityError::Issue)?;
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::URI(uri)];
    // A CA that is recreated from a recovery kit must get the identifier that it had.
    params.key_identifier_method = KeyIdMethod::Sha256;
    params.not_before = not_before.into();
    params.not_after = not_after.into();
    // RFC 5280, 4.1.2.2: positive and at most 20 octets.
    let mut serial = *Secret::<16>::random().expose();
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(params)
}

/// Issuers are matched by the bytes of their name, so its string type is part of the format.
fn common_name(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, DnValue::Utf8String(name.to_owned()));
    distinguished
}
