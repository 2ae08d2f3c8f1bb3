//! HTTP calls to other servers: webhooks, and the identity provider.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::http::{HeaderValue, Request, Response, Uri, header};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Longest answer, bytes.
const LONGEST: usize = 1 << 20;

fn text(error: impl Display) -> String {
    error.to_string()
}

/// Reads a small text file that the configuration names, and returns it as UTF-8.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, String> {
    outrider_process::text::read(path)
        .map(String::into_bytes)
        .map_err(|e| format!("cannot read {}: {e}", path.display()))
}

/// Trusts the certificates in the file, or else those that browsers trust.
fn connector(ca_file: Option<&Path>) -> Result<TlsConnector, String> {
    let mut roots = RootCertStore::empty();
    match ca_file {
        Some(path) => {
            for certificate in CertificateDer::pem_slice_iter(&read(path)?) {
                roots.add(certificate.map_err(text)?).map_err(text)?;
            }
        }
        None => roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned()),
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(text)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(tls)))
}

/// Sends a request to the server that its URI names. Redirects are not followed. The caller limits
/// the time.
///
/// # Errors
/// A clause that says why there is no answer.
pub(crate) async fn call(
    request: Request<Vec<u8>>,
    ca_file: Option<&Path>,
) -> Result<Response<Vec<u8>>, String> {
    let uri = request.uri().clone();
    let host = uri.host().ok_or("its url names no host")?.trim_matches(['[', ']']).to_owned();
    let encrypted = match uri.scheme_str() {
        Some("https") => true,
        Some("http") => false,
        _ => return Err("its url begins with neither https:// nor http://".to_owned()),
    };
    let port = uri.port_u16().unwrap_or(if encrypted { 443 } else { 80 });
    let request = from_here(request, &uri)?;
    let stream = TcpStream::connect((host.as_str(), port)).await.map_err(text)?;
    if encrypted {
        let name = ServerName::try_from(host).map_err(text)?;
        exchange(connector(ca_file)?.connect(name, stream).await.map_err(text)?, request).await
    } else {
        exchange(stream, request).await
    }
}

/// The request as the server expects it: with a path and the header `Host`.
fn from_here(request: Request<Vec<u8>>, uri: &Uri) -> Result<Request<Body>, String> {
    let (mut parts, body) = request.into_parts();
    parts.uri = uri.path_and_query().map_or("/", |path| path.as_str()).parse().map_err(text)?;
    let authority = uri.authority().map(ToString::to_string).unwrap_or_default();
    let host = authority.rsplit('@').next().unwrap_or_default();
    parts.headers.insert(header::HOST, HeaderValue::from_str(host).map_err(text)?);
    parts.headers.insert(header::CONTENT_LENGTH, HeaderValue::from(body.len()));
    let agent = concat!("outrider/", env!("CARGO_PKG_VERSION"));
    parts.headers.insert(header::USER_AGENT, HeaderValue::from_static(agent));
    Ok(Request::from_parts(parts, Body::from(body)))
}

async fn exchange<S>(stream: S, request: Request<Body>) -> Result<Response<Vec<u8>>, String>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(text)?;
    // The future owns the sender, because the connection ends when the sender is dropped.
    let answer = async move {
        let (parts, body) = sender.send_request(request).await.map_err(text)?.into_parts();
        let body = to_bytes(Body::new(body), LONGEST).await;
        let body = body.map_err(|error| format!("its answer cannot be read: {error}"))?;
        Ok(Response::from_parts(parts, body.to_vec()))
    };
    let (answer, _) = tokio::join!(answer, connection);
    answer
}
