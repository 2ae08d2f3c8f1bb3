//! Connections to the other storage nodes: sessions, and queues of records to forward.
//!
//! Each node has its own queue with its own memory budget. If a node is slow or unreachable, it is
//! waited for only once and briefly, and then skipped. Its receipts will not cover the skipped
//! records, and it fetches them later (see [`crate::catch_up`]).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use outrider_process::runtime::backoff::Backoff;
use outrider_process::runtime::tasks::{TaskGroup, TaskSpawner};
use outrider_proto::ids::SessionId;
use outrider_proto::layout::{Layout, StorageNode};
use outrider_storage_client::TransportError;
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
        Self { transport, layout, limits, links: Mutex::default(), tasks }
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

    /// Queues a record for a node. Returns false if the record was skipped.
    pub async fn forward(
        &self,
        node: &StorageNode,
        head: WindowHead,
        numbered: NumberedRecord,
        tracker: &TaskTracker,
    ) -> bool {
        let link = self.link(&node.name);
        let token = tracker.token();
        let bytes = numbered.record.bytes().len().clamp(1, self.limits.queue_bytes.max(1));
        let wanted = u32::try_from(bytes).unwrap_or(u32::MAX);
        let acquire = Arc::clone(&link.budget).acquire_many_owned(wanted);
        let queue_timeout = if link.is_slow() { Duration::ZERO } else { self.limits.queue_timeout };
        let Ok(Ok(permit)) = tokio::time::timeout(queue_timeout, acquire).await else {
            link.call_slow();
            return false;
        };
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
                        *slot = LinkState::Connecting(connecting.clone(), Some(error.clone()));
                        self.tasks.spawn("reconnect", connecting.map(drop));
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
        let layout_epoch = self.layout.borrow().epoch;
        async move {
            let opening = SessionRequest {
                session: SessionId::random(),
                layout_epoch,
                ticket: bytes::Bytes::new(),
            };
            let session = transport.open(&node, opening).await?;
            let limits = QueueLimits { records: 1024, batch: 4 << 20, lanes: 4 };
            let queue = PutQueue::start(Arc::clone(&session), limits, &tasks);
            Ok(PeerConnection { session, queue })
        }
        .boxed()
        .shared()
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
