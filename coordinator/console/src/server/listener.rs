//! Accepts connections of browsers and scripts.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderValue, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use outrider_coordinator::config::{CONSOLE_PORT, Config};
use outrider_process::net::ports::{self, BindError};
use outrider_process::runtime::tasks::TaskSpawner;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tower::Service;

use super::site::Site;

/// Name of the address in the configuration.
const SETTING: &str = "[console] listen";
/// Maximum number of connections. A browser keeps one or two.
const MAX_CONNECTIONS: usize = 1_000;
/// Time limit for the TLS handshake, so that a stalled client does not hold a connection open.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for the head of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of HTTP/2 pings. They detect browsers that disappeared.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of concurrent calls per connection.
const MAX_STREAMS: u32 = 64;
/// First byte of a TLS handshake.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// Binds the console's port. If no address is configured and the default port is in use, the
/// coordinator runs without a console.
///
/// # Errors
/// [`BindError`] for a configured address.
pub(crate) async fn bind(config: &Config) -> Result<Option<TcpListener>, BindError> {
    if !config.console.enabled {
        return Ok(None);
    }
    if let Some(address) = config.console.listen {
        return ports::bind_tcp(address, SETTING).await.map(Some);
    }
    match ports::bind_tcp(SocketAddr::new(config.listen.ip(), CONSOLE_PORT), SETTING).await {
        Ok(listener) => Ok(Some(listener)),
        Err(error) => {
            tracing::warn!(%error, "this coordinator has no console");
            Ok(None)
        }
    }
}

/// Binds the default port on localhost, too, if `main` is on another address and the port is free.
/// A configured address stays the only one.
pub(crate) async fn bind_loopback(
    config: &Config,
    main: Option<&TcpListener>,
) -> Option<TcpListener> {
    let ip = main?.local_addr().ok()?.ip();
    if config.console.listen.is_some() || ip.is_loopback() || ip.is_unspecified() {
        return None;
    }
    let bound = ports::bind_tcp((Ipv4Addr::LOCALHOST, CONSOLE_PORT).into(), SETTING).await;
    bound.inspect_err(|error| tracing::info!(%error, "the console is not on localhost")).ok()
}

/// Serves connections until the future is dropped.
pub(crate) async fn serve(
    listener: TcpListener,
    tls: Arc<ServerConfig>,
    site: Site,
    tasks: TaskSpawner,
) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let acceptor = TlsAcceptor::from(tls);
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "a connection to the console was not accepted");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let (acceptor, site, stop) = (acceptor.clone(), site.clone(), tasks.token());
        tasks.spawn("console", async move {
            let _permit = permit;
            tokio::select! {
                () = stop.cancelled() => {}
                () = connection(stream, from, acceptor, site) => {}
            }
        });
    }
}

async fn connection(stream: TcpStream, from: SocketAddr, acceptor: TlsAcceptor, site: Site) {
    let mut first = [0];
    let peeked = tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await;
    if !matches!(peeked, Ok(Ok(1))) {
        return;
    }
    if first != [TLS_HANDSHAKE_BYTE] {
        return serve_http(stream, from, None).await;
    }
    let _ = stream.set_nodelay(true);
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => serve_http(stream, from, Some(site)).await,
        // Usually a browser that does not trust the certificate yet.
        Ok(Err(error)) => tracing::debug!(%error, %from, "no TLS with a client of the console"),
        Err(_) => tracing::debug!(%from, "a client of the console did not finish its handshake"),
    }
}

/// Serves HTTP on a connection. Without a site, the connection is unencrypted, and requests are
/// redirected to HTTPS.
async fn serve_http<S>(stream: S, from: SocketAddr, site: Option<Site>)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .max_concurrent_streams(MAX_STREAMS);
    let from_ip = from.ip().to_canonical().to_string();
    let service = TowerToHyperService::new(ConnectionService { site, from: from_ip });
    if let Err(error) = builder.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, %from, "a connection to the console ended early");
    }
}

/// Answers the requests of one connection.
#[derive(Clone)]
struct ConnectionService {
    site: Option<Site>,
    from: String,
}

impl<B> Service<Request<B>> for ConnectionService
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let Self { site, from } = self.clone();
        let request = with_host(request.map(Body::new));
        Box::pin(async move {
            Ok(match site {
                Some(site) => site.answer(request, from).await,
                None => to_https(&request),
            })
        })
    }
}

/// Copies the host of an HTTP/2 request from its URI to the `Host` header, so that handlers find it
/// in one place.
fn with_host(mut request: Request<Body>) -> Request<Body> {
    let host = request.uri().authority().map(|host| host.as_str().to_owned());
    if let Some(host) = host.and_then(|host| HeaderValue::from_str(&host).ok()) {
        request.headers_mut().entry(header::HOST).or_insert(host);
    }
    request
}

fn to_https(request: &Request<Body>) -> Response {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let Some(host) = host else { return StatusCode::BAD_REQUEST.into_response() };
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    let place = format!("https://{host}{path}");
    (StatusCode::TEMPORARY_REDIRECT, [(header::LOCATION, place)]).into_response()
}
