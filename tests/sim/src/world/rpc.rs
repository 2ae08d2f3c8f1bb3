//! gRPC over the simulated network. The generated clients call a coordinator's services directly, so
//! messages are encoded as always, and there is no HTTP/2 or TLS.

use std::rc::Rc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use futures::{Stream, StreamExt};
use outrider_coordinator::access::actor::{Actor, acting};
use outrider_coordinator::api::operator::OperatorService;
use outrider_process::identity::PeerName;
use outrider_proto::role::Role;
use outrider_raft::caller::InProcessCaller;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::World;
use super::coordinators::Server;
use super::operator::OPERATOR;
use crate::storage::{Delivery, Links};

/// How long a caller waits for an answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Time until both ends notice that a connection has stopped working.
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// One method of a generated client.
pub(super) type Method<Q, A> =
    fn(Routes, Request<Q>) -> LocalBoxFuture<'static, Result<Response<A>, Status>>;

macro_rules! method {
    ($client:ident :: $name:ident) => {
        |routes, request| Box::pin(async move { $client::new(routes).$name(request).await })
    };
}
pub(super) use method;

/// Messages from the leader. It ends with the connection.
pub(super) type Downlink<T> = mpsc::UnboundedReceiver<Result<T, Status>>;

fn unreachable() -> Status {
    Status::unavailable("no leader answers")
}

impl World {
    fn request<Q>(&self, (role, name): (Role, &str), message: Q) -> Request<Q> {
        let fabric = self.coordinators.fabric().to_string();
        let peer = PeerName { fabric, role, name: name.to_owned() };
        let mut request = Request::new(message);
        request.extensions_mut().insert(InProcessCaller { peer });
        request
    }

    fn leader_for(&self, from: &str) -> Result<Server, Status> {
        self.coordinators.leader(|name| self.network.answers(from, name)).ok_or_else(unreachable)
    }

    /// Runs an operation on a leader, as the HTTP API does. The faults of the network spare operators,
    /// so that their commands keep the order of the story.
    pub(super) async fn ask<A: 'static>(
        &self,
        operation: impl AsyncFnOnce(OperatorService) -> Result<A, Status> + 'static,
    ) -> Result<A, Status> {
        let server = self.leader_for(OPERATOR)?;
        let operator = server.operator.on_behalf_of(OPERATOR.to_owned());
        let actor = Actor { name: format!("operator/{OPERATOR}"), ..Actor::default() };

        let call = Box::pin(async move {
            sleep(Duration::ZERO).await;
            operator.confirm_leadership().await?;
            acting(actor, operation(operator)).await
        });
        let answer = spawn_local(server.ended.run_until_cancelled_owned(call)).await;
        answer.ok().flatten().ok_or_else(unreachable)?
    }

    /// Calls a leader. The request may arrive late or twice, and the answer may be lost.
    pub(super) async fn call<Q: Clone + 'static, A: 'static>(
        &self,
        caller: (Role, &str),
        method: Method<Q, A>,
        message: Q,
    ) -> Result<A, Status> {
        let (from, server) = (caller.1, self.leader_for(caller.1)?);
        let deliver = |delay| {
            let (server, request) = (server.clone(), self.request(caller, message.clone()));
            spawn_local(async move {
                sleep(delay).await;
                server.ended.run_until_cancelled(method(server.routes, request)).await
            })
        };
        let exchange = async {
            let answer = match self.network.delivery(from, &server.name) {
                Delivery::Lost => return None,
                Delivery::After(delay) => deliver(delay),
                Delivery::Twice(first, second) => (deliver(first), deliver(second)).0,
            };
            let answer = answer.await.ok().flatten()?;
            self.carry(&server.name, from).await.then_some(answer)
        };
        let answer = timeout(CALL_TIMEOUT, exchange).await.ok().flatten();
        answer.ok_or_else(unreachable)?.map(Response::into_inner)
    }

    /// Waits for as long as a message on a connection takes. False if the connection has broken.
    async fn carry(&self, from: &str, to: &str) -> bool {
        let (delay, arrives) = match self.network.delivery(from, to) {
            Delivery::After(delay) | Delivery::Twice(delay, _) => (delay, true),
            Delivery::Lost => (PING_TIMEOUT, false),
        };
        sleep(delay).await;
        arrives
    }

    /// Opens a stream to a leader. Its messages stay in order, and a lost one ends it.
    pub(super) async fn attach<U: 'static, D: 'static>(
        self: &Rc<Self>,
        caller: (Role, &str),
        method: Method<UnboundedReceiverStream<U>, Streaming<D>>,
        up: impl Stream<Item = U> + Unpin + 'static,
    ) -> Result<Downlink<D>, Status> {
        let Server { name, routes, ended, .. } = self.leader_for(caller.1)?;
        let (to_server, arriving) = mpsc::unbounded_channel();
        let request = self.request(caller, UnboundedReceiverStream::new(arriving));
        let (accept, accepted) = oneshot::channel();
        let (world, from) = (Rc::clone(self), caller.1.to_owned());
        spawn_local(async move {
            let downwards = async {
                let (to_client, downlink) = mpsc::unbounded_channel();
                match method(routes, request).await {
                    Ok(down) => {
                        let _ = accept.send(Ok(downlink));
                        world.forward(down.into_inner(), &to_client, (&name, &from)).await;
                    }
                    Err(status) => drop(accept.send(Err(status))),
                }
            };
            tokio::select! {
                () = world.forward(up, &to_server, (&from, &name)) => {}
                () = downwards => {}
                () = ended.cancelled() => {}
            }
        });
        accepted.await.map_err(|_| unreachable())?
    }

    async fn forward<T>(
        &self,
        messages: impl Stream<Item = T> + Unpin,
        receiver: &mpsc::UnboundedSender<T>,
        (from, to): (&str, &str),
    ) {
        // What was sent together travels together.
        let mut packets = messages.ready_chunks(64);
        while let Some(packet) = packets.next().await {
            if !self.carry(from, to).await || packet.into_iter().any(|m| receiver.send(m).is_err())
            {
                return;
            }
        }
    }
}
