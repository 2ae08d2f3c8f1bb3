//! A connection to the lab that supports concurrent calls. If it breaks, the next call reconnects.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use super::wire::{self, Answer, Ask, Reply, Request, Role};
use crate::{EventStream, Object, WmiError};

/// Number of requests that can wait for the socket. Further callers wait until there is room.
const MAX_QUEUED_REQUESTS: usize = 256;
/// Number of events that can wait for the reader. Further events are lost, and the reader gets
/// [`WmiError::EventsLost`].
const MAX_QUEUED_EVENTS: usize = 1024;

/// The client side of a lab connection.
pub struct LabLink {
    addr: String,
    role: Role,
    timeout: Option<Duration>,
    live: tokio::sync::Mutex<Option<Arc<Connection>>>,
}

impl LabLink {
    /// Connects and registers as `role`. `timeout` limits every call; `None` waits forever.
    ///
    /// # Errors
    /// [`WmiError::Unreachable`] if nothing listens at the address or the lab refuses the role.
    pub async fn connect(
        addr: impl std::fmt::Display,
        role: Role,
        timeout: Option<Duration>,
    ) -> Result<Self, WmiError> {
        let link =
            Self { addr: addr.to_string(), role, timeout, live: tokio::sync::Mutex::new(None) };
        link.live().await?;
        Ok(link)
    }

    /// Sends a request and waits for the answer. Refusals become errors.
    ///
    /// # Cancel safety
    /// Dropping the future discards the answer. The lab may still have executed the request.
    pub async fn call(&self, body: Ask) -> Result<Answer, WmiError> {
        let live = self.live().await?;
        self.call_on(&live, body).await
    }

    /// Subscribes to an event query.
    pub async fn subscribe(&self, namespace: &str, wql: &str) -> Result<EventStream, WmiError> {
        let live = self.live().await?;
        let id = live.next_id();
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_EVENTS);
        live.pending().streams.insert(id, Subscriber { sender, lost: false });
        let body = Ask::Subscribe { namespace: namespace.to_owned(), wql: wql.to_owned() };
        match self.exchange(&live, id, body).await {
            Ok(_) => Ok(EventStream::new(receiver)),
            Err(e) => {
                live.pending().streams.remove(&id);
                Err(e)
            }
        }
    }

    async fn live(&self) -> Result<Arc<Connection>, WmiError> {
        let mut slot = self.live.lock().await;
        if let Some(live) = slot.as_ref()
            && !live.pending().closed
        {
            return Ok(live.clone());
        }
        let started = Instant::now();
        let stream =
            TcpStream::connect(&self.addr).await.map_err(|e| self.unreachable(started, &e))?;
        stream.set_nodelay(true).map_err(|e| self.unreachable(started, &e))?;
        let live = Arc::new(Connection::start(stream));
        self.call_on(&live, Ask::Hello(self.role.clone())).await?;
        *slot = Some(live.clone());
        Ok(live)
    }

    async fn call_on(&self, live: &Connection, body: Ask) -> Result<Answer, WmiError> {
        self.exchange(live, live.next_id(), body).await
    }

    async fn exchange(&self, live: &Connection, id: u64, body: Ask) -> Result<Answer, WmiError> {
        let started = Instant::now();
        let frame = wire::encode(&Request { id, body }).map_err(|e| WmiError::Invalid {
            what: "request to the lab".into(),
            reason: e.to_string(),
        })?;
        let (sender, receiver) = oneshot::channel();
        {
            let mut pending = live.pending();
            if pending.closed {
                return Err(self.unreachable(started, &"the connection is closed"));
            }
            pending.answers.insert(id, sender);
        }
        let _forget = PendingGuard { live, id };
        live.outgoing
            .send(frame)
            .await
            .map_err(|_| self.unreachable(started, &"the connection is closed"))?;
        let answer = match self.timeout {
            Some(limit) => tokio::time::timeout(limit, receiver)
                .await
                .map_err(|_| self.unreachable(started, &"no answer in time"))?,
            None => receiver.await,
        };
        match answer {
            Ok(Answer::Failed(refusal)) => Err(refusal.into_wmi(&self.addr)),
            Ok(answer) => Ok(answer),
            Err(_) => Err(self.unreachable(started, &"the connection broke while waiting")),
        }
    }

    fn unreachable(&self, started: Instant, reason: &dyn std::fmt::Display) -> WmiError {
        WmiError::Unreachable {
            endpoint: self.addr.clone(),
            waited: started.elapsed(),
            reason: reason.to_string(),
        }
    }
}

/// Removes the entry of a call when its future is dropped.
struct PendingGuard<'a> {
    live: &'a Connection,
    id: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.live.pending().answers.remove(&self.id);
    }
}

struct Connection {
    outgoing: mpsc::Sender<Vec<u8>>,
    pending: Arc<Mutex<Pending>>,
    ids: AtomicU64,
    reader: JoinHandle<()>,
    writer: JoinHandle<()>,
}

#[derive(Default)]
struct Pending {
    answers: HashMap<u64, oneshot::Sender<Answer>>,
    streams: HashMap<u64, Subscriber>,
    closed: bool,
}

struct Subscriber {
    sender: mpsc::Sender<Result<Object, WmiError>>,
    lost: bool,
}

impl Connection {
    fn start(stream: TcpStream) -> Self {
        let (read, write) = stream.into_split();
        let pending = Arc::new(Mutex::new(Pending::default()));
        let (outgoing, frames) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let reader = tokio::spawn(read_replies(read, pending.clone()));
        let writer = tokio::spawn(write_frames(write, frames));
        Self { outgoing, pending, ids: AtomicU64::new(0), reader, writer }
    }

    fn next_id(&self) -> u64 {
        self.ids.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn pending(&self) -> MutexGuard<'_, Pending> {
        self.pending.lock()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.reader.abort();
        self.writer.abort();
    }
}

async fn write_frames(mut socket: OwnedWriteHalf, mut frames: mpsc::Receiver<Vec<u8>>) {
    while let Some(frame) = frames.recv().await {
        if let Err(e) = wire::write(&mut socket, &frame).await {
            tracing::debug!(error = %e, "lab connection broke while writing");
            return;
        }
    }
}

async fn read_replies(mut socket: OwnedReadHalf, pending: Arc<Mutex<Pending>>) {
    loop {
        match wire::read::<Reply>(&mut socket).await {
            Ok(Some(reply)) => pending.lock().deliver(reply),
            Ok(None) => break,
            Err(e) => {
                tracing::debug!(error = %e, "lab connection broke");
                break;
            }
        }
    }
    let mut pending = pending.lock();
    // Dropping the senders wakes every caller and ends every stream.
    pending.closed = true;
    pending.answers.clear();
    pending.streams.clear();
}

impl Pending {
    fn deliver(&mut self, reply: Reply) {
        match reply.body {
            Answer::Event(event) => self.push(reply.id, Ok(event)),
            Answer::EventsLost => self.push(reply.id, Err(WmiError::EventsLost)),
            // The lab ended a subscription, so end its stream.
            Answer::Failed(_)
                if self.streams.contains_key(&reply.id)
                    && !self.answers.contains_key(&reply.id) =>
            {
                self.streams.remove(&reply.id);
            }
            answer => {
                if let Some(sender) = self.answers.remove(&reply.id) {
                    // The caller may have stopped waiting.
                    let _ = sender.send(answer);
                }
            }
        }
    }

    fn push(&mut self, id: u64, event: Result<Object, WmiError>) {
        let Some(subscriber) = self.streams.get_mut(&id) else { return };
        if subscriber.lost {
            match subscriber.sender.try_send(Err(WmiError::EventsLost)) {
                Ok(()) => subscriber.lost = false,
                Err(mpsc::error::TrySendError::Full(_)) => return,
                Err(mpsc::error::TrySendError::Closed(_)) => {
                    self.streams.remove(&id);
                    return;
                }
            }
        }
        match subscriber.sender.try_send(event) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(_)) => subscriber.lost = true,
            Err(mpsc::error::TrySendError::Closed(_)) => {
                self.streams.remove(&id);
            }
        }
    }
}
