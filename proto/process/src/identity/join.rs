//! Creates an identity directory from a join token.
//!
//! The machine creates its own keys, proves the token in the TLS handshake, and accepts only a
//! coordinator of the token's fabric. It sends a signing request and receives a certificate; no
//! secret crosses the network.

use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use outrider_proto::error_code::{self, ErrorClass};
use outrider_proto::rpc::enrolment_client::EnrolmentClient;
use outrider_proto::rpc::{EnrolRequest, IssuedCertificate};
use outrider_proto::status;
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use crate::identity::enrolment::{OwnKeys, save_certificate};
use crate::identity::join_tls::{JOIN_SERVER_NAME, PinError, joining_client};
use crate::identity::token::JoinToken;
use crate::identity::{Identity, IdentityError, PeerName};
use crate::runtime::backoff::Backoff;
use outrider_proto::shell::quote;

/// Time limit for one coordinator; after that, the next one is tried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// The result of joining.
#[derive(Debug)]
pub struct JoinOutcome {
    /// The machine's identity.
    pub identity: Identity,
    /// Addresses that the coordinators advertise; those of the token if they advertise none.
    pub coordinators: Vec<String>,
    /// Whether the directory already held this identity, so that no coordinator was contacted.
    pub before: bool,
}

/// Why a machine did not join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The identity directory cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The token is for another machine.
    #[error(
        "the join token is for {wanted:?} alone, this machine is {found:?}; make a token for it with `outrider fabric token \
         create --name {}`, or give --name {} if that is its name",
        quote(.found), quote(.wanted)
    )]
    OtherName {
        /// Name in the token.
        wanted: String,
        /// Name of this machine.
        found: String,
    },
    /// The directory already holds the identity of another member.
    #[error(
        "{dir} holds the identity of {found} in fabric {}; choose another folder, or remove it if that member is gone",
        .found.fabric
    )]
    Occupied {
        /// The directory.
        dir: PathBuf,
        /// Owner of that identity.
        found: Box<PeerName>,
    },
    /// A coordinator refused the request.
    #[error("{message}")]
    Refused {
        /// The coordinator's message.
        message: String,
        /// The coordinator's error code.
        code: Option<String>,
    },
    /// The server that answered cannot be trusted.
    #[error("{address} cannot be trusted")]
    Impostor {
        /// Address that was contacted.
        address: String,
        /// The reason.
        source: PinError,
    },
    /// No coordinator answered.
    #[error(
        "no coordinator let this machine in (asked: {asked}); the last one: {last}; check that a quorum of the \
         coordinators runs, that this machine reaches them (TCP), and its clock"
    )]
    Unreachable {
        /// Addresses that were tried.
        asked: String,
        /// The last failure.
        last: String,
    },
    /// The answer does not match the token.
    #[error("the coordinator sent the certificate of another CA than its own; nothing was kept")]
    OtherCa,
}

/// Joins as `name` and creates an identity directory that [`Identity::load`] can read. A directory
/// that already holds this member's identity is not changed. A repeated call after a lost answer
/// uses the same keys, which counts as the same use of the token.
///
/// # Errors
/// [`JoinError`].
pub async fn join(
    token: &JoinToken,
    name: &str,
    dir: &Path,
    timeout: Duration,
) -> Result<JoinOutcome, JoinError> {
    if let Some(wanted) = token.name.as_ref().filter(|wanted| *wanted != name) {
        return Err(JoinError::OtherName { wanted: wanted.clone(), found: name.to_owned() });
    }
    let me = PeerName { fabric: token.fabric.clone(), role: token.role, name: name.to_owned() };
    match Identity::load(dir) {
        Ok(identity) if *identity.peer() == me => {
            let coordinators = token.coordinators.clone();
            return Ok(JoinOutcome { identity, coordinators, before: true });
        }
        Ok(identity) => return Err(occupied(dir, identity.peer())),
        // An expired certificate of the same member is replaced, and its keys are kept.
        Err(IdentityError::Expired { peer, .. } | IdentityError::NotYetValid { peer, .. })
            if peer != me =>
        {
            return Err(occupied(dir, &peer));
        }
        Err(_) => {}
    }
    let keys = OwnKeys::load_or_make(dir)?;
    let request = EnrolRequest {
        name: name.to_owned(),
        signing_request: keys.request()?,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let issued = ask_all(token, &request, timeout).await?;
    save_certificate(dir, &issued.ca_pem, &issued.chain_pem)?;
    let identity = Identity::load(dir)?;
    if *identity.peer() != me {
        return Err(occupied(dir, identity.peer()));
    }
    let coordinators = if issued.coordinators.is_empty() {
        token.coordinators.clone()
    } else {
        // The token's addresses are known to be reachable from this machine.
        let mut all = token.coordinators.clone();
        all.extend(issued.coordinators.into_iter().filter(|a| !token.coordinators.contains(a)));
        all
    };
    Ok(JoinOutcome { identity, coordinators, before: false })
}

fn occupied(dir: &Path, found: &PeerName) -> JoinError {
    JoinError::Occupied { dir: dir.to_owned(), found: Box::new(found.clone()) }
}

/// Why one attempt failed.
enum AttemptError {
    /// Another coordinator would give the same answer.
    Final(JoinError),
    /// Another coordinator may succeed. Contains the leader's address, if it is known.
    Next { why: String, leader: Option<String> },
}

async fn ask_all(
    token: &JoinToken,
    request: &EnrolRequest,
    timeout: Duration,
) -> Result<IssuedCertificate, JoinError> {
    let until = Instant::now() + timeout;
    let mut backoff = Backoff::new(FIRST_PAUSE, MAX_PAUSE, Backoff::any_seed());
    let mut leader = None;
    let mut turn = 0;
    loop {
        let redirected = leader.is_some();
        let address = leader.take().unwrap_or_else(|| {
            let address = token.coordinators[turn % token.coordinators.len()].clone();
            turn += 1;
            address
        });
        let attempt = tokio::time::timeout(ATTEMPT_TIMEOUT, ask(token, &address, request)).await;
        let last = match attempt {
            Ok(Ok(issued)) => return Ok(issued),
            Ok(Err(AttemptError::Final(error))) => return Err(error),
            Ok(Err(AttemptError::Next { why, leader: named })) => {
                leader = named.filter(|named| !redirected && *named != address);
                why
            }
            Err(_) => format!("no answer within {ATTEMPT_TIMEOUT:?}"),
        };
        tracing::debug!(address, last, "this coordinator did not let us in");
        if leader.is_none() && turn % token.coordinators.len() == 0 {
            let pause = backoff.next_wait();
            if Instant::now() + pause >= until {
                let asked = token.coordinators.join(", ");
                return Err(JoinError::Unreachable { asked, last: format!("{address}: {last}") });
            }
            tokio::time::sleep(pause).await;
        }
    }
}

async fn ask(
    token: &JoinToken,
    address: &str,
    request: &EnrolRequest,
) -> Result<IssuedCertificate, AttemptError> {
    let next = |why: String| AttemptError::Next { why, leader: None };
    let (config, pinned) =
        joining_client(token, &[b"h2"]).map_err(|e| AttemptError::Final(e.into()))?;
    let stream = TcpStream::connect(address).await.map_err(|e| next(e.to_string()))?;
    let name = ServerName::try_from(JOIN_SERVER_NAME).expect("a DNS name");
    let stream = match TlsConnector::from(config).connect(name, stream).await {
        Ok(stream) => stream,
        Err(error) => {
            return Err(match pin_error(&error) {
                Some(source) => {
                    AttemptError::Final(JoinError::Impostor { address: address.to_owned(), source })
                }
                None => next(error.to_string()),
            });
        }
    };
    let mut stream = Some(TokioIo::new(stream));
    let once = tower::service_fn(move |_| {
        let stream = stream.take();
        async move { stream.ok_or_else(|| std::io::Error::other("the connection ended")) }
    });
    let channel = Endpoint::from_static("http://join.outrider.internal")
        .connect_with_connector(once)
        .await
        .map_err(|e| next(e.to_string()))?;
    let answer = EnrolmentClient::new(channel).enrol(request.clone()).await;
    let issued = answer.map_err(|failure| judge(&failure))?.into_inner();
    let sent = CertificateDer::from_pem_slice(issued.ca_pem.as_bytes()).ok();
    if sent.as_ref() != pinned.ca_cert() {
        return Err(AttemptError::Final(JoinError::OtherCa));
    }
    Ok(issued)
}

/// Extracts this module's own error from the TLS errors around it.
fn pin_error(error: &std::io::Error) -> Option<PinError> {
    match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::Other(other) => other.0.downcast_ref::<PinError>().cloned(),
        _ => None,
    }
}

fn judge(failure: &Status) -> AttemptError {
    let detail = status::detail(failure);
    let class = detail.as_ref().and_then(|d| error_code::find(&d.code)).map(|c| c.class);
    let passing = match class {
        Some(class) => class == ErrorClass::Retry,
        None => matches!(
            failure.code(),
            Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded
        ),
    };
    let leader = detail.as_ref().map(|d| d.leader.clone()).filter(|leader| !leader.is_empty());
    let message = match failure.message() {
        "" => format!("the coordinator answered {:?} without a word", failure.code()),
        message => message.to_owned(),
    };
    if passing {
        AttemptError::Next { why: message, leader }
    } else {
        AttemptError::Final(JoinError::Refused { message, code: detail.map(|d| d.code) })
    }
}
