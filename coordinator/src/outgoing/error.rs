//! Errors of connections to other servers.

use std::io;
use std::path::PathBuf;

use axum::http::StatusCode;
use outrider_process::net::http::HttpError;
use rustls::client::VerifierBuilderError;
use tokio::task::JoinError;

/// Why another server did not respond. The text is a clause that includes its cause, and never a
/// URL, which may hold a secret.
#[derive(Debug, thiserror::Error)]
pub enum OutgoingError {
    /// A file that the configuration names cannot be read.
    #[error("cannot read {}: {error}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
    /// A `ca_file` is unusable.
    #[error("{} holds no certificate in PEM or DER", .0.display())]
    NoCertificate(PathBuf),
    /// The same, for a text that was set through the API.
    #[error("the CA certificate is not PEM: it begins with -----BEGIN CERTIFICATE-----")]
    NoPem,
    /// The trusted certificates cannot be used.
    #[error(transparent)]
    Roots(#[from] VerifierBuilderError),
    /// The thread that reads them has panicked.
    #[error(transparent)]
    Worker(#[from] JoinError),
    /// No trusted CA has signed the server's certificate.
    #[error(
        "the certificate of {host} is not trusted ({error}): name its CA as `ca_file`, or, without \
         `ca_file`, add the CA to the system's trust store"
    )]
    Untrusted {
        /// The server.
        host: String,
        /// The verifier's error.
        error: rustls::Error,
    },
    /// The server's certificate is signed with an outdated algorithm.
    #[error("{host} is not trusted: {weakness}")]
    WeakSignature {
        /// The server.
        host: String,
        /// What is wrong, and what to do.
        weakness: super::WeakSignature,
    },
    /// The server's URL is unusable.
    #[error("its url begins with neither https:// nor http://")]
    Url,
    /// The proxy's URL is unusable.
    #[error(
        "the address of the proxy is not like http://proxy.example.com:3128: correct `url` in [proxy], \
         or HTTPS_PROXY and HTTP_PROXY"
    )]
    ProxyUrl,
    /// The connection to the proxy failed.
    #[error("the proxy {proxy} cannot be reached: {error}")]
    ProxyUnreachable {
        /// Its host and port.
        proxy: String,
        /// The cause.
        error: Box<Self>,
    },
    /// The proxy requires a login.
    #[error(
        "the proxy {proxy} answered 407 Proxy Authentication Required: set its user and password in [proxy]"
    )]
    ProxyLogin {
        /// Its host and port.
        proxy: String,
    },
    /// The proxy does not connect to the server.
    #[error(
        "the proxy {proxy} did not connect to the destination{}: allow it there, or add it to `no_proxy` in [proxy]",
        status.map(|status| format!(" ({status})")).unwrap_or_default()
    )]
    ProxyRefused {
        /// Its host and port.
        proxy: String,
        /// Its response, if that is known.
        status: Option<StatusCode>,
    },
    /// The connection failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The request failed.
    #[error(transparent)]
    Http(#[from] HttpError),
}

/// Notifications keep the reason of a failure as text.
impl From<OutgoingError> for String {
    fn from(error: OutgoingError) -> Self {
        error.to_string()
    }
}
