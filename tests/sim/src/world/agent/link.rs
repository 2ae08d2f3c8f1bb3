//! Carries the agent's stream and its calls to a leader over the simulated network.

use std::rc::Rc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::LocalBoxFuture;
use futures::{FutureExt, StreamExt};
use outrider_node::agent::{LeaderLink, LeaderMessages};
use outrider_node::coordinator_client::{Coordinator, CoordinatorError, classify};
use outrider_proto::role::Role;
use outrider_proto::rpc::agent_client::AgentClient;
use outrider_proto::{error_code, rpc, status};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status};

use super::Agent;
use crate::world::rpc::{Method, method};
use crate::world::vms::LONG_RESTORE_RATE;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a call looks for a leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

type LocalTask = Box<dyn FnOnce(Rc<Agent>) -> LocalBoxFuture<'static, ()> + Send>;

/// The product's tasks are `Send` and the world is not, so they hand it their work.
pub(super) struct Link(mpsc::UnboundedSender<LocalTask>);

impl Link {
    pub(super) fn start(agent: Rc<Agent>) -> Self {
        let (sender, mut tasks) = mpsc::unbounded_channel::<LocalTask>();
        Rc::clone(&agent).spawn(async move {
            while let Some(task) = tasks.recv().await {
                agent.spawn(task(Rc::clone(&agent)));
            }
        });
        Self(sender)
    }

    /// Never returns after the process has ended.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(Rc<Agent>) -> LocalBoxFuture<'static, T> + Send + 'static,
    ) -> T {
        let (done, result) = oneshot::channel();
        let task = |agent| work(agent).map(|result| drop(done.send(result))).boxed_local();
        self.0.send(Box::new(task)).ok();
        let Ok(result) = result.await else { return std::future::pending().await };
        result
    }

    /// Repeats the call while no leader answers it.
    async fn call<Q: Clone + Send + 'static, A: Send + 'static>(
        &self,
        method: Method<Q, A>,
        request: Q,
    ) -> Result<A, CoordinatorError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let request = request.clone();
            let call = move |agent: Rc<Agent>| {
                async move { agent.world.call((Role::Node, &agent.host.name), method, request).await }.boxed_local()
            };
            match self.run(call).await {
                Err(error) if lacks_leader(&error) && Instant::now() < deadline => {
                    sleep(RETRY_INTERVAL).await;
                }
                answer => return answer.map_err(|error| classify("answer a job", &error)),
            }
        }
    }

    /// Shows a message to the observer, which may change it.
    async fn observe<T: Send + 'static>(&self, mut message: T, look: fn(&Agent, &mut T)) -> T {
        let look = move |agent: Rc<Agent>| {
            look(&agent, &mut message);
            std::future::ready(message).boxed_local()
        };
        self.run(look).await
    }
}

fn lacks_leader(error: &Status) -> bool {
    error.code() == Code::Unavailable
        || status::detail(error).is_some_and(|detail| detail.code == error_code::NOT_LEADER.code)
}

#[async_trait]
impl LeaderLink for Link {
    async fn attach(&self, up: mpsc::Receiver<rpc::AgentUp>) -> Result<LeaderMessages, Status> {
        self.run(|agent| agent.attach(up).boxed_local()).await
    }

    /// The network finds a leader for each stream.
    fn stream_ended(&self, _failure: &Status) {}

    fn target(&self) -> String {
        "the simulated leader".to_owned()
    }
}

impl Agent {
    async fn attach(
        self: Rc<Self>,
        mut up: mpsc::Receiver<rpc::AgentUp>,
    ) -> Result<LeaderMessages, Status> {
        let ((uplink, mut added), agent) = (mpsc::unbounded_channel(), Rc::clone(&self));
        self.uplink.replace(Some(uplink));
        let up = futures::stream::poll_fn(move |task| {
            let own = up.poll_recv(task);
            if own.is_ready() { own } else { added.poll_recv(task) }
        });
        let up = up.inspect(move |message| agent.observe_sent(message));
        let mut down = self
            .world
            .attach((Role::Node, &self.host.name), method!(AgentClient::attach), up)
            .await?;
        let (to_agent, messages) = mpsc::unbounded_channel();
        Rc::clone(&self).spawn(async move {
            while let Some(mut message) = down.recv().await {
                match message.as_mut().ok().and_then(|message| message.what.as_mut()) {
                    Some(rpc::agent_down::What::Lease(lease)) => self.observe_lease(lease),
                    Some(rpc::agent_down::What::Welcome(welcome)) if self.world.shape.long_jobs => {
                        welcome.bandwidth.get_or_insert_default().restores = LONG_RESTORE_RATE;
                    }
                    _ => {}
                }
                // An agent that has stopped listening has also ended the stream.
                to_agent.send(message).ok();
            }
        });
        Ok(UnboundedReceiverStream::new(messages).boxed())
    }
}

#[async_trait]
impl Coordinator for Link {
    async fn record_duty(
        &self,
        request: rpc::RecordDutyRequest,
    ) -> Result<rpc::Duty, CoordinatorError> {
        self.call(method!(AgentClient::record_duty), request)
            .await
            .map(|reply| reply.duty.expect("a cleanup task"))
    }

    async fn update_duty(
        &self,
        request: rpc::UpdateDutyRequest,
    ) -> Result<rpc::Duty, CoordinatorError> {
        self.call(method!(AgentClient::update_duty), request)
            .await
            .map(|reply| reply.duty.expect("a cleanup task"))
    }

    async fn fold_claims(
        &self,
        request: rpc::FoldClaimsRequest,
    ) -> Result<rpc::FoldClaimsReply, CoordinatorError> {
        self.call(method!(AgentClient::fold_claims), request).await
    }

    async fn commit(
        &self,
        request: rpc::CommitRequest,
    ) -> Result<rpc::CommitReply, CoordinatorError> {
        let request = self.observe(request, Agent::observe_commit).await;
        let reply = self.call(method!(AgentClient::commit), request).await?;
        Ok(self.observe(reply, |agent, reply| agent.observe_outcome(reply)).await)
    }

    async fn bind(&self, request: rpc::BindRequest) -> Result<rpc::BindReply, CoordinatorError> {
        self.call(method!(AgentClient::bind), request).await
    }

    async fn ask(&self, request: rpc::AskRequest) -> Result<rpc::AskReply, CoordinatorError> {
        self.call(method!(AgentClient::ask), request).await
    }

    async fn raise_incarnation(
        &self,
        request: rpc::RaiseIncarnationRequest,
    ) -> Result<u64, CoordinatorError> {
        self.call(method!(AgentClient::raise_incarnation), request)
            .await
            .map(|reply| reply.incarnation)
    }

    async fn relay(&self, request: rpc::RelayRequest) -> Result<rpc::RelayReply, CoordinatorError> {
        self.call(method!(AgentClient::relay), request).await
    }

    async fn offer_restore(
        &self,
        request: rpc::OfferRestoreRequest,
    ) -> Result<(), CoordinatorError> {
        self.call(method!(AgentClient::offer_restore), request).await.map(drop)
    }

    async fn store_way_back(
        &self,
        request: rpc::StoreWayBackRequest,
    ) -> Result<rpc::StoreWayBackReply, CoordinatorError> {
        self.call(method!(AgentClient::store_way_back), request).await
    }

    async fn finish(&self, request: rpc::FinishRequest) -> Result<(), CoordinatorError> {
        let request = self.observe(request, |agent, request| agent.observe_finish(request)).await;
        self.call(method!(AgentClient::finish), request).await.map(drop)
    }
}
