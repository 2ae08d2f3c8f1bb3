//! The controllers of one term, with the connections behind their sessions.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use outrider_control::ids::SessionId;
use outrider_control::sessions::{AgentHello, Claimant};
use outrider_control::{Action, Controllers};
use outrider_proto::ids::ChunkId;
use outrider_proto::layout::StorageNode;
use outrider_proto::rpc::{self, agent_down, storage_down};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Status;

use super::Leader;

/// A member that stops reading its stream is disconnected at this many messages, and attaches again.
const MAX_QUEUED_MESSAGES: usize = 1024;

/// The messages for one stream.
pub(crate) type Downlink<T> = mpsc::Receiver<Result<T, Status>>;

pub(super) struct Term {
    /// Unlike the Raft term, it also changes when the controllers start over.
    pub(super) serial: u64,
    pub(super) controllers: Controllers,
    pub(super) agents: BTreeMap<String, AgentConnection>,
    storage: BTreeMap<String, Connection<rpc::StorageDown>>,
}

/// A session, as the service that reads its stream sees it.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) id: SessionId,
    /// Cancelled when the leader ends the session.
    pub(crate) closed: CancellationToken,
    /// The serial of its term.
    pub(super) term: u64,
}

pub(super) struct Connection<T> {
    pub(super) id: SessionId,
    queue: mpsc::Sender<Result<T, Status>>,
    _closed: DropGuard,
}

pub(super) struct AgentConnection {
    pub(super) stream: Connection<rpc::AgentDown>,
    /// The callers that wait for answers, by the number of their request.
    pub(super) surveys: BTreeMap<u64, oneshot::Sender<rpc::Survey>>,
    pub(super) free_space: BTreeMap<u64, oneshot::Sender<rpc::RoomAnswer>>,
    pub(super) previews: BTreeMap<u64, oneshot::Sender<rpc::RestorePreview>>,
    pub(super) screenshots: BTreeMap<u64, oneshot::Sender<Vec<u8>>>,
    pub(super) support_bundles: BTreeMap<u64, oneshot::Sender<rpc::SupportBundle>>,
}

impl<T> Connection<T> {
    /// Returns whether the message was queued.
    fn send(&self, message: T) -> bool {
        let sent = self.queue.try_send(Ok(message));
        if matches!(sent, Err(TrySendError::Full(_))) {
            tracing::warn!(peer = self.id.name, "closing a session whose stream is not being read");
        }
        sent.is_ok()
    }
}

impl Term {
    pub(super) fn new(serial: u64, controllers: Controllers) -> Self {
        Self { serial, controllers, agents: BTreeMap::new(), storage: BTreeMap::new() }
    }

    /// Closes the session if it cannot take the message.
    pub(super) fn send_to_agent(&mut self, host: &str, message: agent_down::What) {
        let message = rpc::AgentDown { what: Some(message) };
        if self.agents.get(host).is_some_and(|agent| !agent.stream.send(message)) {
            self.close_agent(host);
        }
    }

    /// Closes the session if it cannot take the message.
    pub(super) fn send_to_storage(&mut self, node: &str, message: storage_down::What) {
        let message = rpc::StorageDown { what: Some(message) };
        if self.storage.get(node).is_some_and(|stream| !stream.send(message)) {
            self.close_storage(node);
        }
    }

    /// Samples may be skipped, and must leave room for the other messages.
    pub(super) fn send_sample(&self, manifest: ChunkId) {
        for stream in self.storage.values().filter(|s| s.queue.capacity() > MAX_QUEUED_MESSAGES / 2)
        {
            let what = Some(storage_down::What::Sample(manifest.0.to_vec()));
            stream.send(rpc::StorageDown { what });
        }
    }

    pub(super) fn close_agent(&mut self, host: &str) {
        if let Some(agent) = self.agents.remove(host) {
            self.controllers.sessions.detach_agent(&agent.stream.id);
            tracing::info!(host, "agent detached");
        }
    }

    fn close_storage(&mut self, node: &str) {
        if let Some(stream) = self.storage.remove(node) {
            self.controllers.sessions.detach_storage(&stream.id);
            tracing::info!(storage = node, "storage node detached");
        }
    }
}

impl Leader {
    /// The address of another process that is attached under the same identity, and keeps its session.
    pub(crate) async fn identity_holder(&self, claimant: Claimant<'_>) -> Option<String> {
        tokio::time::sleep(self.ask(|c, cx| claimant.delay(cx.state, c.term_age(cx)))).await;
        let holder = self.with_term(|term, cx| {
            let is_open = match claimant {
                Claimant::Agent { host, .. } => {
                    term.agents.get(host).is_some_and(|it| !it.stream.queue.is_closed())
                }
                Claimant::Storage(node) => !term.storage.get(&node.name)?.queue.is_closed(),
            };
            term.controllers.sessions.check_identity(claimant, is_open, cx)
        });
        holder.flatten()
    }

    /// Whether the agent of this host has a session.
    pub(crate) fn has_agent(&self, host: &str) -> bool {
        self.lock().term.as_ref().is_some_and(|term| term.agents.contains_key(host))
    }

    /// Starts a session, and closes an earlier one of the host. `None` unless the controllers of this
    /// Raft term are running.
    pub(crate) fn attach_agent(
        &self,
        raft_term: u64,
        host: &str,
        hello: AgentHello,
    ) -> Option<(Session, Downlink<rpc::AgentDown>)> {
        let attached = self.with_term(|term, cx| {
            let (stream, session, downlink) = self.connect(term, raft_term, host)?;
            term.controllers.attach_agent(&session.id, hello, cx);
            let connection = AgentConnection {
                stream,
                surveys: BTreeMap::new(),
                free_space: BTreeMap::new(),
                previews: BTreeMap::new(),
                screenshots: BTreeMap::new(),
                support_bundles: BTreeMap::new(),
            };
            term.agents.insert(host.to_owned(), connection);
            Some((session, downlink))
        })??;
        tracing::info!(host, term = raft_term, "agent attached");
        self.signals.dispatch.notify_one();
        Some(attached)
    }

    /// Like [`Self::attach_agent`], for a storage node that was admitted.
    pub(crate) fn attach_storage(
        &self,
        raft_term: u64,
        node: &StorageNode,
        hello: &rpc::StorageHello,
    ) -> Option<(Session, Downlink<rpc::StorageDown>)> {
        let attached = self.with_term(|term, cx| {
            let (stream, session, downlink) = self.connect(term, raft_term, &node.name)?;
            term.controllers.sessions.attach_storage(session.id.clone(), node, hello, cx.now);
            term.storage.insert(node.name.clone(), stream);
            Some((session, downlink))
        })??;
        tracing::info!(storage = node.name, term = raft_term, "storage node attached");
        self.state_backups(|backups, _| backups.node_attached());
        self.signals.state_backup.notify_one();
        self.signals.dispatch.notify_one();
        Some(attached)
    }

    /// Ends the session of an agent or a storage node, unless a later one has replaced it.
    pub(crate) fn detach(&self, Session { id, .. }: &Session) {
        self.with_term(|term, _| {
            if term.agents.get(&id.name).is_some_and(|agent| agent.stream.id == *id) {
                term.close_agent(&id.name);
            } else if term.storage.get(&id.name).is_some_and(|stream| stream.id == *id) {
                term.close_storage(&id.name);
            }
        });
        self.signals.dispatch.notify_one();
    }

    /// Disconnects a host that was removed from the fabric, and drops what its agent reported.
    pub(crate) async fn forget_host(&self, host: &str) {
        let forget = |term: &mut Term, _: &outrider_control::Context<'_>| -> Vec<Action> {
            term.controllers.forget_host(host)
        };
        // It proposes nothing, so it cannot fail.
        let _ = self.carry_out(self.decide(None, forget)).await;
    }

    fn connect<T>(
        &self,
        term: &Term,
        raft_term: u64,
        name: &str,
    ) -> Option<(Connection<T>, Session, Downlink<T>)> {
        if term.controllers.term() != raft_term {
            return None;
        }
        let id = SessionId { name: name.to_owned(), number: self.next_serial() };
        let (queue, downlink) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let closed = CancellationToken::new();
        let connection = Connection { id: id.clone(), queue, _closed: closed.clone().drop_guard() };
        Some((connection, Session { id, closed, term: term.serial }, downlink))
    }

    pub(super) fn next_serial(&self) -> u64 {
        self.serials.fetch_add(1, Ordering::Relaxed)
    }
}
