//! Forwards requests from a member that does not lead to the leader, and streams the answers back,
//! including events.
//!
//! The leader authorizes the caller: sessions and tokens are in the replicated state, and the
//! leader counts failed logins.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, header};
use axum::response::Response;
use futures::StreamExt;
use outrider_process::runtime::tasks::TaskSpawner;
use outrider_proto::error_code::NO_LEADER;
use outrider_proto::role::Role;
use outrider_proto::rpc;
use outrider_proto::rpc::passing_client::PassingClient;
use outrider_proto::rpc::passing_server::{Passing, PassingServer};
use outrider_proto::status::not_leader;
use outrider_raft::caller;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use crate::http::error::Failure;
use crate::server::site::Circumstances;
use crate::{Console, Site};

/// The leader counts as lost if it does not start to answer within this time. The slowest call
/// surveys every host.
const PATIENCE: Duration = Duration::from_secs(20);
/// Largest part of a body in one message, bytes.
const PART: usize = 256 << 10;
/// Number of parts that wait for a slow reader.
const WAITING: usize = 8;
/// Headers that apply to a single connection only.
const HOP: [HeaderName; 4] =
    [header::CONNECTION, header::TRANSFER_ENCODING, header::CONTENT_LENGTH, header::UPGRADE];

/// The connection to the leader. It is established on use.
#[derive(Default)]
pub(crate) struct Line(Mutex<Option<(String, i64, Channel)>>);

impl Console {
    /// The address of the leader, if another member leads.
    pub(crate) fn leading_elsewhere(&self) -> Option<String> {
        self.leader.member().other_leader()
    }

    fn channel(&self, address: &str) -> Result<Channel, tonic::transport::Error> {
        let mut line = self.line.0.lock().unwrap_or_else(PoisonError::into_inner);
        let certificate = self.leader.member().certificate_end();
        if let Some((to, by, channel)) = &*line
            && to == address
            && *by == certificate
        {
            return Ok(channel.clone());
        }
        let channel = self.leader.member().connect(address)?;
        *line = Some((address.to_owned(), certificate, channel.clone()));
        Ok(channel)
    }
}

/// Forwards a request to the leader.
pub(crate) async fn on(
    console: &Console,
    leader: &str,
    parts: &Parts,
    body: &Bytes,
    from: &str,
) -> Result<Response, Failure> {
    let lost = |why: String| {
        let text = format!("the coordinator that leads ({leader}) does not answer: {why}");
        Failure::new(&NO_LEADER, text).retry_after(2)
    };
    let request = rpc::PassRequest {
        method: parts.method.to_string(),
        uri: parts.uri.path_and_query().map_or_else(String::new, ToString::to_string),
        headers: to_wire(&parts.headers),
        body: body.to_vec(),
        from: from.to_owned(),
    };
    let channel = console.channel(leader).map_err(|error| lost(error.to_string()))?;
    let asked = async {
        let mut answer = PassingClient::new(channel).pass(request).await?.into_inner();
        let first = answer.message().await?;
        Ok::<_, Status>((first.ok_or_else(|| Status::unavailable("an empty answer"))?, answer))
    };
    let (first, rest) = match tokio::time::timeout(PATIENCE, asked).await {
        Ok(Ok(answered)) => answered,
        Ok(Err(status)) => return Err(lost(status.message().to_owned())),
        Err(_) => return Err(lost(format!("nothing came within {} s", PATIENCE.as_secs()))),
    };
    let status = u16::try_from(first.status).ok().and_then(|code| StatusCode::from_u16(code).ok());
    let beginning = futures::stream::iter([Ok(Bytes::from(first.body))]);
    let rest = rest.map(|part| part.map(|part| Bytes::from(part.body)));
    let mut response = Response::new(Body::from_stream(beginning.chain(rest)));
    *response.status_mut() = status.unwrap_or(StatusCode::BAD_GATEWAY);
    *response.headers_mut() = from_wire(first.headers);
    Ok(response)
}

fn to_wire(headers: &HeaderMap) -> Vec<rpc::Header> {
    let passed = headers.iter().filter(|(name, _)| !HOP.contains(name));
    passed
        .map(|(name, value)| rpc::Header {
            name: name.to_string(),
            value: value.as_bytes().to_vec(),
        })
        .collect()
}

fn from_wire(headers: Vec<rpc::Header>) -> HeaderMap {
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

/// The operator who makes a call by certificate. `None`: another coordinator forwards it.
fn caller<T>(request: &tonic::Request<T>) -> Result<Option<String>, Status> {
    match caller::require(request, Role::Operator) {
        Ok(operator) => Ok(Some(operator.to_string())),
        Err(_) => caller::require(request, Role::Coordinator).map(|_| None),
    }
}

/// The service that receives forwarded requests of other members, and those of operators who use
/// the HTTP API by their certificate.
pub(crate) struct PassingService {
    site: Site,
    tasks: TaskSpawner,
}

impl PassingService {
    pub(crate) fn server(site: Site, tasks: TaskSpawner) -> PassingServer<Self> {
        PassingServer::new(Self { site, tasks })
    }
}

#[tonic::async_trait]
impl Passing for PassingService {
    type PassStream = ReceiverStream<Result<rpc::PassReply, Status>>;

    async fn pass(
        &self,
        request: tonic::Request<rpc::PassRequest>,
    ) -> Result<tonic::Response<Self::PassStream>, Status> {
        let by = caller(&request)?;
        if let Some(leader) = self.site.console.leading_elsewhere() {
            return Err(not_leader(leader));
        }
        // Other coordinators name the client's address; an operator is the client.
        let address = request.remote_addr().filter(|_| by.is_some());
        let address = address.map(|address| address.ip().to_canonical().to_string());
        let r = request.into_inner();
        let mut passed = Request::builder().method(r.method.as_str()).uri(r.uri);
        if let Some(headers) = passed.headers_mut() {
            *headers = from_wire(r.headers);
        }
        let passed = passed.body(()).map_err(|error| {
            Status::invalid_argument(format!("what was passed on is not an HTTP request: {error}"))
        })?;
        let (parts, ()) = passed.into_parts();
        let circumstances = Circumstances { from: address.unwrap_or(r.from), stale: false, by };
        let response = self.site.here(parts, r.body.into(), circumstances).await;
        let (sender, receiver) = mpsc::channel(WAITING);
        let stop = self.tasks.token();
        self.tasks.spawn("pass", async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = sender.closed() => {}
                () = send(response, &sender) => {}
            }
        });
        Ok(tonic::Response::new(ReceiverStream::new(receiver)))
    }
}

/// Sends an answer part by part, until it ends or its reader is gone.
async fn send(response: Response, sender: &mpsc::Sender<Result<rpc::PassReply, Status>>) {
    let (parts, body) = response.into_parts();
    let head = rpc::PassReply {
        status: parts.status.as_u16().into(),
        headers: to_wire(&parts.headers),
        body: Vec::new(),
    };
    if sender.send(Ok(head)).await.is_err() {
        return;
    }
    let mut body = body.into_data_stream();
    while let Some(part) = body.next().await {
        let Ok(part) = part else {
            let _ = sender.send(Err(Status::data_loss("the answer broke off"))).await;
            return;
        };
        for part in part.chunks(PART) {
            let reply = rpc::PassReply { body: part.to_vec(), ..rpc::PassReply::default() };
            if sender.send(Ok(reply)).await.is_err() {
                return;
            }
        }
    }
}
