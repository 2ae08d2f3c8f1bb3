//! Opens the agent's stream to the leader.

use async_trait::async_trait;
use futures::StreamExt;
use futures::stream::BoxStream;
use outrider_process::net::leader::LeaderClient;
use outrider_process::telemetry::propagate::InjectTrace;
use outrider_proto::rpc::agent_client::AgentClient;
use outrider_proto::rpc::{AgentDown, AgentUp};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// The leader's messages. The stream ends with the connection.
pub type LeaderMessages = BoxStream<'static, Result<AgentDown, Status>>;

/// The way to the leader: gRPC, or the network of a simulation.
#[async_trait]
pub trait LeaderLink: Send + Sync {
    /// Calls `Agent.Attach`. `up` begins with `Hello`.
    async fn attach(&self, up: mpsc::Receiver<AgentUp>) -> Result<LeaderMessages, Status>;

    /// Chooses the coordinator for the next stream, after one has ended or was refused.
    fn stream_ended(&self, failure: &Status);

    /// The presumed leader, for the log.
    fn target(&self) -> String;
}

#[async_trait]
impl LeaderLink for LeaderClient {
    async fn attach(&self, up: mpsc::Receiver<AgentUp>) -> Result<LeaderMessages, Status> {
        let down = self.open(|channel| async move {
            let mut client = AgentClient::with_interceptor(channel, InjectTrace);
            client.attach(ReceiverStream::new(up)).await
        });
        Ok(down.await?.into_inner().boxed())
    }

    fn stream_ended(&self, failure: &Status) {
        self.learn_from_stream(failure);
    }

    fn target(&self) -> String {
        Self::target(self)
    }
}
