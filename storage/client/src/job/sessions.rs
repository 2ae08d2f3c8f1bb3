//! Manages one session per storage node. Sessions are opened when needed, and reopened after a loss
//! with increasing pauses.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use outrider_process::runtime::backoff::Backoff;
use outrider_process::runtime::tasks::{TaskGroup, TaskSpawner};
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, JobId, LayoutEpoch, PgId, SessionId, Window};
use outrider_proto::layout::{Layout, StorageNode};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::client::{JobAccess, StoreClient};
use crate::error::TransportError;
use crate::health::NodeHealth;
use crate::limits::Limits;
use crate::put_queue::{PutQueue, QueueLimits};
use crate::transport::{ChunkSession, ChunkTransport, SessionRequest, WindowHead};

use super::window::{OpenWindow, PutPosition};

/// Interval at which a session is checked for stalled requests.
const STALL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// An active session with one node, and its open window.
pub(super) struct NodeSession {
    link: Arc<dyn ChunkSession>,
    queue: PutQueue,
    epoch: LayoutEpoch,
    /// The ticket that opened the session.
    ticket: Bytes,
    window: Mutex<Arc<OpenWindow>>,
    given_up: OnceLock<TransportError>,
    /// Whether it was given work while its node was preferred.
    was_preferred: AtomicBool,
    /// Whether it was abandoned only because other nodes are faster.
    is_bypassed: AtomicBool,
}

impl NodeSession {
    fn new(
        link: Arc<dyn ChunkSession>,
        job: JobId,
        opening: SessionRequest,
        limits: &Limits,
        health: &Arc<NodeHealth>,
        tasks: &TaskSpawner,
    ) -> Self {
        let queue_limits = QueueLimits { records: 1024, batch: limits.batch, lanes: limits.lanes };
        let SessionRequest { session, layout_epoch, ticket } = opening;
        let head = WindowHead { job, session, window: Window(1), layout_epoch };
        Self {
            queue: PutQueue::start(Arc::clone(&link), Arc::clone(health), queue_limits, tasks),
            link,
            epoch: layout_epoch,
            ticket,
            window: Mutex::new(Arc::new(OpenWindow::new(head))),
            given_up: OnceLock::new(),
            was_preferred: false.into(),
            is_bypassed: false.into(),
        }
    }

    pub(super) fn node(&self) -> &str {
        &self.link.opened().node
    }

    pub(super) fn link(&self) -> &dyn ChunkSession {
        &*self.link
    }

    pub(super) fn queue(&self) -> &PutQueue {
        &self.queue
    }

    pub(super) fn chosen(&self, is_preferred: bool) {
        self.was_preferred.fetch_or(is_preferred, Ordering::Relaxed);
    }

    pub(super) fn is_bypassed(&self) -> bool {
        self.is_bypassed.load(Ordering::SeqCst)
    }

    /// Adds the node to those that a request has tried. A bypassed one remains as the last resort.
    pub(super) fn add_to(&self, tried: &mut Vec<String>) {
        if !self.is_bypassed() && !tried.iter().any(|name| name == self.node()) {
            tried.push(self.node().to_owned());
        }
    }

    /// Assigns a put its number in the open window. Returns `None` if the session has been
    /// abandoned, because its window will not be checked again.
    pub(super) fn number(&self, pg: PgId, id: ChunkId, sealed_bytes: u64) -> Option<PutPosition> {
        let window = self.lock();
        self.given_up.get().is_none().then(|| window.number(pg, id, sealed_bytes))
    }

    /// Looks up ids. Every yes is counted in the window that was open when the request was sent.
    pub(super) async fn have(
        &self,
        asked: Vec<(Option<PgId>, ChunkId)>,
    ) -> Result<Vec<Presence>, TransportError> {
        let (window, _token) = {
            let window = self.lock();
            (Arc::clone(&window), window.requests.token())
        };
        let answers =
            self.link.have(window.head, asked.iter().map(|&(_, id)| id).collect()).await?;
        if answers.len() != asked.len() {
            return Err(TransportError::Protocol {
                node: self.node().to_owned(),
                what: format!("{} answers to {} ids", answers.len(), asked.len()),
            });
        }
        for (&(pg, id), answer) in asked.iter().zip(&answers) {
            if let (Presence::Yes, Some(pg)) = (answer, pg) {
                window.add_have(pg, id);
            }
        }
        Ok(answers)
    }

    /// Asks whether the node accepts writes, with a put of no records.
    pub(super) async fn probe(&self) -> Result<(), TransportError> {
        let head = self.lock().head;
        self.link.put(head, Vec::new()).await.map(drop)
    }

    /// Closes the open window and opens the next one.
    pub(super) fn close_window(&self) -> Arc<OpenWindow> {
        let mut window = self.lock();
        let mut head = window.head;
        head.window = head.window.next();
        std::mem::replace(&mut *window, Arc::new(OpenWindow::new(head)))
    }

    /// Whether there are puts or confirmed ids since the last barrier, or requests in flight.
    pub(super) fn has_work(&self) -> bool {
        let window = self.lock();
        !window.is_empty() || !window.requests.is_empty()
    }

    fn open_ids(&self) -> usize {
        self.lock().len()
    }

    /// Abandons the session: nothing more is sent over it, and the ids of its open window will be
    /// looked up on other nodes.
    pub(super) fn give_up(&self, error: &TransportError) {
        {
            // Taking the window's lock ensures that all numbers were assigned before this point.
            let _window = self.lock();
            let _ = self.given_up.set(error.clone());
        }
        self.link.close();
    }

    pub(super) fn is_usable(&self) -> bool {
        self.given_up.get().is_none() && !self.link.is_closed() && !self.queue.has_failed()
    }

    /// Why the session cannot be used.
    pub(super) fn failure(&self) -> TransportError {
        let known = self.queue.failure().or_else(|| self.given_up.get());
        known.cloned().unwrap_or_else(|| TransportError::Lost {
            node: self.node().to_owned(),
            why: "the connection was closed".to_owned(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Arc<OpenWindow>> {
        self.window.lock()
    }
}

/// Abandons a session when its node stalls, so that its requests go to other replicas. A session
/// that was a last resort from its start gets the full timeouts.
async fn bypass_when_stalled(
    session: Weak<NodeSession>,
    health: Arc<NodeHealth>,
    layout: watch::Receiver<Layout>,
) {
    loop {
        tokio::time::sleep(STALL_POLL_INTERVAL).await;
        let Some(session) = session.upgrade().filter(|it| it.is_usable()) else { return };
        let layout = layout.borrow();
        if layout.replicas > 1
            && session.was_preferred.load(Ordering::Relaxed)
            && layout.node(session.node()).is_some_and(|node| health.is_stalled(node))
            && layout.nodes.iter().any(|node| health.is_preferred(node))
        {
            session.is_bypassed.store(true, Ordering::SeqCst);
            let why = "it answers far slower than the other replicas".to_owned();
            session.give_up(&TransportError::Lost { node: session.node().to_owned(), why });
        }
    }
}

type ConnectFuture = Shared<BoxFuture<'static, Result<Arc<NodeSession>, TransportError>>>;

enum SessionState {
    /// Contains the error of the last attempt. Callers do not wait for a node that did not answer
    /// before.
    Connecting(ConnectFuture, Option<TransportError>),
    Up(Arc<NodeSession>),
    Down {
        until: Instant,
        error: TransportError,
    },
}

struct SessionSlot {
    slot: SessionState,
    backoff: Backoff,
}

impl SessionSlot {
    /// Updates the state after an attempt to connect.
    fn settle(&mut self, connected: Result<Arc<NodeSession>, TransportError>) {
        self.slot = match connected {
            Ok(session) => {
                self.backoff.reset();
                SessionState::Up(session)
            }
            Err(error) => {
                SessionState::Down { until: Instant::now() + self.backoff.next_wait(), error }
            }
        };
    }
}

/// The sessions of a job.
pub(super) struct JobSessions {
    transport: Arc<dyn ChunkTransport>,
    health: Arc<NodeHealth>,
    layout: watch::Receiver<Layout>,
    access: JobAccess,
    limits: Limits,
    tasks: TaskGroup,
    client_tasks: TaskSpawner,
    places: Mutex<HashMap<String, SessionSlot>>,
    /// Failed sessions whose windows are still open.
    retired: Mutex<Vec<Arc<NodeSession>>>,
}

impl JobSessions {
    pub(super) fn new(client: &StoreClient, access: JobAccess) -> Self {
        Self {
            transport: Arc::clone(&client.transport),
            health: Arc::clone(&client.health),
            layout: client.layout.clone(),
            access,
            limits: client.limits.clone(),
            tasks: client.tasks.child("job"),
            client_tasks: client.tasks.spawner(),
            places: Mutex::default(),
            retired: Mutex::default(),
        }
    }

    /// The session with a node at a layout epoch, opened with the current ticket. Connects if there
    /// is none. During the pause after a failure, returns the error that caused it.
    pub(super) async fn with(
        &self,
        node: &StorageNode,
        epoch: LayoutEpoch,
    ) -> Result<Arc<NodeSession>, TransportError> {
        let connecting = {
            let mut places = self.lock();
            let place = places.entry(node.name.clone()).or_insert_with(|| SessionSlot {
                slot: SessionState::Connecting(self.connect(node, epoch), None),
                backoff: Backoff::new(
                    self.limits.first_pause,
                    self.limits.max_pause,
                    Backoff::any_seed(),
                ),
            });
            if let SessionState::Connecting(connecting, _) = &place.slot
                && let Some(connected) = connecting.peek().cloned()
            {
                place.settle(connected);
            }
            match &place.slot {
                SessionState::Up(session)
                    if session.is_usable()
                        && session.epoch == epoch
                        && session.ticket == self.access.ticket.current() =>
                {
                    return Ok(Arc::clone(session));
                }
                SessionState::Up(session) => {
                    let error = session.failure();
                    session.give_up(&error);
                    self.retire(session);
                    if error.refusal().is_some() {
                        // The node is full, read-only or behind, so it would refuse again
                        // immediately.
                        let until = Instant::now() + self.limits.max_pause;
                        place.slot = SessionState::Down { until, error: error.clone() };
                        return Err(error);
                    }
                    // Otherwise, reconnect immediately: pauses are only for nodes that do not
                    // answer.
                    let connecting = self.connect(node, epoch);
                    place.slot = SessionState::Connecting(connecting.clone(), None);
                    connecting
                }
                SessionState::Down { until, error } => {
                    let error = error.clone();
                    if Instant::now() >= *until {
                        let connecting = self.connect(node, epoch);
                        place.slot = SessionState::Connecting(connecting, Some(error.clone()));
                    }
                    return Err(error);
                }
                SessionState::Connecting(_, Some(error)) => return Err(error.clone()),
                SessionState::Connecting(connecting, None) => connecting.clone(),
            }
        };
        let connected = connecting.clone().await;
        let mut places = self.lock();
        if let Some(place) = places.get_mut(&node.name)
            && matches!(&place.slot, SessionState::Connecting(now, _) if now.ptr_eq(&connecting))
        {
            place.settle(connected.clone());
        }
        connected
    }

    /// All sessions with a window to close: active ones, and those that failed since the last call.
    pub(super) fn take_work(&self) -> Vec<Arc<NodeSession>> {
        let mut work = std::mem::take(&mut *self.lock_retired());
        let places = self.lock();
        let ticket = self.access.ticket.current();
        for place in places.values() {
            if let SessionState::Up(session) = &place.slot
                && session.ticket != ticket
            {
                // Its ticket may have ended. A new session will look up the ids of the window.
                session.give_up(&session.failure());
            }
        }
        work.extend(places.values().filter_map(|place| match &place.slot {
            SessionState::Up(session) if session.has_work() => Some(Arc::clone(session)),
            _ => None,
        }));
        work
    }

    /// Number of ids in open windows.
    pub(super) fn open_ids(&self) -> usize {
        let up = |place: &SessionSlot| match &place.slot {
            SessionState::Up(session) => session.open_ids(),
            _ => 0,
        };
        self.lock().values().map(up).sum()
    }

    pub(super) fn close(&self) {
        self.tasks.token().cancel();
        for place in self.lock().values() {
            if let SessionState::Up(session) = &place.slot {
                session.link.close();
            }
        }
    }

    fn retire(&self, session: &Arc<NodeSession>) {
        if session.has_work() {
            self.lock_retired().push(Arc::clone(session));
        }
    }

    fn connect(&self, node: &StorageNode, epoch: LayoutEpoch) -> ConnectFuture {
        let (transport, access) = (Arc::clone(&self.transport), self.access.clone());
        let (limits, spawner, node) = (self.limits.clone(), self.tasks.spawner(), node.clone());
        let (health, layout) = (Arc::clone(&self.health), self.layout.clone());
        let connecting = async move {
            let session = SessionId::random();
            let ticket = access.ticket.current();
            let opening = SessionRequest { session, layout_epoch: epoch, ticket };
            let link = transport.open(&node, opening.clone()).await;
            health.connected(&node.name, &link);
            let session =
                Arc::new(NodeSession::new(link?, access.job, opening, &limits, &health, &spawner));
            let watch = bypass_when_stalled(Arc::downgrade(&session), health, layout);
            spawner.spawn("stalls", spawner.token().run_until_cancelled_owned(watch).map(drop));
            Ok(session)
        };
        let connecting = connecting.boxed().shared();
        // Callers stop waiting when they have their quorum. Later jobs still need the result.
        let attempt = self.client_tasks.token().run_until_cancelled_owned(connecting.clone());
        self.client_tasks.spawn("connect", attempt.map(drop));
        connecting
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, SessionSlot>> {
        self.places.lock()
    }

    fn lock_retired(&self) -> MutexGuard<'_, Vec<Arc<NodeSession>>> {
        self.retired.lock()
    }
}

impl Drop for JobSessions {
    fn drop(&mut self) {
        self.close();
    }
}
