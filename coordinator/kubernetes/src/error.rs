//! Errors of this crate.

use std::io;
use std::path::PathBuf;

use outrider_process::identity::IdentityError;
use outrider_process::io::fs::FsError;
use outrider_process::net::http::HttpError;
use outrider_process::secret::kek::KekError;
use outrider_process::secret::kit::KitError;
use outrider_setup::SetupError;
use reqwest::StatusCode;

/// Why a fabric's objects in Kubernetes could not be read or changed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum KubernetesError {
    #[error("{0:?} is not an address of the Kubernetes API")]
    InvalidApiAddress(String),
    #[error("{0} is not set: this is not a pod of Kubernetes")]
    NotInPod(&'static str),
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("the Kubernetes API at {url} is unreachable")]
    Unreachable { url: String, source: HttpError },
    #[error("cannot {verb} {object}")]
    Rejected { verb: &'static str, object: String, status: StatusCode, reason: String },
    #[error("{file} of Secret {name} is not in Base64")]
    NotBase64 { file: String, name: String },
    #[error("coordinator {0} has no address")]
    NoAddress(String),
    #[error(
        "Secret {name} belongs to another fabric than Secret {fabric_secret}; it was not replaced"
    )]
    ForeignSecret { name: String, fabric_secret: String },
    #[error(
        "Secret {name} exists, but Secret {fabric_secret} with the keys of its fabric does not; nothing was made"
    )]
    EarlierSecret { name: String, fabric_secret: String },
    #[error(
        "volume claim {claim} may hold a fabric, and Secret {fabric_secret} with its keys does not exist; nothing was made"
    )]
    EarlierClaim { claim: String, fabric_secret: String },
    #[error(
        "Secret {name} is missing, and Secret {fabric_secret} has no ca.key to issue its identity with"
    )]
    NoCaKey { name: String, fabric_secret: String },
    #[error(
        "Secret {0} is missing, so no pod is added or removed: create it from an operator's identity folder"
    )]
    NoIdentity(String),
    #[error("a round timed out")]
    RoundTimeout,
    #[error("{name} keeps its pods")]
    ScaleInRefused { name: String, reason: String },
    #[error("{0} keeps its pods: the request was withdrawn")]
    ScaleInWithdrawn(String),
    #[error(transparent)]
    Coordinator(#[from] tonic::Status),
    #[error("{0}")]
    Setup(#[from] SetupError),
    #[error("{0}")]
    Identity(#[from] IdentityError),
    #[error("{0}")]
    Kek(#[from] KekError),
    #[error("{0}")]
    Kit(#[from] KitError),
    #[error("{0}")]
    Fs(#[from] FsError),
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Pem(#[from] rustls::pki_types::pem::Error),
    #[error("{0}")]
    Tls(#[from] rustls::Error),
    #[error("{0}")]
    Client(#[from] reqwest::Error),
}
