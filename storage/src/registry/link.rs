//! How the registry reaches the leading coordinator.

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use outrider_process::net::leader::LeaderClient;
use outrider_proto::rpc;
use outrider_proto::rpc::storage_registry_client::StorageRegistryClient;
use tokio::sync::mpsc;
use tonic::Status;

/// Maximum size of a coordinator's message, bytes: enough for the manifests and groups of two
/// million recovery points.
const MAX_MESSAGE: usize = 72 << 20;

/// The leader's messages to a storage node.
pub type LeaderMessages = BoxStream<'static, Result<rpc::StorageDown, Status>>;

/// Opens streams to the leader.
pub trait LeaderLink: Send + Sync + 'static {
    /// Opens a stream that sends the messages of `up`.
    fn attach(
        &self,
        up: mpsc::Receiver<rpc::StorageUp>,
    ) -> BoxFuture<'_, Result<LeaderMessages, Status>>;

    /// Chooses the coordinator for the next attempt. Returns whether another one may answer
    /// differently.
    fn learn_from_stream(&self, failure: &Status) -> bool;

    /// The coordinator's address, for the log.
    fn target(&self) -> String;
}

impl LeaderLink for LeaderClient {
    fn attach(
        &self,
        up: mpsc::Receiver<rpc::StorageUp>,
    ) -> BoxFuture<'_, Result<LeaderMessages, Status>> {
        let up = futures::stream::unfold(up, |mut up| async move {
            up.recv().await.map(|message| (message, up))
        });
        self.open(|channel| async move {
            let client = StorageRegistryClient::new(channel);
            let down = client.max_decoding_message_size(MAX_MESSAGE).attach(up).await?;
            Ok(down.into_inner().boxed())
        })
        .boxed()
    }

    fn learn_from_stream(&self, failure: &Status) -> bool {
        Self::learn_from_stream(self, failure)
    }

    fn target(&self) -> String {
        Self::target(self)
    }
}
