//! Carries requests to the product's handlers over the simulated network.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use outrider_process::identity::PeerName;
use outrider_proto::digest::{Digest, IdRange};
use outrider_proto::frame::{Frame, PROTOCOL_VERSION, Presence, Space};
use outrider_proto::ids::{ChunkId, LayoutEpoch, PgId};
use outrider_proto::layout::StorageNode;
use outrider_proto::record::Record;
use outrider_proto::role::Role;
use outrider_storage::server::LocalSession;
use outrider_storage_client::TransportError;
use outrider_storage_client::transport::{
    ChunkSession, ChunkTransport, NamedRecord, NamedStream, NumberedRecord, SessionInfo,
    SessionRequest, WindowHead,
};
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

    async fn connect(
        &self,
        node: &str,
        opening: SessionRequest,
    ) -> Result<Session, TransportError> {
        travel(&self.tier, &self.client.name, node).await;
        let listener = self.tier.machines.lock().get(node).and_then(|machine| {
            let listener = machine.process.as_ref().and_then(Process::listener)?;
            Some((listener.context.upgrade()?, listener))
        });
        let Some((context, listener)) = listener else { return std::future::pending().await };
        let opened =
            LocalSession::open(&context, self.client.clone(), opening.session, &opening.ticket);
        let info = SessionInfo {
            fabric: context.fabric,
            node: node.to_owned(),
            incarnation: context.store.incarnation(),
            layout_epoch: context.layout.borrow().epoch,
            version: PROTOCOL_VERSION,
        };
        drop(context);
        travel(&self.tier, node, &self.client.name).await;
        let server = opened.map_err(|(refusal, message)| TransportError::Refused {
            node: node.to_owned(),
            refusal,
            message,
        })?;
        let (tier, client, ended) =
            (self.tier.clone(), self.client.name.clone(), listener.closed.child_token());
        Ok(Session(Arc::new(Connection { tier, client, info, listener, server, ended })))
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
        match timeout(CONNECT_TIMEOUT, self.connect(machine, opening)).await {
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
    match tier.links.delivery(from, to) {
        Delivery::After(delay) | Delivery::Twice(delay, _) => sleep(delay).await,
        Delivery::Lost => std::future::pending().await,
    }
}

struct Session(Arc<Connection>);

struct Connection {
    tier: StorageTier,
    client: String,
    info: SessionInfo,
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
                this.tier.oracle.state_written(&this.info.node, &folder);
            }
            done.send(answer).ok()
        };
        tokio::spawn(self.listener.closed.clone().run_until_cancelled_owned(Box::pin(handle)));
        answer
    }
}

impl Session {
    async fn exchange(&self, request: Vec<Frame>) -> Result<Vec<Frame>, TransportError> {
        let Connection { tier, client, info, ended, .. } = &*self.0;
        let round_trip = async {
            let answer = match tier.links.delivery(client, &info.node) {
                Delivery::After(delay) => self.0.deliver(delay, request),
                Delivery::Twice(first, second) => {
                    drop(self.0.deliver(second, request.clone()));
                    self.0.deliver(first, request)
                }
                Delivery::Lost => std::future::pending().await,
            };
            let answer = answer.await.ok()?;
            travel(tier, &info.node, client).await;
            Some(answer)
        };
        let node = info.node.clone();
        let Some(Ok(Some(answer))) =
            ended.run_until_cancelled(timeout(IDLE_TIMEOUT, round_trip)).await
        else {
            ended.cancel();
            return Err(TransportError::Lost { node, why: "the connection ended".to_owned() });
        };
        match answer.last() {
            Some(Frame::Refused { refusal, message }) => {
                Err(TransportError::Refused { node, refusal: *refusal, message: message.clone() })
            }
            _ => Ok(answer),
        }
    }

    /// Sends a request of one frame. The answer has one frame, too.
    async fn ask(&self, request: Frame) -> Result<Frame, TransportError> {
        Ok(self.exchange(vec![request]).await?.remove(0))
    }

    async fn presences(&self, request: Frame) -> Result<Vec<Presence>, TransportError> {
        let Frame::HaveAnswer { answers } = self.ask(request).await? else { unreachable!() };
        Ok(answers)
    }

    async fn ids(&self, request: Frame) -> Result<Vec<ChunkId>, TransportError> {
        let Frame::PgIds { ids } = self.ask(request).await? else { return Ok(Vec::new()) };
        Ok(ids)
    }
}

#[async_trait]
impl ChunkSession for Session {
    fn opened(&self) -> &SessionInfo {
        &self.0.info
    }

    async fn put(
        &self,
        WindowHead { job, session, window, layout_epoch }: WindowHead,
        records: Vec<NumberedRecord>,
    ) -> Result<u32, TransportError> {
        let mut request = vec![Frame::Put { job, session, window, layout_epoch }];
        request.extend(records.into_iter().map(|NumberedRecord { pg, sequence, record }| {
            Frame::Chunk { pg, sequence, record: record.bytes().clone() }
        }));
        let [Frame::PutDone { taken }] = self.exchange(request).await?[..] else { unreachable!() };
        Ok(taken)
    }

    async fn have(
        &self,
        WindowHead { job, session, window, layout_epoch }: WindowHead,
        ids: Vec<ChunkId>,
    ) -> Result<Vec<Presence>, TransportError> {
        self.presences(Frame::Have { job, session, window, layout_epoch, ids }).await
    }

    async fn have_local(&self, ids: Vec<ChunkId>) -> Result<Vec<Presence>, TransportError> {
        self.presences(Frame::HaveLocal { ids }).await
    }

    async fn verify_local(
        &self,
        layout_epoch: LayoutEpoch,
        ids: Vec<ChunkId>,
    ) -> Result<Vec<Presence>, TransportError> {
        self.presences(Frame::VerifyLocal { layout_epoch, ids }).await
    }

    async fn get(&self, ids: Vec<ChunkId>) -> Result<Vec<Option<Record>>, TransportError> {
        let record = |frame| match frame {
            Frame::Chunk { record, .. } => Record::decode_unverified(record).ok(),
            _ => None,
        };
        Ok(self.exchange(vec![Frame::Get { ids }]).await?.into_iter().map(record).collect())
    }

    async fn barrier(
        &self,
        WindowHead { job, session, window, layout_epoch }: WindowHead,
        pgs: Vec<(PgId, u32)>,
    ) -> Result<Vec<Bytes>, TransportError> {
        let traceparent = String::new();
        let request = Frame::Barrier { job, session, window, layout_epoch, pgs, traceparent };
        let Frame::Receipts { receipts } = self.ask(request).await? else { unreachable!() };
        Ok(receipts)
    }

    async fn put_named(
        &self,
        space: Space,
        key: Vec<u8>,
        fence: u64,
        record: Record,
    ) -> Result<Bytes, TransportError> {
        let request = Frame::PutNamed { space, key, fence, record: record.bytes().clone() };
        let Frame::Named { receipt } = self.ask(request).await? else { unreachable!() };
        Ok(receipt)
    }

    fn stream_named(&self, space: Space, prefix: Vec<u8>) -> NamedStream<'_> {
        let named = |frame| {
            let Frame::NamedRecord { key, fence, record } = frame else { return None };
            Some(Ok(NamedRecord { key, fence, record: Record::decode_unverified(record).ok()? }))
        };
        let list = self.exchange(vec![Frame::ListNamed { space, prefix }]).map(move |answer| {
            futures::stream::iter(match answer {
                Ok(frames) => frames.into_iter().filter_map(named).collect(),
                Err(error) => vec![Err(error)],
            })
        });
        list.flatten_stream().boxed()
    }

    async fn list_names(
        &self,
        space: Space,
        after: Vec<u8>,
    ) -> Result<Vec<(Vec<u8>, u64)>, TransportError> {
        let request = Frame::ListNames { space, after };
        let Frame::Names { names } = self.ask(request).await? else { unreachable!() };
        Ok(names)
    }

    async fn list_pg(&self, pg: PgId, after: ChunkId) -> Result<Vec<ChunkId>, TransportError> {
        self.ids(Frame::ListPg { pg, after }).await
    }

    async fn digests(&self, ranges: Vec<IdRange>) -> Result<Vec<Digest>, TransportError> {
        let request = Frame::AskDigests { ranges };
        let Frame::Digests { digests } = self.ask(request).await? else { unreachable!() };
        Ok(digests)
    }

    async fn list_ids(
        &self,
        after: ChunkId,
        last: ChunkId,
    ) -> Result<Vec<ChunkId>, TransportError> {
        self.ids(Frame::ListIds { after, last }).await
    }

    fn is_closed(&self) -> bool {
        self.0.ended.is_cancelled()
    }

    fn close(&self) {
        self.0.ended.cancel();
    }
}
