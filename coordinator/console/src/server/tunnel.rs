//! The gRPC service that carries HTTP requests: those that followers forward, and those of the
//! command line, which calls with an operator's certificate.

use axum::http::{HeaderValue, Request};
use axum::response::Response;
use futures::StreamExt;
use outrider_api::RELEASE_HEADER;
use outrider_coordinator::api::operator::CallerCertificate;
use outrider_process::runtime::tasks::TaskSpawner;
use outrider_proto::role::Role;
use outrider_proto::rpc;
use outrider_proto::rpc::passing_server::{Passing, PassingServer};
use outrider_proto::status::not_leader;
use outrider_raft::caller;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::forward::{from_wire, to_wire};
use super::site::Site;
use crate::error::Transient;
use crate::http::dispatch::RequestOrigin;

/// Largest request. The commit of an import carries the receipts of all its windows.
const MAX_REQUEST_BYTES: usize = 96 << 20;
/// Largest part of a body in one message.
const MAX_PART_BYTES: usize = 256 << 10;
/// Parts that wait for a slow reader.
const MAX_QUEUED_PARTS: usize = 8;

/// The service that receives forwarded requests of other members, and those of operators who use
/// the HTTP API by their certificate.
pub(crate) struct TunnelService {
    site: Site,
    tasks: TaskSpawner,
}

impl TunnelService {
    pub(crate) fn server(site: Site, tasks: TaskSpawner) -> PassingServer<Self> {
        PassingServer::new(Self { site, tasks }).max_decoding_message_size(MAX_REQUEST_BYTES)
    }
}

#[tonic::async_trait]
impl Passing for TunnelService {
    type PassStream = ReceiverStream<Result<rpc::PassReply, Status>>;

    async fn pass(
        &self,
        request: tonic::Request<rpc::PassRequest>,
    ) -> Result<tonic::Response<Self::PassStream>, Status> {
        let certificate = operator_certificate(&request)?;
        if certificate.is_none()
            && let Some(leader) = self.site.console.leader.member().other_leader()
        {
            return Err(not_leader(leader));
        }

        // Other coordinators name the client's address; an operator is the client.
        let address = request.remote_addr().filter(|_| certificate.is_some());
        let address = address.map(|address| address.ip().to_canonical().to_string());
        let r = request.into_inner();
        let mut passed = Request::builder().method(r.method.as_str()).uri(r.uri);
        if let Some(headers) = passed.headers_mut() {
            *headers = from_wire(r.headers);
        }
        let passed = passed.body(()).map_err(|error| {
            Status::invalid_argument(format!(
                "the forwarded message is not an HTTP request: {error}"
            ))
        })?;
        let (parts, ()) = passed.into_parts();
        let is_operator = certificate.is_some();
        let origin = RequestOrigin { from: address.unwrap_or(r.from), stale: false, certificate };
        let mut response = self.site.answer_locally(parts, r.body.into(), origin).await;

        if is_operator {
            // The client follows the leader, and waits out an election, by the status.
            if let Some(Transient(status)) = response.extensions_mut().remove() {
                return Err(status);
            }
            let release = HeaderValue::from_static(env!("CARGO_PKG_VERSION"));
            response.headers_mut().insert(RELEASE_HEADER, release);
        }

        let (sender, receiver) = mpsc::channel(MAX_QUEUED_PARTS);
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

/// `None`: another coordinator forwards the call.
fn operator_certificate<T>(
    request: &tonic::Request<T>,
) -> Result<Option<CallerCertificate>, Status> {
    match caller::require(request, Role::Operator) {
        Ok(_) => Ok(CallerCertificate::by(request)),
        Err(refusal) => caller::require(request, Role::Coordinator).map(|_| None).or(Err(refusal)),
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
        let part = match part {
            Ok(part) => part,
            Err(error) => {
                let failure = Status::try_from_error(error.into_inner());
                let failure = failure.unwrap_or_else(|_| Status::data_loss("the answer broke off"));
                let _ = sender.send(Err(failure)).await;
                return;
            }
        };
        for part in part.chunks(MAX_PART_BYTES) {
            let reply = rpc::PassReply { body: part.to_vec(), ..rpc::PassReply::default() };
            if sender.send(Ok(reply)).await.is_err() {
                return;
            }
        }
    }
}
