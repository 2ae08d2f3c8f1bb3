//! The join token, which an operator gives to a machine that is to join the fabric.
//!
//! ```text
//! outrider1_<base64url of body and checksum, without padding>
//! ```
//!
//! The body contains the fabric, the fingerprint of its CA (so that the machine can verify
//! the coordinators), the coordinators' addresses, and a secret. The secret is the seed of an
//! Ed25519 key. Coordinators have only the public key, and the machine proves the private key in
//! the TLS handshake, so the secret itself is never sent.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use outrider_proto::ids::token_id;
use rcgen::{CertificateParams, KeyPair};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use serde::{Deserialize, Serialize};

use super::sha256;
use crate::secret::Secret;
use outrider_proto::role::Role;

/// Prefix of every token; the digit is the version.
const PREFIX: &str = "outrider1_";
/// Maximum length of a token.
const MAX_TOKEN_LEN: usize = 4096;
/// Length of the checksum, bytes.
const CHECKSUM_LEN: usize = 4;
/// The DER bytes of a PKCS #8 (RFC 8410) Ed25519 key that precede its 32 bytes.
const PKCS8: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// A join token.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The fabric's id.
    pub fabric: String,
    /// The role that the machine receives.
    pub role: Role,
    /// The only name that the machine may use; none: the machine chooses its name.
    pub name: Option<String>,
    /// SHA-256 of the CA's certificate (DER).
    pub ca_fingerprint: [u8; 32],
    /// Expiry time, seconds since 1970. This is a hint: the coordinators' clock decides.
    pub expires_unix: u64,
    /// "host:port" addresses of the coordinators.
    pub coordinators: Vec<String>,
    secret: Secret<32>,
}

/// A text that is not a token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text has another format.
    #[error(
        "this is not a join token, which begins with {PREFIX}; make one with `outrider fabric token create`"
    )]
    NoToken,
    /// A newer release created the token.
    #[error("this join token was made by a newer release; use the same release on this machine")]
    Newer,
    /// The token was truncated or changed.
    #[error("the join token was cut or changed on its way; copy the whole line again")]
    Damaged,
}

/// The fields, in the order of the encoding.
#[derive(Serialize, Deserialize)]
struct TokenBody {
    fabric: String,
    /// 1 agent, 2 storage node.
    role: u8,
    name: String,
    ca_fingerprint: [u8; 32],
    secret: [u8; 32],
    expires_unix: u64,
    coordinators: Vec<String>,
}

impl JoinToken {
    /// Creates a token with a new secret. The caller registers its [`Self::public_key`] with the
    /// coordinators.
    #[must_use]
    pub fn new(
        fabric: String,
        role: Role,
        name: Option<String>,
        ca_cert: &CertificateDer<'_>,
        expires_unix: u64,
        coordinators: Vec<String>,
    ) -> Self {
        let ca_fingerprint = sha256(ca_cert);
        let secret = Secret::random();
        Self { fabric, role, name, ca_fingerprint, expires_unix, coordinators, secret }
    }

    /// The public key of the secret, which the coordinators store.
    #[must_use]
    pub fn public_key(&self) -> [u8; 32] {
        let pair = Ed25519KeyPair::from_seed_unchecked(self.secret.expose())
            .expect("any 32 bytes are an Ed25519 seed");
        pair.public_key().as_ref().try_into().expect("an Ed25519 public key has 32 bytes")
    }

    /// The token's name in lists and logs. It does not reveal the secret.
    #[must_use]
    pub fn id(&self) -> String {
        token_id(&self.public_key())
    }

    /// The text to give to the machine. It is secret: anyone who has it can join.
    #[must_use]
    pub fn to_text(&self) -> String {
        let body = TokenBody {
            fabric: self.fabric.clone(),
            role: if self.role == Role::Storage { 2 } else { 1 },
            name: self.name.clone().unwrap_or_default(),
            ca_fingerprint: self.ca_fingerprint,
            secret: *self.secret.expose(),
            expires_unix: self.expires_unix,
            coordinators: self.coordinators.clone(),
        };
        let mut bytes = postcard::to_vec(&body).expect("texts and numbers always encode");
        let check = sha256(&bytes);
        bytes.extend_from_slice(&check[..CHECKSUM_LEN]);
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// The certificate and key that prove possession of the token in a handshake.
    ///
    /// # Errors
    /// The library's error if it cannot create a certificate.
    pub(super) fn proof(
        &self,
    ) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), rcgen::Error> {
        let der = PrivatePkcs8KeyDer::from([&PKCS8[..], self.secret.expose()].concat());
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&der, &rcgen::PKCS_ED25519)?;
        let cert = CertificateParams::default().self_signed(&key)?;
        Ok((cert.der().clone(), PrivateKeyDer::Pkcs8(der)))
    }
}

/// The public key of the token that a client proved in a handshake; `None` for any other
/// certificate.
#[must_use]
pub fn token_key_of(cert: &CertificateDer<'_>) -> Option<[u8; 32]> {
    let (_, cert) = x509_parser::parse_x509_certificate(cert).ok()?;
    let key = &cert.tbs_certificate.subject_pki;
    let ed25519 = key.algorithm.algorithm == x509_parser::oid_registry::OID_SIG_ED25519;
    ed25519.then(|| key.subject_public_key.data.as_ref().try_into().ok()).flatten()
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        let Some(encoded) = text.strip_prefix(PREFIX).filter(|_| text.len() <= MAX_TOKEN_LEN)
        else {
            let has_prefix = text.strip_prefix("outrider").is_some_and(|rest| {
                rest.find('_')
                    .is_some_and(|end| end > 0 && rest[..end].bytes().all(|b| b.is_ascii_digit()))
            });
            return Err(if has_prefix { TokenError::Newer } else { TokenError::NoToken });
        };
        let bytes = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| TokenError::Damaged)?;
        let (body, check) = bytes.split_last_chunk::<CHECKSUM_LEN>().ok_or(TokenError::Damaged)?;
        if sha256(body)[..CHECKSUM_LEN] != check[..] {
            return Err(TokenError::Damaged);
        }
        let (body, rest): (TokenBody, _) =
            postcard::take_from_bytes(body).map_err(|_| TokenError::Damaged)?;
        let role = match body.role {
            1 => Role::Node,
            2 => Role::Storage,
            _ => return Err(TokenError::Newer),
        };
        if !rest.is_empty() || body.coordinators.is_empty() {
            return Err(TokenError::Damaged);
        }
        Ok(Self {
            fabric: body.fabric,
            role,
            name: (!body.name.is_empty()).then_some(body.name),
            ca_fingerprint: body.ca_fingerprint,
            expires_unix: body.expires_unix,
            coordinators: body.coordinators,
            secret: Secret::new(body.secret),
        })
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({} for a {} of {})", self.id(), self.role, self.fabric)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> JoinToken {
        JoinToken::new(
            "fab-1".into(),
            Role::Node,
            Some("호스트 1".into()),
            &CertificateDer::from(vec![1, 2, 3]),
            1_900_000_000,
            vec!["10.0.0.1:9801".into(), "[fd00::1]:9801".into()],
        )
    }

    #[test]
    fn a_token_comes_back_from_its_text_and_a_changed_one_does_not() {
        let token = token();
        let text = token.to_text();
        assert!(
            text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-'),
            "{text}"
        );
        assert_eq!(format!(" {text}\r\n").parse(), Ok(token));
        for cut in PREFIX.len()..text.len() {
            assert_eq!(text[..cut].parse::<JoinToken>(), Err(TokenError::Damaged), "{cut}");
        }
        for at in PREFIX.len()..text.len() {
            let mut changed = text.clone().into_bytes();
            changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
            let changed = String::from_utf8(changed).expect("ASCII");
            assert_eq!(changed.parse::<JoinToken>(), Err(TokenError::Damaged), "{at}");
        }
        assert_eq!("hello".parse::<JoinToken>(), Err(TokenError::NoToken));
        assert_eq!("outrider2_AAAA".parse::<JoinToken>(), Err(TokenError::Newer));
    }

    #[test]
    fn the_secret_stays_in_the_text() {
        let token = token();
        let secret = hex::encode(token.secret.expose());
        assert!(!format!("{token:?}{}", token.id()).contains(&secret[..12]));
    }

    #[test]
    fn the_proof_carries_the_public_key() {
        let token = token();
        let (cert, _) = token.proof().expect("made");
        assert_eq!(token_key_of(&cert), Some(token.public_key()));
    }
}
