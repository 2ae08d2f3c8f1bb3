//! A new coordinator that dies at a chosen moment while it is added.

use std::sync::atomic::{AtomicBool, Ordering};

use outrider_proto::role::Role;
use outrider_proto::rpc::RaftMessage;
use outrider_proto::rpc::raft_server::{Raft, RaftServer};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use crate::fabric::Fabric;

/// The moment at which the new coordinator stops to acknowledge entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dies {
    /// It is a member, and has not caught up.
    AsLearner,
    /// The change that gives it a vote has begun, and needs its acknowledgement.
    BeforeItsVoteCounts,
}

/// Answers like a coordinator that waits to be added.
pub(crate) struct Newcomer {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Newcomer {
    /// Starts it at a new address, which the fabric's configurations list from now on.
    pub(crate) async fn start(fabric: &mut Fabric, id: u64, dies: Dies) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bound");
        fabric.reserve(id, listener.local_addr().expect("bound"));
        let identity = fabric.identity(Role::Coordinator, &format!("c{id}"));
        let mut server = Server::builder().tls_config(identity.tonic_server_tls()).expect("TLS");
        let dead = AtomicBool::new(dies == Dies::AsLearner);
        let server = server.add_service(RaftServer::new(Answers { id, dies, dead }));
        let stop = CancellationToken::new();
        let stopped = stop.clone().cancelled_owned();
        let task = tokio::spawn(async move {
            let incoming = TcpIncoming::from(listener);
            server.serve_with_incoming_shutdown(incoming, stopped).await.expect("serves");
        });
        Self { stop, task }
    }

    /// Frees the address for the real coordinator.
    pub(crate) async fn end(self) {
        self.stop.cancel();
        self.task.await.expect("no panic");
    }
}

struct Answers {
    id: u64,
    dies: Dies,
    dead: AtomicBool,
}

fn answer(body: &Value) -> Result<Response<RaftMessage>, Status> {
    Ok(Response::new(RaftMessage { version: 1, body: body.to_string().into_bytes() }))
}

fn dead<T>() -> Result<T, Status> {
    Err(Status::unavailable("this coordinator has just died"))
}

#[tonic::async_trait]
impl Raft for Answers {
    async fn observe(&self, _: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let ready = self.dies == Dies::BeforeItsVoteCounts;
        answer(&json!({ "id": self.id, "level": u32::MAX, "takes_part": ready }))
    }

    async fn append(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let body: Value = serde_json::from_slice(&request.into_inner().body).expect("JSON");
        let gives_a_vote = |entry: &Value| {
            let configs = entry["payload"]["Membership"]["configs"].as_array();
            configs.is_some_and(|configs| configs.len() > 1)
        };
        if body["entries"].as_array().expect("entries").iter().any(gives_a_vote) {
            self.dead.store(true, Ordering::SeqCst);
        }
        if self.dead.load(Ordering::SeqCst) { dead() } else { answer(&json!({ "Ok": "Success" })) }
    }

    async fn vote(&self, _: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        dead()
    }

    async fn install_snapshot(
        &self,
        _: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        dead()
    }

    async fn standing(&self, _: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        dead()
    }

    async fn take_over(&self, _: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        dead()
    }
}
