//! Connections to the other storage nodes: sessions, and queues of records to forward.
//!
//! Each node has its own queue with its own memory budget. A full queue is skipped if its node is
//! unhealthy, or after a timeout, provided that the other replicas make the record durable. The
//! node's receipts will not cover the skipped records, and it fetches them later (see
//! [`crate::catch_up`]).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use outrider_process::runtime::backoff::Backoff;
use outrider_process::runtime::tasks::{TaskGroup, TaskSpawner};
use outrider_proto::ids::{PgId, SessionId};
use outrider_proto::layout::{Layout, StorageNode};
use outrider_storage_client::TransportError;
use outrider_storage_client::health::NodeHealth;
use outrider_storage_client::put_queue::{PutQueue, QueueLimits, QueuedPut};
use outrider_storage_client::transport::{
    ChunkSession, ChunkTransport, NumberedRecord, SessionRequest, WindowHead,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Limits of the queues.
#[derive(Debug, Clone)]
pub struct PeerLimits {
    /// Maximum size of the queue for each node, bytes.
    pub queue_bytes: usize,
    /// Maximum wait for space in a full queue.
    pub queue_timeout: Duration,
    /// First and maximum pause between attempts to connect to a node.
    pub pauses: (Duration, Duration),
}

/// The other storage nodes.
pub struct Peers {
    transport: Arc<dyn ChunkTransport>,
    layout: watch::Receiver<Layout>,
    limits: PeerLimits,
    health: Arc<NodeHealth>,
    links: Mutex<HashMap<String, Arc<PeerLink>>>,
    tasks: TaskGroup,
}

impl Peers {
    /// Creates the connections' state. Connections are made when they are needed.
    #[must_use]
    pub fn new(
        transport: Arc<dyn ChunkTransport>,
        layout: watch::Receiver<Layout>,
        limits: PeerLimits,
        tasks: TaskGroup,
    ) -> Self {
        Self { transport, layout, limits, health: Arc::default(), links: Mutex::default(), tasks }
    }

    /// A session with a node in the layout.
    ///
    /// # Errors
    /// [`TransportError`]. It is returned immediately during the pause after a failed connection.
    pub async fn session(
        &self,
        node: &StorageNode,
    ) -> Result<Arc<dyn ChunkSession>, TransportError> {
        Ok(Arc::clone(&self.link(&node.name).up(node).await?.session))
    }

    /// How the nodes have served this one.
    #[must_use]
    pub fn health(&self) -> &NodeHealth {
        &self.health
    }

    /// Bytes that the current connection to a node has carried.
    pub(crate) fn traffic(&self, node: &str) -> u64 {
        let link = self.links.lock().get(node).cloned();
        link.map_or(0, |link| match &*link.lock() {
            LinkState::Up(up) => up.session.traffic(),
            _ => 0,
        })
    }

    /// Whether a PG has `min_durable` healthy replicas without this one.
    pub(crate) fn is_spare(&self, layout: &Layout, pg: PgId, node: &StorageNode) -> bool {
        let others = layout.replicas_of(pg).filter(|other| other.name != node.name);
        others.filter(|other| self.keeps_up(other)).count() >= layout.min_durable.max(1).into()
    }

    fn keeps_up(&self, node: &StorageNode) -> bool {
        let is_slow = self.links.lock().get(&node.name).is_some_and(|link| link.is_slow());
        !is_slow && self.health.is_preferred(node)
    }

    /// Queues a record for a node. Returns false if the record was skipped.
    pub async fn forward(
        &self,
        layout: &Layout,
        node: &StorageNode,
        head: WindowHead,
        numbered: NumberedRecord,
        tracker: &TaskTracker,
    ) -> bool {
        let link = self.link(&node.name);
        let token = tracker.token();
        let bytes = numbered.record.bytes().len().clamp(1, self.limits.queue_bytes.max(1));
        let wanted = u32::try_from(bytes).unwrap_or(u32::MAX);
        let mut acquire = std::pin::pin!(Arc::clone(&link.budget).acquire_many_owned(wanted));
        let mut permit = Arc::clone(&link.budget).try_acquire_many_owned(wanted).ok();
        let is_spare = || self.is_spare(layout, numbered.pg, node);
        // The timeouts of the queue's requests bound the wait for a replica that is needed.
        while permit.is_none() && (self.keeps_up(node) || !is_spare()) {
            let timeout = self.limits.queue_timeout.max(Duration::from_millis(1));
            match tokio::time::timeout(timeout, &mut acquire).await {
                Ok(Ok(acquired)) => permit = Some(acquired),
                Ok(Err(_)) => break,
                Err(_) if is_spare() => link.call_slow(),
                Err(_) => {}
            }
        }
        let Some(permit) = permit else { return false };
        let item = ForwardedRecord { node: node.clone(), head, numbered, permit, token };
        link.sender.try_send(item).is_ok()
    }

    fn link(&self, name: &str) -> Arc<PeerLink> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(name) {
            return Arc::clone(link);
        }
        let (sender, receiver) = mpsc::channel(4096);
        let link = Arc::new(PeerLink {
            sender,
            budget: Arc::new(Semaphore::new(self.limits.queue_bytes.max(1))),
            transport: Arc::clone(&self.transport),
            health: Arc::clone(&self.health),
            layout: self.layout.clone(),
            tasks: self.tasks.spawner(),
            slow_until: Mutex::new(Instant::now()),
            slot: Mutex::new(LinkState::New),
            backoff: Mutex::new(Backoff::new(
                self.limits.pauses.0,
                self.limits.pauses.1,
                Backoff::any_seed(),
            )),
        });
        links.insert(name.to_owned(), Arc::clone(&link));
        let (working, token) = (Arc::clone(&link), self.tasks.token());
        self.tasks.spawn("forward", async move {
            tokio::select! {
                () = working.work(receiver) => {}
                () = token.cancelled() => {}
            }
        });
        link
    }
}

struct ForwardedRecord {
    node: StorageNode,
    head: WindowHead,
    numbered: NumberedRecord,
    permit: OwnedSemaphorePermit,
    token: TaskTrackerToken,
}

#[derive(Clone)]
struct PeerConnection {
    session: Arc<dyn ChunkSession>,
    queue: PutQueue,
}

type ConnectFuture = Shared<BoxFuture<'static, Result<PeerConnection, TransportError>>>;

enum LinkState {
    New,
    /// Contains the error of the last attempt. Callers do not wait for a node that did not answer
    /// before.
    Connecting(ConnectFuture, Option<TransportError>),
    Up(PeerConnection),
    Down {
        until: Instant,
        error: TransportError,
    },
}

/// After a timeout, full queues of this node are not waited for during this time.
const SLOW_PEER_PENALTY: Duration = Duration::from_secs(5);

struct PeerLink {
    sender: mpsc::Sender<ForwardedRecord>,
    budget: Arc<Semaphore>,
    health: Arc<NodeHealth>,
    transport: Arc<dyn ChunkTransport>,
    layout: watch::Receiver<Layout>,
    tasks: TaskSpawner,
    slow_until: Mutex<Instant>,
    slot: Mutex<LinkState>,
    backoff: Mutex<Backoff>,
}

impl PeerLink {
    async fn work(&self, mut receiver: mpsc::Receiver<ForwardedRecord>) {
        while let Some(item) = receiver.recv().await {
            // If a record cannot be sent, it is dropped together with its token. The barrier then
            // detects that it is missing.
            if let Ok(up) = self.up(&item.node).await {
                let ForwardedRecord { head, numbered, permit, token, .. } = item;
                let _ = up.queue.send(QueuedPut { head, numbered, permit, token }).await;
            }
        }
    }

    async fn up(&self, node: &StorageNode) -> Result<PeerConnection, TransportError> {
        let connecting = {
            let mut slot = self.lock();
            if let LinkState::Connecting(connecting, _) = &*slot
                && let Some(connected) = connecting.peek().cloned()
            {
                *slot = self.settled(connected);
            }
            match &*slot {
                LinkState::Up(up) if !up.session.is_closed() && !up.queue.has_failed() => {
                    return Ok(up.clone());
                }
                LinkState::Down { until, error } => {
                    let error = error.clone();
                    if Instant::now() >= *until {
                        let connecting = self.connect(node.clone());
                        *slot = LinkState::Connecting(connecting, Some(error.clone()));
                    }
                    return Err(error);
                }
                LinkState::Connecting(_, Some(error)) => return Err(error.clone()),
                LinkState::Connecting(connecting, None) => connecting.clone(),
                LinkState::New | LinkState::Up(_) => {
                    if let LinkState::Up(up) = &*slot {
                        up.session.close();
                    }
                    let connecting = self.connect(node.clone());
                    *slot = LinkState::Connecting(connecting.clone(), None);
                    connecting
                }
            }
        };
        let connected = connecting.clone().await;
        let mut slot = self.lock();
        if matches!(&*slot, LinkState::Connecting(now, _) if now.ptr_eq(&connecting)) {
            *slot = self.settled(connected.clone());
        }
        connected
    }

    /// The state after an attempt to connect.
    fn settled(&self, connected: Result<PeerConnection, TransportError>) -> LinkState {
        let mut backoff = self.backoff.lock();
        match connected {
            Ok(up) => {
                backoff.reset();
                LinkState::Up(up)
            }
            Err(error) => LinkState::Down { until: Instant::now() + backoff.next_wait(), error },
        }
    }

    fn connect(&self, node: StorageNode) -> ConnectFuture {
        let (transport, tasks) = (Arc::clone(&self.transport), self.tasks.clone());
        let (layout_epoch, health) = (self.layout.borrow().epoch, Arc::clone(&self.health));
        let connecting = async move {
            let opening = SessionRequest {
                session: SessionId::random(),
                layout_epoch,
                ticket: bytes::Bytes::new(),
            };
            let session = transport.open(&node, opening).await;
            health.connected(&node.name, &session);
            let session = session?;
            let limits = QueueLimits { records: 1024, batch: 4 << 20, lanes: 4 };
            let queue = PutQueue::start(Arc::clone(&session), health, limits, &tasks);
            Ok(PeerConnection { session, queue })
        };
        let connecting = connecting.boxed().shared();
        // Callers stop waiting when they have their quorum.
        let attempt = self.tasks.token().run_until_cancelled_owned(connecting.clone());
        self.tasks.spawn("connect", attempt.map(drop));
        connecting
    }

    fn is_slow(&self) -> bool {
        *self.slow_until.lock() > Instant::now()
    }

    fn call_slow(&self) {
        *self.slow_until.lock() = Instant::now() + SLOW_PEER_PENALTY;
    }

    fn lock(&self) -> MutexGuard<'_, LinkState> {
        self.slot.lock()
    }
}
