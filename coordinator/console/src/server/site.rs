//! Handles a request from its arrival to its answer.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use outrider_coordinator::leader::Leader;
use outrider_process::identity::Identity;
use outrider_process::runtime::tasks::TaskSpawner;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use crate::api::files::Files;
use crate::api::table;
use crate::guest_files::GuestFiles;
use crate::http::error::Failure;
use crate::server::forward;
use crate::{Console, ConsoleSetup, assets};

/// Longest body of a request, bytes.
pub(crate) const MAX_BODY: usize = 64 << 10;
/// Time limit for receiving a body.
const BODY_TIME: Duration = Duration::from_secs(10);
/// Header with the time since when the answer may be out of date, Unix milliseconds.
const STALE: HeaderName = HeaderName::from_static("x-outrider-stale-since");

/// Headers of every answer. They forbid loading content from other sites, running injected scripts,
/// and framing the console.
const HEADERS: [(HeaderName, &str); 5] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::X_FRAME_OPTIONS, "DENY"),
    (header::REFERRER_POLICY, "no-referrer"),
    (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
];

/// How a request reached its handler.
#[derive(Debug, Clone, Default)]
pub(crate) struct Circumstances {
    /// Address of the client.
    pub(crate) from: String,
    /// Answer from this member's state, even if it may be out of date.
    pub(crate) stale: bool,
    /// The operator who calls by certificate.
    pub(crate) by: Option<String>,
}

/// Marks an answer that failed because no leader answered. The request may then be answered from
/// this member's state.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Leaderless;

/// Everything that the console serves.
#[derive(Clone)]
pub(crate) struct Site {
    pub(crate) console: Arc<Console>,
    router: Router,
}

impl Site {
    pub(crate) fn new(
        leader: Arc<Leader>,
        files: Arc<dyn GuestFiles>,
        identity: Arc<Identity>,
        setup: ConsoleSetup,
        tasks: TaskSpawner,
    ) -> Self {
        let console = Arc::new(Console::new(leader, Files::new(files, identity), setup, tasks));
        let router = table::router().with_state(Arc::clone(&console));
        Self { console, router }
    }

    /// Sends changes to open pages until the token is cancelled.
    pub(crate) async fn watch(&self, stop: CancellationToken) {
        self.console.watch(stop).await;
    }

    /// Answers a request that arrived at this member.
    pub(crate) async fn arrived(&self, request: Request<Body>, from: String) -> Response {
        let mut response = if request.uri().path().starts_with("/api/") {
            let (parts, body) = request.into_parts();
            match read(body).await {
                Ok(body) => self.call(parts, body, from).await,
                Err(failure) => failure.into_response(),
            }
        } else {
            assets::get(&request)
        };
        for (name, value) in HEADERS {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn call(&self, parts: Parts, body: Bytes, from: String) -> Response {
        if let Some(leader) = self.console.leading_elsewhere() {
            match forward::on(&self.console, &leader, &parts, &body, &from).await {
                Ok(response) => return response,
                Err(failure) if parts.method != Method::GET => return failure.into_response(),
                Err(_) => {}
            }
        } else {
            let circumstances = Circumstances { from: from.clone(), ..Circumstances::default() };
            let response = self.here(parts.clone(), body.clone(), circumstances).await;
            let leaderless = response.extensions().get::<Leaderless>().is_some();
            if !leaderless || parts.method != Method::GET {
                return response;
            }
        }
        let circumstances = Circumstances { from, stale: true, by: None };
        let mut response = self.here(parts, body, circumstances).await;
        response.headers_mut().insert(STALE, HeaderValue::from(self.console.stale_since()));
        response
    }

    /// Answers from this member's own state.
    pub(crate) async fn here(
        &self,
        parts: Parts,
        body: Bytes,
        circumstances: Circumstances,
    ) -> Response {
        let mut request = Request::from_parts(parts, Body::from(body));
        request.extensions_mut().insert(circumstances);
        match self.router.clone().oneshot(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        }
    }
}

/// Reads the whole body. Fails if it is too long or too slow.
async fn read(body: Body) -> Result<Bytes, Failure> {
    match tokio::time::timeout(BODY_TIME, to_bytes(body, MAX_BODY)).await {
        Ok(Ok(body)) => Ok(body),
        Ok(Err(_)) => Err(Failure::bad_as(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("the body is longer than {MAX_BODY} bytes, or did not arrive whole"),
        )),
        Err(_) => Err(Failure::bad_as(
            StatusCode::REQUEST_TIMEOUT,
            format!("the body did not arrive within {} s", BODY_TIME.as_secs()),
        )),
    }
}
