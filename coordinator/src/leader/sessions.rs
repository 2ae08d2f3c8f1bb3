//! Sessions: the streams of agents and storage nodes to this leader, and what was sent to each.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_control::follow::Event;
use outrider_proto::ids::{JobId, LeaseEpoch, NodeIncarnation};
use outrider_proto::layout::StorageNode;
use outrider_proto::rpc;
use outrider_proto::ticket::is_due;
use outrider_raft::ProposeError;
use outrider_state::inventory::hosts::Attached;
use outrider_state::{Change, Outcome, Refusal};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Status;

use super::admission::Objection;
use super::clocks::Clock;
use super::rivals::Holder;
use super::{Leader, LeaderTerm, Progress};
use crate::lease::Held;

/// Length of an agent's message queue. An agent that stops reading is disconnected and attaches
/// again.
const SESSION_QUEUE: usize = 1024;

/// A storage node that is silent for longer may be replaced by another process. Storage nodes
/// report every few seconds.
const STORAGE_SILENT: Duration = Duration::from_secs(15);

/// Why a stream cannot be served.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AttachError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("this coordinator has no keys yet")]
    NoKeys,
    #[error("{0}")]
    Refused(Refusal),
    #[error("{0}")]
    Withheld(String),
    #[error("the coordinators are taking over the state backup on this node; try again")]
    TakingOver,
}

/// An agent's stream, as its service sees it.
#[derive(Debug)]
pub(crate) struct AgentSession {
    pub(crate) host: String,
    pub(crate) realm: String,
    pub(crate) number: u64,
    pub(crate) term: u64,
    /// Cancelled when the leader ends the stream.
    pub(crate) over: CancellationToken,
}

/// A storage node's stream, as its service sees it.
#[derive(Debug)]
pub(crate) struct StorageSession {
    pub(crate) name: String,
    pub(crate) number: u64,
    pub(crate) over: CancellationToken,
}

pub(super) type Down<T> = mpsc::Sender<Result<T, Status>>;

/// An attached agent.
pub(super) struct Agent {
    number: u64,
    boot_id: u64,
    /// Whether the agent accepts new tickets for running jobs.
    pub(super) renews_tickets: bool,
    /// The address that it connected from.
    address: String,
    pub(super) down: Down<rpc::AgentDown>,
    pub(super) sent: Sent,
    /// Number of the latest heartbeat; 0: none yet.
    pub(super) beat: u64,
    /// When the agent was last heard, by the leader's monotonic clock.
    heard: Duration,
    /// When the leader last renewed leases without a heartbeat.
    pub(super) pushed: Duration,
    pub(super) surveys: super::surveys::Asked,
    pub(super) rooms: super::rooms::Asked,
    pub(super) clock: Clock,
    _over: DropGuard,
}

/// What was sent to an agent.
#[derive(Default)]
pub(super) struct Sent {
    pub(super) welcome: bool,
    pub(super) layout: Option<rpc::Layout>,
    pub(super) leases: BTreeMap<Held, Offered>,
}

/// A lease that was sent to an agent.
pub(super) struct Offered {
    /// Whether the agent waits until the previous host has closed its files.
    pub(super) waits: bool,
    /// Expiry time of its last ticket, Unix milliseconds.
    pub(super) ticket_ends_ms: u64,
}

impl Offered {
    /// A lease that has ended, of which the agent may not know.
    const ENDED: Self = Self { waits: false, ticket_ends_ms: u64::MAX };
}

/// An attached storage node.
pub(super) struct Storage {
    number: u64,
    incarnation: NodeIncarnation,
    /// The address that it serves on.
    address: String,
    /// When it was last heard, by the leader's monotonic clock.
    heard: Duration,
    pub(super) down: Down<rpc::StorageDown>,
    pub(super) facts: bool,
    pub(super) layout: Option<rpc::Layout>,
    /// Revoked certificates that were last sent to it.
    pub(super) refused: Option<rpc::RefusedCertificates>,
    status: Option<rpc::StorageStatus>,
    /// Version of the space collection protocol; 0: an older release without it.
    pub(super) collects: u32,
    /// The last collection and step that were sent to it.
    pub(super) ordered: Option<(u64, rpc::CollectionStep)>,
    pub(super) locks: super::locks::Exchange,
    pub(super) clock: Clock,
    pub(super) damage: super::damage::Sent,
    /// Whether it reported data when it attached.
    held_data: bool,
    _over: DropGuard,
}

impl Storage {
    /// The node's last status report.
    pub(super) fn status(&self) -> Option<&rpc::StorageStatus> {
        self.status.as_ref()
    }

    /// Whether the node holds chunks, or a copy of a coordinator's state.
    pub(super) fn holds_data(&self) -> bool {
        let status = self.status.as_ref();
        self.held_data || status.is_some_and(|s| s.chunks > 0 || s.state_copies > 0)
    }
}

impl Agent {
    pub(super) fn boot_id(&self) -> u64 {
        self.boot_id
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }
}

impl Storage {
    pub(super) fn number(&self) -> u64 {
        self.number
    }
}

impl LeaderTerm {
    /// The attached process of an object, in the form that alarms use.
    pub(super) fn holder(&self, object: &str) -> Option<Holder> {
        match object.split_once('/')? {
            ("host", name) => {
                let agent = self.agents.get(name).filter(|agent| !agent.down.is_closed())?;
                Some(Holder { address: agent.address.clone(), heard: agent.heard })
            }
            (_, name) => {
                let node = self.storage.get(name).filter(|node| !node.down.is_closed())?;
                Some(Holder { address: node.address.clone(), heard: node.heard })
            }
        }
    }

    fn number(&mut self) -> u64 {
        self.next_session += 1;
        self.next_session
    }
}

impl Leader {
    /// The address of another agent that is attached for the same host and keeps its place.
    pub(crate) async fn rival_of_agent(&self, new: &Attached, address: &str) -> Option<String> {
        let (host, boot_id) = (&new.host, new.boot_id);
        let known = self.member.replica().read(|state| {
            let known = state.hosts.get(host);
            known.is_none_or(|known| known.boot_id == boot_id)
        });
        let object = format!("host/{host}");
        let holder = |term: &LeaderTerm| {
            term.agents.get(host).filter(|agent| agent.boot_id != boot_id)?;
            let now = self.member.clock().monotonic();
            // An agent that is silent for longer than its lease may be replaced.
            let heard =
                |holder: &Holder| now.saturating_sub(holder.heard) <= self.settings.lease.duration;
            term.holder(&object).filter(heard)
        };
        self.held_by(&object, address, known, holder).await
    }

    /// The address of another process that is attached for the same storage node and keeps its
    /// place.
    pub(crate) async fn rival_of_storage(&self, new: &StorageNode) -> Option<String> {
        let (name, incarnation) = (&new.name, new.incarnation);
        let known = self.member.replica().read(|state| {
            let known = state.storage.nodes.get(name);
            known.is_none_or(|known| known.incarnation == incarnation)
        });
        let object = format!("storage/{name}");
        let holder = |term: &LeaderTerm| {
            let other = term.storage.get(name).filter(|s| s.incarnation != incarnation)?;
            // A storage node reports as soon as it is attached, and every few seconds afterwards.
            other.status.as_ref()?;
            let now = self.member.clock().monotonic();
            let heard = |holder: &Holder| now.saturating_sub(holder.heard) <= STORAGE_SILENT;
            term.holder(&object).filter(heard)
        };
        self.held_by(&object, &new.addresses.join(", "), known, holder).await
    }

    /// Accepts an agent's stream. An earlier stream of the host is closed.
    ///
    /// # Errors
    /// [`AttachError`]. The agent retries, here or at the leader.
    pub(crate) async fn attach_agent(
        &self,
        mut attached: Attached,
        address: String,
        renews_tickets: bool,
    ) -> Result<(AgentSession, mpsc::Receiver<Result<rpc::AgentDown, Status>>), AttachError> {
        let term = self.member.prove().await?;
        if self.keys().is_none() {
            return Err(AttachError::NoKeys);
        }
        let (host, realm, boot_id) =
            (attached.host.clone(), attached.realm.clone(), attached.boot_id);
        if self.member.replica().read(|state| state.members.level)
            < outrider_state::levels::CAPABILITIES
        {
            attached.capabilities = None;
        }
        self.propose(Change::HostAttached(attached)).await?;
        self.agent_restarted(&host, boot_id).await?;
        let (down, receiver) = mpsc::channel(SESSION_QUEUE);
        let over = CancellationToken::new();
        let guard = over.clone().drop_guard();
        // Ended leases of this agent process. It may not know that they have ended.
        let ended: BTreeMap<Held, Offered> = self.member.replica().read(|state| {
            let open = state.jobs.open().filter(|(job, attempt)| {
                attempt.host == host
                    && attempt.boot_id == boot_id
                    && job.current(attempt.epoch).is_none()
            });
            open.map(|(job, attempt)| ((job.id, attempt.epoch), Offered::ENDED)).collect()
        });
        let pushed = self.member.clock().monotonic();
        let number = self.with_term(|leader_term| {
            if leader_term.term != term {
                return None;
            }
            let number = leader_term.number();
            let sent = Sent { leases: ended, ..Sent::default() };
            leader_term.last_heard.insert(host.clone(), self.member.clock().unix_millis());
            let agent = Agent {
                number,
                boot_id,
                renews_tickets,
                address,
                down,
                sent,
                beat: 0,
                heard: pushed,
                pushed,
                surveys: super::surveys::Asked::default(),
                rooms: super::rooms::Asked::default(),
                clock: Clock::default(),
                _over: guard,
            };
            leader_term.agents.insert(host.clone(), agent);
            Some(number)
        });
        let Some(number) = number.flatten() else {
            return Err(ProposeError::NotLeader { leader: self.member.leader_address() }.into());
        };
        tracing::info!(host, term, "agent attached");
        self.wake.notify_one();
        Ok((AgentSession { host, realm, number, term, over }, receiver))
    }

    /// A host has one agent process, so everything that an earlier one held is closed.
    async fn agent_restarted(&self, host: &str, boot_id: u64) -> Result<(), ProposeError> {
        let old: Vec<(JobId, LeaseEpoch, bool)> = self.member.replica().read(|state| {
            let open = state.jobs.open().filter(|(_, a)| a.host == host && a.boot_id != boot_id);
            open.map(|(job, a)| (job.id, a.epoch, job.current(a.epoch).is_some())).collect()
        });
        for (job, epoch, current) in old {
            if current {
                let why = format!("the agent on {host} restarted");
                self.propose(Change::LeaseLost { job, epoch, why, not_before_ms: 0 }).await?;
            }
            self.propose(Change::SourcesClosed { job, epoch }).await?;
        }
        Ok(())
    }

    /// Ends the session of an agent's stream. The agent's leases remain valid until they expire.
    pub(crate) fn detach_agent(&self, session: &AgentSession) {
        self.with_term(|term| {
            if term.agents.get(&session.host).is_some_and(|a| a.number == session.number) {
                term.agents.remove(&session.host);
                tracing::info!(host = session.host, "agent detached");
            }
        });
        self.wake.notify_one();
    }

    /// Answers a heartbeat: renews the host's leases if this member is provably the leader.
    pub(crate) async fn heartbeat(&self, session: &AgentSession, beat: u64) {
        let heard = self.member.clock().monotonic();
        match self.member.prove().await {
            Ok(term) if term == session.term => self.renew(session, beat, heard),
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, host = session.host, "heartbeat not answered"),
        }
    }

    fn renew(&self, session: &AgentSession, beat: u64, heard: Duration) {
        let held = self.leases_of(&session.host);
        let heard_ms = self.member.clock().unix_millis();
        self.with_term(|term| {
            let Some(agent) =
                term.agents.get_mut(&session.host).filter(|a| a.number == session.number)
            else {
                return;
            };
            agent.beat = agent.beat.max(beat);
            term.last_heard.insert(session.host.clone(), heard_ms);
            agent.heard = heard;
            for (held, boot_id) in held {
                let offered = agent.sent.leases.get_mut(&held);
                let Some(offered) = offered.filter(|_| boot_id == agent.boot_id) else { continue };
                let due = agent.renews_tickets && is_due(offered.ticket_ends_ms, heard_ms);
                let next = due.then(|| self.next_ticket(held)).flatten();
                let ends_ms = next.as_ref().map_or(offered.ticket_ends_ms, |next| next.ends_ms);
                let ticket = next.map(|next| next.ticket).unwrap_or_default();
                term.holds.renew(held, heard);
                if agent.down.try_send(Ok(renewal(held, beat, ticket))).is_ok() {
                    offered.ticket_ends_ms = ends_ms;
                }
                self.metrics.renewals.inc();
            }
        });
    }

    /// Renews the leases of agents that send no heartbeats, at intervals, while their streams are
    /// open.
    pub(super) async fn push_renewals(&self, term: u64) -> Result<(), ProposeError> {
        let now = self.member.clock().monotonic();
        let due =
            |agent: &Agent| agent.beat == 0 && now >= agent.pushed + self.settings.lease.renew;
        let hosts: Vec<String> = self
            .with_term(|leader_term| {
                let silent = leader_term.agents.iter().filter(|(_, agent)| due(agent));
                silent.map(|(host, _)| host.clone()).collect()
            })
            .unwrap_or_default();
        if hosts.is_empty() || self.member.prove().await? != term {
            return Ok(());
        }
        for host in hosts {
            let held = self.leases_of(&host);
            self.with_term(|leader_term| {
                let Some(agent) = leader_term.agents.get_mut(&host) else { return };
                agent.pushed = now;
                for (held, boot_id) in held {
                    if boot_id == agent.boot_id && agent.sent.leases.contains_key(&held) {
                        leader_term.holds.renew(held, now);
                        let _ = agent.down.try_send(Ok(renewal(held, 0, Vec::new())));
                        self.metrics.renewals.inc();
                    }
                }
            });
        }
        Ok(())
    }

    fn leases_of(&self, host: &str) -> Vec<(Held, u64)> {
        self.member.replica().read(|state| {
            let leased = state.jobs.running().map(|(job, lease)| (job.id, lease));
            leased
                .filter(|(_, lease)| lease.host == host)
                .map(|(id, lease)| ((id, lease.epoch), lease.boot_id))
                .collect()
        })
    }

    /// Reports to [`Self::follow`] which hosts have been silent for longer than any lease, and
    /// which are heard again. A new leader counts from the start of its term.
    pub(super) fn listen_for_silence(&self, term: u64) {
        let now = self.member.clock().monotonic();
        let known: Vec<String> =
            self.member.replica().read(|state| state.hosts.keys().cloned().collect());
        self.with_term(|leader_term| {
            for host in known {
                let attached = leader_term.agents.get(&host);
                let quiet = leader_term.quiet.entry(host.clone()).or_insert((now, false));
                if let Some(agent) = attached {
                    // An agent that sends no heartbeats counts as heard while its stream is open.
                    quiet.0 = if agent.beat == 0 { now } else { quiet.0.max(agent.heard) };
                }
                let silent = now.saturating_sub(quiet.0) > self.settings.lease.duration;
                if silent == quiet.1 {
                    continue;
                }
                // If the queue is full, the next step reports it.
                let event = Event::Silent { host: host.clone(), silent };
                if self.events.try_send((term, event)).is_ok() {
                    quiet.1 = silent;
                    tracing::info!(
                        host,
                        silent,
                        "cannot determine whether this host's agent is connected"
                    );
                }
            }
        });
    }

    /// Ends leases that have expired by the leader's clock.
    pub(super) async fn end_leases(&self, term: u64) -> Result<(), ProposeError> {
        let now = self.member.clock().monotonic();
        let open: Vec<Held> = self.member.replica().read(|state| {
            state.jobs.open().map(|(job, attempt)| (job.id, attempt.epoch)).collect()
        });
        let over = self
            .with_term(|leader_term| {
                leader_term.holds.sync(open.into_iter(), now);
                if leader_term.term == term { leader_term.holds.over(now) } else { Vec::new() }
            })
            .unwrap_or_default();
        for (job, epoch) in over {
            let lost = Change::LeaseLost {
                job,
                epoch,
                why: "its host was not heard from in time".to_owned(),
                not_before_ms: 0,
            };
            if self.propose(lost).await? == Outcome::Done {
                tracing::warn!(job_id = %job, lease_epoch = epoch.0, "lease lost");
                self.metrics.leases_lost.inc();
            }
            self.propose(Change::SourcesClosed { job, epoch }).await?;
        }
        Ok(())
    }

    /// Records that the agent has closed everything of a lease. If the lease was current, this
    /// gives it up.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub(crate) async fn closed(
        &self,
        session: &AgentSession,
        job: JobId,
        epoch: LeaseEpoch,
    ) -> Result<(), ProposeError> {
        let held = self.member.replica().read(|state| {
            let job = state.jobs.get(job)?;
            let attempt =
                job.attempts.iter().find(|a| a.epoch == epoch && a.host == session.host)?;
            Some(job.current(attempt.epoch).is_some())
        });
        match held {
            None => return Ok(()),
            Some(true) => {
                let why = format!("the agent on {} gave it up", session.host);
                // Pause before the next lease. Otherwise, an agent that cannot start the job would
                // receive it and return it in a tight loop.
                let pause = self.settings.limits.back_off_ms;
                let not_before_ms = self.member.clock().unix_millis().saturating_add(pause);
                self.propose(Change::LeaseLost { job, epoch, why, not_before_ms }).await?;
            }
            Some(false) => {}
        }
        self.propose(Change::SourcesClosed { job, epoch }).await?;
        Ok(())
    }

    /// Records a job's progress, as reported by its holder.
    pub(crate) fn progressed(
        &self,
        session: &AgentSession,
        job: JobId,
        epoch: LeaseEpoch,
        progress: Progress,
    ) {
        let current = self.member.replica().read(|state| {
            state
                .jobs
                .get(job)
                .and_then(|job| job.current(epoch))
                .is_some_and(|lease| lease.host == session.host)
        });
        if current {
            self.set_progress(job, progress);
        }
    }

    /// Accepts a storage node's stream.
    ///
    /// # Errors
    /// [`AttachError`].
    pub(crate) async fn attach_storage(
        &self,
        node: StorageNode,
        hello: &rpc::StorageHello,
    ) -> Result<(StorageSession, mpsc::Receiver<Result<rpc::StorageDown, Status>>), AttachError>
    {
        let term = self.member.prove().await?;
        let name = node.name.clone();
        let (incarnation, address) = (node.incarnation, node.addresses.join(", "));
        let generation = self
            .member
            .replica()
            .read(|state| (!state.storage.layout.pgs.is_empty()).then_some(state.generation));
        if let Some(found) = generation.filter(|own| *own < hello.generation) {
            let refusal = Refusal::Recovered { current: hello.generation, found };
            tracing::error!(storage = name, %refusal, "this coordinator dates from before a recovery");
            self.copies.object(&name, Objection::Recovered);
            return Err(AttachError::Refused(refusal));
        }
        let known = self.member.replica().read(|state| {
            let offline = |n: &StorageNode| StorageNode { online: node.online, ..n.clone() };
            state.storage.nodes.get(&name).map(offline).as_ref() == Some(&node)
        });
        if !known
            && let Outcome::Refused(refusal) =
                self.propose(Change::StorageSeen(Box::new(node.clone()))).await?
        {
            return Err(AttachError::Refused(refusal));
        }
        self.admit(&node, hello.holds_data).await?;
        let (down, receiver) = mpsc::channel(SESSION_QUEUE);
        let over = CancellationToken::new();
        let guard = over.clone().drop_guard();
        let number = self.with_term(|leader_term| {
            if leader_term.term != term {
                return None;
            }
            let number = leader_term.number();
            let session = Storage {
                number,
                incarnation,
                address,
                heard: self.member.clock().monotonic(),
                down,
                facts: false,
                layout: None,
                refused: None,
                status: None,
                collects: hello.collects,
                ordered: None,
                locks: super::locks::Exchange::new(hello.reports_locks),
                clock: Clock::default(),
                damage: super::damage::Sent::default(),
                held_data: hello.holds_data,
                _over: guard,
            };
            leader_term.storage.insert(name.clone(), session);
            Some(number)
        });
        let Some(number) = number.flatten() else {
            return Err(ProposeError::NotLeader { leader: self.member.leader_address() }.into());
        };
        tracing::info!(storage = name, term, "storage node attached");
        self.copies.node_attached();
        self.wake.notify_one();
        Ok((StorageSession { name, number, over }, receiver))
    }

    /// Ends the session of a storage node's stream.
    pub(crate) fn detach_storage(&self, session: &StorageSession) {
        self.with_term(|term| {
            if term.storage.get(&session.name).is_some_and(|s| s.number == session.number) {
                term.storage.remove(&session.name);
                tracing::info!(storage = session.name, "storage node detached");
            }
        });
        self.wake.notify_one();
    }

    /// Records the status report of a storage node.
    pub(crate) fn storage_status(&self, session: &StorageSession, status: rpc::StorageStatus) {
        let heard = self.member.clock().monotonic();
        self.with_term(|term| {
            if let Some(storage) =
                term.storage.get_mut(&session.name).filter(|s| s.number == session.number)
            {
                let harm = storage.status.as_ref().and_then(|last| last.harm.as_ref());
                if harm != status.harm.as_ref() {
                    self.wake.notify_one();
                }
                storage.status = Some(status);
                storage.heard = heard;
            }
        });
    }

    /// The last status reports of the attached storage nodes, by name.
    pub(crate) fn storage_statuses(&self) -> BTreeMap<String, Option<rpc::StorageStatus>> {
        self.with_term(|term| {
            term.storage.iter().map(|(name, s)| (name.clone(), s.status.clone())).collect()
        })
        .unwrap_or_default()
    }
}

/// `ticket` is empty if the job keeps the one it has.
fn renewal(held: Held, beat: u64, ticket: Vec<u8>) -> rpc::AgentDown {
    let (job_id, lease_epoch) = (held.0.to_string(), held.1.0);
    let renewal = rpc::LeaseRenewal { job_id, lease_epoch, beat, ticket };
    rpc::AgentDown { what: Some(rpc::agent_down::What::Renewal(renewal)) }
}
