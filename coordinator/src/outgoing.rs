//! Connections to other servers: webhooks, mail servers, token endpoints and the identity provider.

mod proxy;
mod stream;
mod trust;

use std::fmt::Display;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use tokio::net::TcpStream;
use url::{Position, Url};

use crate::config::ProxyConfig;
pub use proxy::Proxy;
pub use stream::Stream;
pub use trust::Trust;

/// Longest response, bytes.
const MAX_RESPONSE: usize = 1 << 20;
/// Longest pause that a server can ask for. An alarm must not wait for days because of a wrong clock.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);

fn text(error: impl Display) -> String {
    error.to_string()
}

/// Reads a password or key from a file that the configuration names, without trailing white space.
pub fn read_secret(path: &Path) -> Result<String, String> {
    let secret = outrider_process::io::text::read(path);
    let secret = secret.map_err(|e| format!("cannot read {}: {e}", path.display()))?;
    Ok(secret.trim_ascii_end().to_owned())
}

/// The host of a URL, without the brackets of an IPv6 address.
fn host_of(url: &Url) -> &str {
    url.host_str().unwrap_or_default().trim_matches(['[', ']'])
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Whether secrets may be sent to this URL: it is encrypted, or on this machine.
pub fn is_confidential(url: &Url) -> bool {
    url.scheme() == "https" || url.scheme() == "http" && is_loopback(host_of(url))
}

/// Basic authentication with the user of a URL, if it has one. `password` replaces the URL's.
fn basic_auth(url: &Url, password: Option<&str>) -> Option<HeaderValue> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let decoded = |part: &str| percent_decode_str(part).collect::<Vec<u8>>();
    let password = password.map_or_else(|| decoded(url.password().unwrap_or_default()), Vec::from);
    let pair = [decoded(url.username()), password].join(&b':');
    HeaderValue::try_from(format!("Basic {}", BASE64_STANDARD.encode(pair))).ok()
}

pub async fn connect(host: &str, port: u16) -> Result<Stream, String> {
    Ok(Stream::new(TcpStream::connect((host, port)).await.map_err(text)?))
}

/// Sends a request to the server that its URI names. Redirects are not followed. The caller limits
/// the time.
///
/// # Errors
/// A clause that says why there is no response.
pub async fn call(
    request: Request<Vec<u8>>,
    trust: Trust<'_>,
    proxy: &ProxyConfig,
) -> Result<Response<Vec<u8>>, String> {
    let url = Url::parse(&request.uri().to_string()).ok();
    let url = url.filter(|url| matches!(url.scheme(), "http" | "https"));
    let url = url.ok_or("its url begins with neither https:// nor http://")?;
    let (host, port) = (host_of(&url), url.port_or_known_default().unwrap_or_default());
    let encrypted = url.scheme() == "https";
    let proxy = Proxy::select(proxy, encrypted, host, port)?;

    let (mut parts, body) = request.into_parts();
    let authority = &url[Position::BeforeHost..Position::AfterPort];
    let mut target = parts.uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
    let headers = &mut parts.headers;
    headers.insert(header::HOST, HeaderValue::from_str(authority).map_err(text)?);
    headers.insert(header::CONTENT_LENGTH, HeaderValue::from(body.len()));
    let agent = concat!("outrider/", env!("CARGO_PKG_VERSION"));
    headers.insert(header::USER_AGENT, HeaderValue::from_static(agent));
    if let Some(credentials) = basic_auth(&url, None) {
        headers.entry(header::AUTHORIZATION).or_insert(credentials);
    }
    let stream = match &proxy {
        None => connect(host, port).await?,
        Some(proxy) if encrypted => proxy.tunnel(host, port).await?,
        // Proxies commonly allow tunnels to port 443 only.
        Some(proxy) => {
            target = format!("http://{authority}{target}");
            proxy.authorize(headers);
            proxy.connect().await?
        }
    };
    let stream = if encrypted { trust.encrypt(stream, host).await? } else { stream };
    parts.uri = target.parse().map_err(text)?;
    let response = exchange(stream, Request::from_parts(parts, Body::from(body))).await?;
    match proxy {
        Some(proxy) if response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED => {
            Err(proxy.refusal(response.status()))
        }
        _ => Ok(response),
    }
}

async fn exchange(stream: Stream, request: Request<Body>) -> Result<Response<Vec<u8>>, String> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(text)?;
    // The future owns the sender, because the connection ends when the sender is dropped.
    let response = async move {
        let (parts, body) = sender.send_request(request).await.map_err(text)?.into_parts();
        let body = to_bytes(Body::new(body), MAX_RESPONSE).await;
        let body = body.map_err(|error| format!("its answer cannot be read: {error}"))?;
        Ok(Response::from_parts(parts, body.to_vec()))
    };
    let (response, _) = tokio::join!(response, connection);
    response
}

/// The pause that a response asks for in `Retry-After`, as seconds or as a date.
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let value = |name| Some(headers.get(name)?.to_str().ok()?.trim());
    let date = |text| Some(jiff::fmt::rfc2822::parse(text).ok()?.timestamp());
    let asked = value(header::RETRY_AFTER)?;
    let seconds =
        asked.parse::<f64>().ok().filter(|seconds| seconds.is_finite()).or_else(|| {
            // The server's own date makes the result independent of this machine's clock.
            let now = value(header::DATE).and_then(date).unwrap_or_else(jiff::Timestamp::now);
            Some(date(asked)?.duration_since(now).as_secs_f64())
        })?;
    Some(Duration::from_secs_f64(seconds.ceil().clamp(1.0, MAX_RETRY_AFTER.as_secs_f64())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_read_as_seconds_or_as_a_date_and_is_bounded() {
        let seconds = |asked: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::DATE, HeaderValue::from_static("Sat, 26 Dec 2026 08:00:00 GMT"));
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static(asked));
            retry_after(&headers).map(|pause| pause.as_secs())
        };
        assert_eq!(["120", "1.2", "0", "-5", "1e300"].map(seconds), [120, 2, 1, 1, 3600].map(Some));
        assert_eq!(seconds("Sat, 26 Dec 2026 08:01:30 GMT"), Some(90));
        assert_eq!(seconds("Fri, 25 Dec 2026 08:00:00 GMT"), Some(1));
        assert_eq!(["soon", "NaN", ""].map(seconds), [None; 3]);
    }
}
