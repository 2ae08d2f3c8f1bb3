//! The leader's work: attached members, live leases, and the next steps.
//!
//! The loop is level-triggered. Any event wakes [`Leader::step`], which compares the replicated
//! state with what was last sent to each attached agent and storage node, and sends the difference.
//! What only the leader knows ([`LeaderTerm`]) ends with its leadership: sessions are cut, and all
//! members attach to the next leader.

pub(crate) mod admission;
mod alarms;
mod batches;
mod beginning;
mod certificates;
mod clocks;
pub(crate) mod collecting;
mod damage;
mod introduction;
mod keeping;
mod layout;
mod locks;
mod progress;
mod proofs;
mod protection;
mod pruning;
mod push;
mod repair;
mod rivals;
mod rooms;
mod sessions;
mod surveys;
mod tickets;
mod twins;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use batches::Batches;
pub(crate) use clocks::{Offset, taken_ms};
use outrider_control::follow::{Event, Follow};
use outrider_control::orphans::{Bounds, Watch};
use outrider_control::schedule::{Decision, Limits, Live, Planner};
use outrider_control::settings::{LeaseConfig, RetentionConfig, StorageConfig};
use outrider_process::identity::Validity;
use outrider_process::telemetry::current_traceparent;
use outrider_proto::ids::{DutyId, FabricId, GroupId, JobId, PointId, VmKey};
use outrider_proto::layout::Layout;
use outrider_raft::{Member, ProposeError, assert_not_reading};
use outrider_state::access::enrolment::Authority;
use outrider_state::facts::BackupKind;
use outrider_state::groups::calendar::Schedule;
use outrider_state::jobs::{NewJob, Work};
use outrider_state::{Change, Outcome, Refusal, State, levels};
use outrider_storage_client::transport::ChunkTransport;
pub(crate) use proofs::{Test, test_job};
pub(crate) use push::wire_layout;
pub(crate) use rivals::refusal;
pub(crate) use sessions::{AgentSession, AttachError};
pub(crate) use tickets::operator_ticket;
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;

pub(crate) use self::progress::{Outlook, Progress};
use crate::acting::{describe, out_of_scope, with_audit_entry};
use crate::alarms::Board;
use crate::keys::KeyRing;
use crate::lease::Holds;
use crate::metrics::{Metrics, gauge};
use crate::state_backups::Copies;

/// Events of agents that wait for a decision. When the queue is full, the agents' streams are not
/// read.
const EVENT_QUEUE: usize = 256;
/// The leader gives up if no majority confirms it within this time. The other members elect a new
/// leader in less.
const DOUBT: Duration = Duration::from_secs(2);
/// Longest pause between two steps, for changes that only time brings (leases, schedules).
const LOOK: Duration = Duration::from_millis(250);

/// Settings that do not change while the process runs.
#[derive(Debug, Clone)]
pub struct Settings {
    pub fabric: FabricId,
    /// This member's number, and the address where others reach it.
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) lease: LeaseConfig,
    pub(crate) storage: StorageConfig,
    pub(crate) limits: Limits,
    pub(crate) retention: RetentionConfig,
    /// Interval between two checks of a host for what backups left there.
    pub(crate) look_every: Duration,
    /// Limits below which such leftovers are not an alarm yet.
    pub(crate) bearable: Bounds,
    /// Time between the two checks of all hosts that prove that a VM no longer exists.
    pub(crate) absent_after: Duration,
    /// Certificate of the fabric's authority, PEM.
    pub(crate) ca_pem: String,
    /// The enrolment authority beside this member's certificate.
    pub(crate) enrolment: Option<Authority>,
}

/// The leader's work on this member. It exists also while the member does not lead, and all
/// services share it.
pub struct Leader {
    member: Member,
    settings: Settings,
    keys: OnceLock<Arc<KeyRing>>,
    /// Connects to storage nodes.
    pub(crate) transport: OnceLock<Arc<dyn ChunkTransport>>,
    term: Mutex<Option<LeaderTerm>>,
    progress: Mutex<BTreeMap<JobId, Progress>>,
    progressed: watch::Sender<u64>,
    events: mpsc::Sender<(u64, Event)>,
    wake: Notify,
    metrics: Metrics,
    board: Board,
    copies: Copies,
    /// Result of the last check of how VMs are protected.
    looked: protection::Looked,
    /// The last term for which [`Self::introduce`] has succeeded.
    introduced: tokio::sync::Mutex<Option<u64>>,
}

/// What this member knows only while it leads.
struct LeaderTerm {
    term: u64,
    /// Start of the term, by the member's monotonic clock.
    began: Duration,
    follow: Follow,
    planner: Planner,
    holds: Holds,
    agents: BTreeMap<String, sessions::Agent>,
    storage: BTreeMap<String, sessions::Storage>,
    /// Validity of the certificates of attached members, by object.
    certificates: BTreeMap<String, Validity>,
    /// Processes that were refused because their identity is in use.
    rivals: rivals::Rivals,
    /// Since when each host is silent, and whether that was reported to [`Follow`] already.
    quiet: BTreeMap<String, (Duration, bool)>,
    /// When each agent last sent a message, Unix milliseconds. It outlives the agent's session.
    last_heard: BTreeMap<String, u64>,
    /// Since when each VM runs on two hosts.
    twice: BTreeMap<VmKey, Duration>,
    /// What backups left on hosts, as of the last check.
    leftovers: Watch,
    /// Recovery points that are being removed.
    ending: keeping::Ending,
    /// The locks that storage nodes have reported.
    locks: locks::Ledger,
    /// Space collection on the storage nodes.
    collecting: collecting::Collecting,
    /// Layout changes in progress.
    tending: layout::Tending,
    /// Recovery points that operators asked to verify at once.
    verifies: damage::Verifies,
    /// When the ages of all proofs were last looked at, by the member's monotonic clock.
    proofs_looked: Option<Duration>,
    next_session: u64,
}

impl Leader {
    /// Creates the leader's work, and the queue that [`Self::follow`] reads.
    pub(crate) fn new(
        member: Member,
        settings: Settings,
        metrics: Metrics,
        board: Board,
    ) -> (Arc<Self>, mpsc::Receiver<(u64, Event)>) {
        let (events, queue) = mpsc::channel(EVENT_QUEUE);
        let leader = Self {
            member,
            settings,
            keys: OnceLock::new(),
            transport: OnceLock::new(),
            term: Mutex::default(),
            progress: Mutex::default(),
            progressed: watch::Sender::new(0),
            events,
            wake: Notify::new(),
            metrics,
            board,
            copies: Copies::default(),
            introduced: tokio::sync::Mutex::default(),
            looked: protection::Looked::default(),
        };
        (Arc::new(leader), queue)
    }

    /// The Raft member that this leader runs on.
    pub fn member(&self) -> &Member {
        &self.member
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Copies of the state on the storage nodes.
    pub(crate) fn copies(&self) -> &Copies {
        &self.copies
    }

    /// Triggers the next step now, because something outside the state changed.
    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }

    /// The board where parts of this member report alarms.
    pub(crate) fn board(&self) -> &Board {
        &self.board
    }

    /// The opened keys. `None` until the keys are replicated to this member and opened.
    pub(crate) fn keys(&self) -> Option<&Arc<KeyRing>> {
        self.keys.get()
    }

    /// Stores the opened keys.
    pub(crate) fn set_keys(&self, keys: KeyRing) {
        let _ = self.keys.set(Arc::new(keys));
        self.wake.notify_one();
    }

    /// Proposes a change; [`Self::step`] acts on its effect. If an operator asked for it, the audit
    /// log records who.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub(crate) async fn propose(&self, change: Change) -> Result<Outcome, ProposeError> {
        let refused = self.member.replica().read(|state| out_of_scope(state, &change));
        if let Some(refusal) = refused {
            return Ok(Refusal::People(refusal).into());
        }
        let audited = self.member.replica().read(|state| state.members.level) >= levels::AUDITED;
        let describe =
            |change: &Change| self.member.replica().read(|state| describe(state, change));
        let change = if audited { with_audit_entry(change, describe) } else { change };
        self.member.propose(change).await
    }

    /// Does the leader's work whenever this member leads, until the token is cancelled.
    pub(crate) async fn lead(&self, token: CancellationToken) {
        let mut applied = self.member.replica().changes();
        let mut raft = self.member.raft().metrics();
        loop {
            tokio::select! {
                () = token.cancelled() => break,
                _ = applied.changed() => {}
                // Raft has stopped for good, and the process is ending.
                changed = raft.changed() => if changed.is_err() { break },
                () = self.wake.notified() => {}
                () = tokio::time::sleep(LOOK) => {}
            }
            applied.mark_unchanged();
            raft.mark_unchanged();
            tokio::select! {
                () = token.cancelled() => break,
                () = self.step() => {}
            }
        }
        self.abdicate();
    }

    /// Disconnects agents and storage nodes when no majority confirms that this member still leads.
    /// openraft's leader does not step down by itself, and the others may have elected a new leader
    /// that agents and storage nodes must find.
    pub(crate) async fn doubt(&self, token: CancellationToken) {
        let mut proven = self.member.clock().monotonic();
        loop {
            tokio::select! {
                () = token.cancelled() => return,
                () = tokio::time::sleep(LOOK) => {}
            }
            let now = self.member.clock().monotonic();
            if self.lock().is_none() {
                proven = now;
                continue;
            }
            if matches!(tokio::time::timeout(DOUBT, self.member.prove()).await, Ok(Ok(_))) {
                proven = now;
            } else if self.member.clock().monotonic().saturating_sub(proven) > DOUBT {
                tracing::warn!("no majority confirms that this member leads");
                self.abdicate();
            }
        }
    }

    /// Turns the agents' reports into changes. A whole batch is judged on one state. This is safe
    /// because a batch has at most one report about each VM: see [`Batches::next`].
    pub(crate) async fn follow(
        &self,
        queue: mpsc::Receiver<(u64, Event)>,
        token: CancellationToken,
    ) {
        let mut batches = Batches::new(queue);
        loop {
            let (term, events) = tokio::select! {
                () = token.cancelled() => return,
                next = batches.next() => match next {
                    Some(next) => next,
                    None => return,
                },
            };
            let changes = self.with_term(|leader_term| {
                let decide = |state: &State| -> Vec<Change> {
                    events
                        .into_iter()
                        .flat_map(|event| leader_term.follow.apply(event, state))
                        .collect()
                };
                (leader_term.term == term).then(|| self.member.replica().read(decide))
            });
            let Some(changes) = changes.flatten().filter(|changes| !changes.is_empty()) else {
                continue;
            };
            let migrations = self.member.replica().read(|state| {
                let is_migration = |change: &&Change| match change {
                    Change::VmPlaced { vm, host } => state
                        .vms
                        .get(vm)
                        .and_then(|vm| vm.host.as_ref())
                        .is_some_and(|old| old != host),
                    _ => false,
                };
                changes.iter().filter(is_migration).count() as u64
            });
            tokio::select! {
                () = token.cancelled() => return,
                result = self.propose(Change::Many(changes)) => if let Err(error) = result {
                    // Nothing is lost: agents attach to the next leader with a full inventory.
                    tracing::warn!(%error, "what agents reported was not recorded");
                } else {
                    self.metrics.migrations.inc_by(migrations);
                },
            }
        }
    }

    /// Queues a report for [`Self::follow`].
    pub(crate) async fn report(&self, term: u64, event: Event) {
        // The queue is closed only while the process is ending.
        let _ = self.events.send((term, event)).await;
    }

    /// Compares everything once and does what is due.
    async fn step(&self) {
        let leads = self.member.leads();
        self.metrics.leader.set(i64::from(leads.is_some()));
        self.count();
        let Some(term) = leads else {
            self.abdicate();
            return;
        };
        if self.with_term(|leader_term| leader_term.term) != Some(term) {
            self.abdicate();
            // This also waits until everything that earlier leaders committed is applied here.
            if !matches!(self.member.prove().await, Ok(proven) if proven == term) {
                return;
            }
            self.introduce(term).await;
            self.begin(term);
        }
        if let Err(error) = self.work(term).await {
            tracing::debug!(%error, "the leader's work was interrupted");
        }
        self.update_sessions(term);
    }

    fn begin(&self, term: u64) {
        tracing::info!(term, "this member leads");
        self.metrics.reigns.inc();
        *self.lock() = Some(LeaderTerm {
            term,
            began: self.member.clock().monotonic(),
            twice: BTreeMap::new(),
            follow: Follow::new(self.settings.absent_after),
            planner: Planner::default(),
            holds: Holds::new(self.settings.lease.duration),
            agents: BTreeMap::new(),
            storage: BTreeMap::new(),
            certificates: BTreeMap::new(),
            rivals: rivals::Rivals::default(),
            quiet: BTreeMap::new(),
            last_heard: BTreeMap::new(),
            leftovers: Watch::default(),
            ending: keeping::Ending::default(),
            locks: locks::Ledger::default(),
            collecting: collecting::Collecting::begin(),
            tending: layout::Tending::default(),
            verifies: damage::Verifies::default(),
            proofs_looked: None,
            next_session: 1,
        });
    }

    pub(crate) fn abdicate(&self) {
        if let Some(leader_term) = self.lock().take() {
            tracing::info!(term = leader_term.term, "this member no longer leads");
            self.progress.lock().unwrap_or_else(PoisonError::into_inner).clear();
        }
    }

    /// Proposes the changes that are due.
    async fn work(&self, term: u64) -> Result<(), ProposeError> {
        self.record_own().await?;
        // A storage node is in the state before it has a session, and only that shows its data.
        if self.with_term(|term| !term.storage.is_empty()).unwrap_or_default()
            && self.holders_of_lost_data().is_empty()
            && let Some(layout) = self.member.replica().read(|state| {
                outrider_control::layout::plan(&state.storage, &self.settings.storage)
            })
        {
            self.propose(Change::SetLayout(Box::new(layout))).await?;
        }
        self.tend_layout().await?;
        self.end_leases(term).await?;
        self.listen_for_silence(term);
        self.note_copies().await?;
        self.review_clones(term);
        self.push_renewals(term).await?;
        self.look_at_hosts();
        self.note_damage().await?;
        if self.keys().is_none() {
            return Ok(());
        }
        let now = self.member.clock().unix_millis();
        let live = self.live();
        let decisions = self.with_term(|LeaderTerm { planner, .. }| {
            self.member
                .replica()
                .read(|state| planner.tick(state, &live, &self.settings.limits, now))
        });
        for decision in decisions.unwrap_or_default() {
            self.carry_out(decision).await?;
        }
        self.start_test_restores(&live).await
    }

    async fn carry_out(&self, decision: Decision) -> Result<(), ProposeError> {
        match decision {
            Decision::RunGroup { group, kind, vms, checks, skipped, next_run_ms } => {
                let job = |vm: VmKey| match checks.contains(&vm) {
                    true if kind != BackupKind::Full => {
                        let kind = BackupKind::ConsistencyCheck;
                        let why = self.why_check(&vm);
                        backup(vm, Some(group), kind, why)
                    }
                    _ => backup(vm, Some(group), kind, "scheduled"),
                };
                let scheduled = self.member.replica().read(|state| {
                    let schedule =
                        state.groups.get(&group).and_then(|group| group.schedule.as_ref());
                    schedule.is_some_and(Schedule::bounds_jobs)
                });
                let jobs = vms.into_iter().map(|vm| NewJob { scheduled, ..job(vm) }).collect();
                self.propose(Change::RunGroup { group, jobs, skipped, next_run_ms }).await?;
            }
            Decision::Cleanup { vm, why } => {
                let job = new_job(vm, None, |_| Work::Cleanup { why });
                self.propose(Change::CreateJob(Box::new(job))).await?;
            }
            Decision::Release { vm } => {
                let duty = DutyId::random();
                tracing::info!(%vm, "its host leaves: its base is given up");
                self.propose(Change::ReleaseBase { vm, duty }).await?;
            }
            Decision::Drop { job, host } => {
                let by = format!("the fabric: host {host} is leaving it");
                self.propose(Change::Cancel { job, by }).await?;
            }
            Decision::Skip { job, why: by, code } => {
                let level = self.member.replica().read(|state| state.members.level);
                let change = match code.filter(|_| level >= levels::TYPED_FACTS) {
                    Some(code) => Change::CancelWithCode { job, by, error_code: code.to_owned() },
                    None => Change::Cancel { job, by },
                };
                self.propose(change).await?;
            }
            Decision::TakeOver { job, host } => {
                tracing::info!(job_id = %job, host, "the host of a restore is down; this one continues");
                self.propose(Change::TakeOverRestore { job, host }).await?;
            }
            Decision::Lease { job, .. } if !self.may_write(job) => {}
            Decision::Lease { job, host, boot_id, placement } => {
                let outcome = self
                    .propose(Change::Lease { job, host: host.clone(), boot_id, placement })
                    .await?;
                if let Outcome::Leased(epoch) = outcome {
                    tracing::info!(job_id = %job, host, lease_epoch = epoch.0, "leased");
                    self.metrics.leases.inc();
                }
            }
        }
        Ok(())
    }

    /// The attached agents, and what else the scheduler needs from the leader.
    pub(crate) fn live(&self) -> Live {
        let (lent, storage_outage) = (self.lent(), self.storage_outage());
        let live = self.with_term(|term| Live {
            lent,
            storage_outage,
            attached: term
                .agents
                .iter()
                .map(|(host, agent)| (host.clone(), agent.boot_id()))
                .collect(),
            litter: self.member.replica().read(|state| term.leftovers.litter(state)),
            storage_nodes: self.member.replica().read(|state| {
                let nodes = state.storage.layout.nodes.iter();
                nodes.filter(|node| term.storage.contains_key(*node)).count()
            }),
        });
        live.unwrap_or_default()
    }

    /// When each agent last sent a message to this leader, Unix milliseconds.
    pub(crate) fn heard(&self) -> BTreeMap<String, u64> {
        self.with_term(|term| term.last_heard.clone()).unwrap_or_default()
    }

    /// The layout, with the online state of each storage node.
    pub(crate) fn layout(&self) -> Layout {
        let (mut layout, drained) =
            self.member.replica().read(|state| (state.storage.layout(), state.storage.drained()));
        if !layout.moves.is_empty() {
            layout.abandoned = self.abandoned_points();
        }
        self.with_term(|term| {
            for node in &mut layout.nodes {
                node.online = term.storage.contains_key(&node.name);
            }
            layout.drained = drained;
            layout.drained.retain(|node| term.storage.contains_key(&node.name));
            layout.drained.iter_mut().for_each(|node| node.online = true);
        });
        layout
    }

    /// Disconnects a host that was removed from the fabric, and drops what its agent reported.
    pub(crate) async fn forget_host(&self, host: &str) {
        let term = self.with_term(|leader_term| {
            leader_term.agents.remove(host);
            leader_term.quiet.remove(host);
            leader_term.last_heard.remove(host);
            leader_term.certificates.remove(&format!("host/{host}"));
            leader_term.leftovers.forget(host);
            leader_term.term
        });
        if let Some(term) = term {
            self.report(term, Event::Forgotten { host: host.to_owned() }).await;
        }
    }

    /// Locks the leader's term. The replica's lock is the innermost one: a caller that reads the
    /// state must not take another lock meanwhile.
    fn lock(&self) -> MutexGuard<'_, Option<LeaderTerm>> {
        assert_not_reading();
        self.term.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `work` on the current term, if this member leads.
    fn with_term<T>(&self, work: impl FnOnce(&mut LeaderTerm) -> T) -> Option<T> {
        self.lock().as_mut().map(work)
    }

    fn count(&self) {
        let m = &self.metrics;
        self.member.replica().read(|state| {
            let running = state.jobs.running().count();
            let pending = state.jobs.pending();
            m.jobs_running.set(gauge(running));
            m.jobs_pending.set(gauge(pending));
            m.vms.set(gauge(state.vms.len()));
            m.points.set(gauge(state.points.len()));
            m.open_duties.set(gauge(state.duties.values().filter(|duty| duty.is_open()).count()));
            m.resting_duties.set(gauge(state.resting_duties().count()));
        });
        let (agents, storage) =
            self.with_term(|term| (term.agents.len(), term.storage.len())).unwrap_or_default();
        m.agents.set(gauge(agents));
        m.storage_nodes.set(gauge(storage));
        m.trace_alarms.set(gauge(self.trace_alarms().len()));
        m.term.set(self.member.raft().metrics().borrow().current_term);
        m.applied.set(*self.member.replica().changes().borrow());
        self.forget_progress();
    }
}

/// Creates a backup job with its own trace.
pub(crate) fn backup(vm: VmKey, group: Option<GroupId>, kind: BackupKind, why: &str) -> NewJob {
    new_job(vm, group, |_| Work::Backup { kind, why: why.to_owned(), point: PointId::random() })
}

/// Creates a job. Its trace begins with the decision to run it.
pub(crate) fn new_job(
    vm: VmKey,
    group: Option<GroupId>,
    work: impl FnOnce(JobId) -> Work,
) -> NewJob {
    let id = JobId::random();
    let work = work(id);
    let span = tracing::info_span!("job", job_id = %id, vm = %vm, kind = work.name());
    let traceparent = span.in_scope(current_traceparent).unwrap_or_default();
    NewJob { id, work, vm, group, traceparent, scheduled: false }
}
