//! The HTTP client for all requests to other servers.

use std::error::Error;
use std::io;
use std::sync::Arc;

use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Response};
use rustls::{ClientConfig, RootCertStore};

use crate::identity::ring_provider;

/// Why a request has no complete response. The text never contains the URL, which may be a secret.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The connection or the exchange failed.
    #[error("{}", root_cause(.0))]
    Request(reqwest::Error),
    /// The body exceeds the caller's limit.
    #[error("its response is longer than {max_bytes} bytes")]
    TooLong {
        /// The limit.
        max_bytes: usize,
    },
}

impl From<reqwest::Error> for HttpError {
    fn from(error: reqwest::Error) -> Self {
        Self::Request(error.without_url())
    }
}

impl HttpError {
    /// The errors that led to this one, the outermost first.
    pub fn causes(&self) -> impl Iterator<Item = &(dyn Error + 'static)> {
        let first = match self {
            Self::Request(error) => Some(error as &(dyn Error + 'static)),
            Self::TooLong { .. } => None,
        };
        std::iter::successors(first, |error| cause(*error))
    }
}

/// Begins a client that verifies servers by `tls`. It follows no redirects, because they would take
/// credentials elsewhere, and ignores the proxies of the environment: callers choose a proxy, and
/// set a timeout.
pub fn builder(tls: ClientConfig) -> ClientBuilder {
    Client::builder()
        .tls_backend_preconfigured(tls)
        .user_agent(concat!("outrider/", env!("CARGO_PKG_VERSION")))
        .redirect(Policy::none())
        .no_proxy()
}

/// TLS that trusts these CAs alone. With none, a client reaches only `http://` URLs.
#[must_use]
pub fn trusting(roots: RootCertStore) -> ClientConfig {
    ClientConfig::builder_with_provider(Arc::new(ring_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .with_root_certificates(roots)
        .with_no_client_auth()
}

/// The CAs of the system, and the public ones: container images may have no trust store. Blocks.
#[must_use]
pub fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() };
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

/// Reads the body of a response, and stops as soon as it exceeds `max_bytes`.
///
/// # Errors
/// [`HttpError`].
pub async fn read_body(mut response: Response, max_bytes: usize) -> Result<Vec<u8>, HttpError> {
    let mut body = Vec::new();
    while let Some(part) = response.chunk().await? {
        if body.len() + part.len() > max_bytes {
            return Err(HttpError::TooLong { max_bytes });
        }
        body.extend_from_slice(&part);
    }
    Ok(body)
}

/// Like [`Error::source`], which skips the error that an [`io::Error`] wraps.
fn cause<'e>(error: &'e (dyn Error + 'static)) -> Option<&'e (dyn Error + 'static)> {
    match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as _),
        None => error.source(),
    }
}

/// The outer errors only say that a request failed.
fn root_cause<'e>(error: &'e (dyn Error + 'static)) -> &'e dyn Error {
    cause(error).map_or(error, root_cause)
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::response::Redirect;
    use axum::routing::get;
    use tokio::net::TcpListener;
    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test]
    async fn redirects_are_not_followed_bodies_are_bounded_and_errors_omit_the_url() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let routes = Router::new()
            .route("/moved", get(async || Redirect::temporary("/text")))
            .route("/text", get(async || "12345"));
        let mut server = JoinSet::from_iter([axum::serve(listener, routes).into_future()]);
        let client = || builder(trusting(RootCertStore::empty())).build().expect("a client");
        let send = |path: &str| client().get(format!("http://{address}{path}")).send();
        let text = async || send("/text").await.expect("a response");

        assert_eq!(send("/moved").await.expect("a response").status(), 307);
        assert_eq!(read_body(text().await, 5).await.expect("it fits"), b"12345");
        assert!(matches!(read_body(text().await, 4).await, Err(HttpError::TooLong { .. })));

        server.shutdown().await;
        let error = HttpError::from(send("/secret").await.expect_err("the port is closed"));
        assert!(error.to_string().contains("refused"), "{error}");
        assert!(error.causes().all(|cause| !cause.to_string().contains("secret")));
    }
}
