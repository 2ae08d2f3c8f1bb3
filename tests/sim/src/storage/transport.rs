//! Carries frames from the product's client to its handlers over the simulated network.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_process::identity::PeerName;
use outrider_proto::frame::{Frame, Space};
use outrider_proto::layout::StorageNode;
use outrider_proto::role::Role;
use outrider_storage::server::LocalSession;
use outrider_storage_client::session::{FrameConnection, Handshake};
use outrider_storage_client::transport::{ChunkSession, ChunkTransport, SessionRequest};
use outrider_storage_client::{Limits, TransportError};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::process::{Listener, Process};
use super::{Delivery, StorageTier};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A connection without an answer ends after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) struct Transport {
    tier: StorageTier,
    client: PeerName,
}

impl Transport {
    pub(super) fn new(tier: StorageTier, name: &str, role: Role) -> Self {
        let client = PeerName { fabric: tier.fabric.to_string(), role, name: name.to_owned() };
        Self { tier, client }
    }

    /// Never returns unless a node listens on this machine.
    async fn connect(&self, machine: &str) -> Link {
        let listener = self
            .tier
            .machines
            .lock()
            .get(machine)
            .and_then(|machine| machine.process.as_ref().and_then(Process::listener));
        let Some(listener) = listener else { return std::future::pending().await };
        Link(Arc::new(Connection {
            tier: self.tier.clone(),
            client: self.client.name.clone(),
            node: machine.to_owned(),
            server: LocalSession::new(self.client.clone()),
            ended: listener.closed.child_token(),
            listener,
        }))
    }
}

#[async_trait]
impl ChunkTransport for Transport {
    async fn open(
        &self,
        node: &StorageNode,
        opening: SessionRequest,
    ) -> Result<Arc<dyn ChunkSession>, TransportError> {
        let address = node.addresses.first().cloned().unwrap_or_default();
        let machine = address.split(':').next().unwrap_or_default();
        let (fabric, role) = (self.tier.fabric, self.client.role.into());
        let handshake = Handshake { fabric, role, node: &node.name, address: &address };
        let open =
            async { handshake.open(self.connect(machine).await, opening, Limits::default()).await };
        let opened = timeout(CONNECT_TIMEOUT, open).await;
        match opened {
            Ok(session) => Ok(Arc::new(session?)),
            Err(_) => {
                let (node, why) = (node.name.clone(), "no answer".to_owned());
                Err(TransportError::Unreachable { node, address, why })
            }
        }
    }
}

/// Returns when a message arrives, which may be never.
async fn travel(tier: &StorageTier, from: &str, to: &str) {
    match tier.links.udp_delivery(from, to) {
        Delivery::After(delay) | Delivery::Twice(delay, _) => sleep(delay).await,
        Delivery::Lost => std::future::pending().await,
    }
}

/// The client's end of a connection.
struct Link(Arc<Connection>);

struct Connection {
    tier: StorageTier,
    client: String,
    node: String,
    listener: Listener,
    server: LocalSession,
    ended: CancellationToken,
}

impl Connection {
    /// The node handles the request even if the client has given up by then.
    fn deliver(
        self: &Arc<Self>,
        delay: Duration,
        request: Vec<Frame>,
    ) -> oneshot::Receiver<Vec<Frame>> {
        let (this, (done, answer)) = (Arc::clone(self), oneshot::channel());
        let handle = async move {
            sleep(delay).await;
            let context = this.listener.context.upgrade()?;
            let is_state = matches!(request[0], Frame::PutNamed { space: Space::State, .. });
            let folder = is_state.then(|| context.store.dir().to_owned());
            let answer = this.server.answer(context, request).await;
            if let Some(folder) = folder {
                this.tier.oracle.state_written(&this.node, &folder);
            }
            done.send(answer).ok()
        };
        tokio::spawn(self.listener.closed.clone().run_until_cancelled_owned(Box::pin(handle)));
        answer
    }
}

impl FrameConnection for Link {
    type Answer = std::vec::IntoIter<Frame>;

    /// Returns when the whole answer has arrived.
    async fn send(&self, request: Vec<Frame>) -> Result<Self::Answer, TransportError> {
        let Connection { tier, client, node, ended, .. } = &*self.0;
        for frame in &request {
            if let Frame::Chunk { record, .. }
            | Frame::PutNamed { space: Space::Root, record, .. } = frame
            {
                tier.oracle.record_sent(record);
            }
        }
        // Keep-alive packets hold a connection open while its node waits for the disk.
        let disk = async {
            match request[0] {
                Frame::Barrier { .. } | Frame::PutNamed { .. } => tier.use_disk(node, true).await,
                Frame::Get { .. } | Frame::AskFingerprints { .. } | Frame::ListNamed { .. } => {
                    tier.use_disk(node, false).await;
                }
                _ => {}
            }
        };
        ended.run_until_cancelled(disk).await;
        let round_trip = async {
            let answer = match tier.links.udp_delivery(client, node) {
                Delivery::After(delay) => self.0.deliver(delay, request),
                Delivery::Twice(first, second) => {
                    drop(self.0.deliver(second, request.clone()));
                    self.0.deliver(first, request)
                }
                Delivery::Lost => std::future::pending().await,
            };
            let answer = answer.await.ok()?;
            travel(tier, node, client).await;
            Some(answer)
        };
        let Some(Ok(Some(answer))) =
            ended.run_until_cancelled(timeout(IDLE_TIMEOUT, round_trip)).await
        else {
            ended.cancel();
            let why = "the connection ended".to_owned();
            return Err(TransportError::Lost { node: node.clone(), why });
        };
        Ok(answer.into_iter())
    }

    async fn receive(
        &self,
        answer: &mut Self::Answer,
        expected: &'static str,
    ) -> Result<Frame, TransportError> {
        Ok(answer.next().unwrap_or_else(|| panic!("an answer ends before {expected}")))
    }

    fn is_closed(&self) -> bool {
        self.0.ended.is_cancelled()
    }

    fn close(&self) {
        self.0.ended.cancel();
    }
}
