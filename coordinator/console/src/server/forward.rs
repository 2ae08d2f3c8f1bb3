//! Forwards requests from a follower to the leader, and streams the answers back, including events.
//!
//! The leader authorizes the caller: sessions and tokens are in the replicated state, and the
//! leader counts failed logins.

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;
use futures::StreamExt;
use outrider_coordinator::leader::Leader;
use outrider_proto::error_code::NO_LEADER;
use outrider_proto::rpc;
use outrider_proto::rpc::passing_client::PassingClient;
use parking_lot::Mutex;
use tonic::Status;
use tonic::transport::Channel;

use crate::api;
use crate::error::{ApiError, ApiResult};

/// The leader counts as lost if it does not start to answer within this time. The slowest call
/// surveys every host. A plan gets the time of its hosts in addition.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// Headers that apply to a single connection only.
const HOP_BY_HOP: [HeaderName; 4] =
    [header::CONNECTION, header::TRANSFER_ENCODING, header::CONTENT_LENGTH, header::UPGRADE];

/// The connection to the leader, with its address and the expiry of the certificate that it uses.
/// It is established on use.
#[derive(Default)]
pub(super) struct Forwarder(Mutex<Option<(String, i64, Channel)>>);

impl Forwarder {
    /// Forwards a request to the leader at `address`.
    pub(super) async fn forward(
        &self,
        own: &Leader,
        address: &str,
        parts: &Parts,
        body: &Bytes,
        from: &str,
    ) -> ApiResult<Response> {
        let lost = |why: String| {
            let text = format!(
                "the leading coordinator ({address}) does not answer: {why}; check whether the \
                 change was made before you repeat it"
            );
            ApiError::new(&NO_LEADER, text).retry_after(2)
        };
        let request = rpc::PassRequest {
            method: parts.method.to_string(),
            uri: parts.uri.path_and_query().map_or_else(String::new, ToString::to_string),
            headers: to_wire(&parts.headers),
            body: body.to_vec(),
            from: from.to_owned(),
        };
        let channel = self.channel(own, address).map_err(|error| lost(error.to_string()))?;
        let call = async {
            let mut answer = PassingClient::new(channel).pass(request).await?.into_inner();
            let first = answer.message().await?;
            Ok::<_, Status>((first.ok_or_else(|| Status::unavailable("an empty answer"))?, answer))
        };
        let route =
            api::routes().find(|route| route.serves(parts.method.as_str(), parts.uri.path()));
        let timeout = ANSWER_TIMEOUT + route.map_or(Duration::ZERO, |route| route.wait);
        let (first, rest) = match tokio::time::timeout(timeout, call).await {
            Ok(Ok(answered)) => answered,
            Ok(Err(status)) => return Err(lost(status.message().to_owned())),
            Err(_) => return Err(lost(format!("timed out after {} s", timeout.as_secs()))),
        };
        let status =
            u16::try_from(first.status).ok().and_then(|code| StatusCode::from_u16(code).ok());
        let beginning = futures::stream::iter([Ok(Bytes::from(first.body))]);
        let rest = rest.map(|part| part.map(|part| Bytes::from(part.body)));
        let mut response = Response::new(Body::from_stream(beginning.chain(rest)));
        *response.status_mut() = status.unwrap_or(StatusCode::BAD_GATEWAY);
        *response.headers_mut() = from_wire(first.headers);
        Ok(response)
    }

    fn channel(&self, own: &Leader, address: &str) -> Result<Channel, tonic::transport::Error> {
        let mut open = self.0.lock();
        let expiry = own.member().certificate_end();
        if let Some((to, by, channel)) = &*open
            && to == address
            && *by == expiry
        {
            return Ok(channel.clone());
        }
        let channel = own.member().connect(address)?;
        *open = Some((address.to_owned(), expiry, channel.clone()));
        Ok(channel)
    }
}

pub(super) fn to_wire(headers: &HeaderMap) -> Vec<rpc::Header> {
    let passed = headers.iter().filter(|(name, _)| !HOP_BY_HOP.contains(name));
    passed
        .map(|(name, value)| rpc::Header {
            name: name.to_string(),
            value: value.as_bytes().to_vec(),
        })
        .collect()
}

pub(super) fn from_wire(headers: Vec<rpc::Header>) -> HeaderMap {
    let parsed = headers.into_iter().filter_map(|header| {
        let name = HeaderName::from_bytes(header.name.as_bytes()).ok()?;
        Some((name, HeaderValue::from_bytes(&header.value).ok()?))
    });
    let mut headers = HeaderMap::new();
    for (name, value) in parsed {
        headers.append(name, value);
    }
    headers
}
