//! The gRPC service that carries HTTP requests: those that followers forward, and those of the few
//! commands that use the HTTP API with the operator's certificate.

use axum::http::Request;
use axum::response::Response;
use futures::StreamExt;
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
use crate::http::dispatch::RequestOrigin;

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
        PassingServer::new(Self { site, tasks })
    }
}

#[tonic::async_trait]
impl Passing for TunnelService {
    type PassStream = ReceiverStream<Result<rpc::PassReply, Status>>;

    async fn pass(
        &self,
        request: tonic::Request<rpc::PassRequest>,
    ) -> Result<tonic::Response<Self::PassStream>, Status> {
        let by = caller(&request)?;
        let member = self.site.console.leader.member();
        if let Some(leader) = member.other_leader() {
            return Err(not_leader(leader));
        }
        // An operator's client waits out an election only if the refusal is a gRPC status.
        if by.is_some() && member.confirm_leadership().await.is_err() {
            return Err(not_leader(String::new()));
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
            Status::invalid_argument(format!(
                "the forwarded message is not an HTTP request: {error}"
            ))
        })?;
        let (parts, ()) = passed.into_parts();
        let origin = RequestOrigin { from: address.unwrap_or(r.from), stale: false, by };
        let response = self.site.answer_locally(parts, r.body.into(), origin).await;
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

/// The operator who makes a call by certificate. `None`: another coordinator forwards it.
fn caller<T>(request: &tonic::Request<T>) -> Result<Option<String>, Status> {
    match caller::require(request, Role::Operator) {
        Ok(operator) => Ok(Some(operator.to_string())),
        Err(_) => caller::require(request, Role::Coordinator).map(|_| None),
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
        for part in part.chunks(MAX_PART_BYTES) {
            let reply = rpc::PassReply { body: part.to_vec(), ..rpc::PassReply::default() };
            if sender.send(Ok(reply)).await.is_err() {
                return;
            }
        }
    }
}
