//! A Raft member: starts Raft, proposes changes, and confirms that it leads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use openraft::error::{CheckIsLeaderError, ClientWriteError, InitializeError, RaftError};
use openraft::{BasicNode, Config, ServerState, SnapshotPolicy};
use outrider_process::identity::Identity;
use outrider_process::io::fs::FsError;
use outrider_process::runtime::backoff::Backoff;
use outrider_process::runtime::clock::Clock;
use outrider_state::{Change, Command, Outcome, levels};
use tokio::sync::{Mutex, watch};

use crate::addresses::OwnAddress;
use crate::admission::{Admission, Participation};
use crate::election::{Candidacy, TICK};
use crate::health::HealthState;
use crate::joining::{MembershipStatus, SharedStatus};
use crate::log_store::LogStore;
use crate::network::RaftNetworkPool;
use crate::peers::Peers;
use crate::replica::Replica;
use crate::snapshots::Snapshots;
use crate::space::DiskReserve;
use crate::store::RaftStore;
use crate::upgrade::UpgradePending;
use crate::{Raft, upgrade};

/// How long a leadership check can be reused. Far shorter than the time between an agent's
/// cut-off and the end of its lease, so that it does not reduce that safety margin.
const LEADERSHIP_CHECK_TTL: Duration = Duration::from_millis(100);
/// Number of rounds to the quorum before a leadership check fails.
const LEADERSHIP_CHECK_ROUNDS: u32 = 3;
/// How long to wait for a quorum. A leader without one would wait forever, so callers get an
/// error and retry.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of entries kept before a snapshot, for members that lag a little.
const RETAINED_ENTRIES: u64 = 1_000;
/// Bytes of a snapshot per message.
const SNAPSHOT_CHUNK_LEN: u64 = 512 << 10;
/// Maximum number of entries per append request.
const MAX_APPEND_ENTRIES: u64 = 64;

/// Raft timing.
#[derive(Debug, Clone, Copy)]
pub struct RaftTimes {
    pub heartbeat: Duration,
    pub election_min: Duration,
    pub election_max: Duration,
}

/// What a member needs to start besides its database.
pub struct MemberSetup {
    pub id: u64,
    pub identity: Arc<Identity>,
    pub times: RaftTimes,
    pub clock: Arc<dyn Clock>,
    /// The coordinators in the configuration file: addresses by number.
    pub listed: BTreeMap<u64, String>,
    /// The file system with the member's database.
    pub space: DiskReserve,
}

/// A member of the Raft group.
#[derive(Clone)]
pub struct Member {
    raft: Raft,
    replica: Replica,
    clock: Arc<dyn Clock>,
    leadership_check: Arc<Mutex<Option<LeadershipCheck>>>,
    id: u64,
    admission: Arc<Admission>,
    candidacy: Arc<parking_lot::Mutex<Candidacy>>,
    health: Arc<parking_lot::Mutex<HealthState>>,
    log: LogStore,
    network: RaftNetworkPool,
    snapshots: Snapshots,
    peers: Peers,
    listed: Arc<BTreeMap<u64, String>>,
    space: DiskReserve,
    shown: Arc<SharedStatus>,
    /// Held while the membership or the leader changes.
    changing: Arc<Mutex<()>>,
    /// Set while leadership is handed over. Nothing is proposed or confirmed meanwhile.
    paused: Arc<AtomicBool>,
    times: RaftTimes,
    resumed: Option<ResumedTerm>,
    /// A random number that tells this process from others.
    process: u64,
    /// Whether a current leader has reached this process. The stored vote names a leader earlier.
    leader_seen: watch::Sender<bool>,
}

/// openraft lets a restarted leader continue to lead in its term. Its log contains what it had
/// committed, but it does not know how far that reaches. Until the whole log is applied, its state
/// may lack confirmed changes.
#[derive(Debug, Clone, Copy)]
struct ResumedTerm {
    term: u64,
    last: u64,
}

/// Resumes heartbeats and proposals when it is dropped.
pub(super) struct PauseGuard<'a>(&'a Member);

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        self.0.set_paused(false);
    }
}

struct LeadershipCheck {
    at: Duration,
    term: u64,
}

/// Why a command was not confirmed.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// Another member leads, or none does.
    #[error("this coordinator is not the leader")]
    NotLeader { leader: Option<String> },
    /// The change may take effect later, or never.
    #[error("no quorum of coordinators confirmed the change in time")]
    NoMajority,
    /// The fabric does not list this coordinator.
    #[error("{}", outside(*.0))]
    Outside(MembershipStatus),
    /// Some member would not understand the change.
    #[error(transparent)]
    Behind(#[from] UpgradePending),
    /// Raft has stopped.
    #[error("Raft has stopped on this member")]
    Stopped(#[source] Box<openraft::error::Fatal<u64>>),
}

fn outside(place: MembershipStatus) -> &'static str {
    match place {
        MembershipStatus::Removed => {
            "this coordinator was removed from the fabric; ask another one, and stop this one"
        }
        MembershipStatus::Waiting | MembershipStatus::Inside => {
            "this coordinator is not a member of the fabric yet; ask another one, and add this one with `outrider coordinator add`"
        }
    }
}

/// Why Raft cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The Raft times contradict each other.
    #[error("[raft] has times that cannot work together: {0}")]
    Config(#[source] Box<openraft::ConfigError>),
    /// An even number of coordinators would create a new fabric.
    #[error(
        "members lists {found} coordinators, and there is no fabric yet: begin a new one with 1, 3 or 5, since an even number \
         survives no more losses than one less; others are added later with `outrider coordinator add`"
    )]
    Even {
        /// Number of listed coordinators.
        found: usize,
    },
    /// openraft stopped right after its start.
    #[error("Raft cannot be started; check the database")]
    Raft(#[source] Box<openraft::error::Fatal<u64>>),
    /// The member's standing cannot be written to disk.
    #[error("the database does not take what this member has to remember; look at its disk")]
    Mark(#[source] FsError),
    /// Too few members know what was confirmed.
    #[error(
        "this coordinator does not know what it acknowledged, and another one does not, either: what a quorum confirmed may be \
         lost with them, so neither votes. `outrider coordinator force-new` on a member that is intact continues with what that \
         one has; `outrider coordinator recover --kit FILE` rebuilds the fabric from its storage nodes"
    )]
    TooMuchLost,
    /// Another process runs as this member, and the others reach that one.
    #[error(
        "another process runs as coordinator {id}, at {address}, where the other coordinators reach it: stop this one, which is a copy \
         of it or has its `id`. A new coordinator needs an identity and an `id` of its own (`outrider fabric issue`) and an empty data_dir"
    )]
    DuplicateMember {
        /// This member's number.
        id: u64,
        /// The address of the other process.
        address: String,
    },
    /// The others continued without entries that this member knows to be committed.
    #[error(
        "this coordinator holds committed entries that the others do not have; the next start sets its database aside and joins again"
    )]
    Contradicted,
}

impl Member {
    /// Starts Raft on an opened store.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(store: RaftStore, setup: MemberSetup) -> Result<Self, StartError> {
        let MemberSetup { id, identity, times, clock, listed, space } = setup;
        let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        let config = Config {
            cluster_name: "outrider".to_owned(),
            heartbeat_interval: millis(times.heartbeat),
            election_timeout_min: millis(times.election_min),
            election_timeout_max: millis(times.election_max),
            install_snapshot_timeout: 10_000,
            max_payload_entries: MAX_APPEND_ENTRIES,
            // See `cadence`.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: RETAINED_ENTRIES,
            snapshot_max_chunk_size: SNAPSHOT_CHUNK_LEN,
            ..Config::default()
        };
        let config = Arc::new(config.validate().map_err(|e| StartError::Config(Box::new(e)))?);
        let resumed = {
            let log = store.log.index();
            let vote = log.heard.vote.filter(|vote| vote.committed && vote.leader_id.node_id == id);
            vote.zip(log.last())
                .map(|(vote, last)| ResumedTerm { term: vote.leader_id.term, last: last.index })
        };
        let own_address =
            listed.get(&id).map(|address| OwnAddress { id, address: address.clone() });
        let network = RaftNetworkPool::new(identity, own_address, store.replica.clone());
        let snapshots = store.machine.snapshots();
        let raft = Raft::new(id, config, network.clone(), store.log.clone(), store.machine)
            .await
            .map_err(|fatal| StartError::Raft(Box::new(fatal)))?;
        let admission = Arc::new(store.admission);
        // The member that creates a new fabric stands for election anyway: see `bootstrap`.
        let mut candidacy = Candidacy::default();
        candidacy.is_admitted = admission.participation() == Participation::Full;
        raft.runtime_config().elect(candidacy.is_admitted);
        // Until Raft's task has run, its metrics show an empty database. It reports the real ones
        // before it answers a request.
        raft.with_raft_state(|_| ()).await.map_err(|fatal| StartError::Raft(Box::new(fatal)))?;
        Ok(Self {
            raft,
            replica: store.replica,
            clock,
            leadership_check: Arc::default(),
            id,
            admission,
            candidacy: Arc::new(candidacy.into()),
            health: Arc::default(),
            log: store.log,
            network,
            snapshots,
            peers: Peers::default(),
            listed: Arc::new(listed),
            space,
            shown: Arc::default(),
            changing: Arc::default(),
            paused: Arc::default(),
            times,
            resumed,
            process: Backoff::any_seed().max(1),
            leader_seen: watch::Sender::new(false),
        })
    }

    pub(super) fn shown(&self) -> &SharedStatus {
        &self.shown
    }

    pub(super) fn changing(&self) -> &Mutex<()> {
        &self.changing
    }

    /// How long members must not hear from a leader before they vote for another one.
    pub(super) fn handover_pause(&self) -> Duration {
        self.times.election_max + Duration::from_millis(50)
    }

    pub(super) fn times(&self) -> RaftTimes {
        self.times
    }

    pub(super) fn candidacy(&self) -> parking_lot::MutexGuard<'_, Candidacy> {
        self.candidacy.lock()
    }

    pub(super) fn health(&self) -> parking_lot::MutexGuard<'_, HealthState> {
        self.health.lock()
    }

    pub(super) fn log(&self) -> &LogStore {
        &self.log
    }

    /// Pauses this leader's heartbeats and proposals while it hands over.
    pub(super) fn pause(&self) -> PauseGuard<'_> {
        self.set_paused(true);
        PauseGuard(self)
    }

    pub(super) fn is_paused(&self) -> bool {
        self.paused.load(Ordering::SeqCst)
    }

    fn set_paused(&self, paused: bool) {
        self.paused.store(paused, Ordering::SeqCst);
        self.raft.runtime_config().heartbeat(!paused);
    }

    pub(super) fn network(&self) -> &RaftNetworkPool {
        &self.network
    }

    pub(super) fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    pub(super) fn peers(&self) -> &Peers {
        &self.peers
    }

    pub(super) fn listed(&self) -> &BTreeMap<u64, String> {
        &self.listed
    }

    /// The file system with the member's data.
    pub fn space(&self) -> &DiskReserve {
        &self.space
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn leader_seen(&self) -> &watch::Sender<bool> {
        &self.leader_seen
    }

    pub(super) fn process(&self) -> u64 {
        self.process
    }

    /// Whether this member votes and acknowledges without bounds. It does not right after it
    /// started with an empty database.
    pub fn takes_part(&self) -> watch::Receiver<bool> {
        self.admission.full()
    }

    /// Whether the fabric lists this coordinator.
    pub(super) fn place(&self) -> watch::Receiver<MembershipStatus> {
        self.shown.watch()
    }

    /// Whether the others continued without entries that this member holds. It must be restarted,
    /// and then joins again.
    pub fn is_contradicted(&self) -> bool {
        self.admission.is_contradicted()
    }

    /// The restrictions on this member.
    pub(super) fn admission(&self) -> &Admission {
        &self.admission
    }

    /// Creates the first membership of a new fabric, unless there is one, and stands for election.
    ///
    /// # Errors
    /// [`StartError::Raft`].
    pub(super) async fn bootstrap(
        &self,
        members: &BTreeMap<u64, String>,
    ) -> Result<(), StartError> {
        self.stand();
        let members: BTreeMap<u64, BasicNode> =
            members.iter().map(|(id, address)| (*id, BasicNode::new(address))).collect();
        match self.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotInMembers(error))) => {
                // The configuration was validated, so this does not happen. openraft offers no way
                // to recover from it here.
                tracing::error!(%error, "this member is not in its own list of members");
                Ok(())
            }
            Err(RaftError::Fatal(fatal)) => Err(StartError::Raft(Box::new(fatal))),
        }
    }

    /// This member's copy of the replicated state.
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The clock for commands and leases.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// The term in which this member believes that it leads. That is enough to try something, but
    /// never to promise it: see [`Self::confirm_leadership`].
    pub fn leads(&self) -> Option<u64> {
        self.current_leader().filter(|leader| *leader == self.id)?;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        (metrics.state == ServerState::Leader && metrics.current_leader == Some(metrics.id))
            .then_some(metrics.current_term)
    }

    /// Raft learns of no new leader while it waits for the disk or cannot be called, so another
    /// member's report of a later term takes precedence.
    pub(super) fn current_leader(&self) -> Option<u64> {
        let reported = self.health().reported_leader;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let is_news = |term| {
            term > metrics.current_term
                || (term == metrics.current_term && metrics.current_leader.is_none())
        };
        reported.filter(|(term, _)| is_news(*term)).map(|(_, id)| id).or(metrics.current_leader)
    }

    /// Address of the leader, as far as this member knows.
    pub fn leader_address(&self) -> Option<String> {
        self.advertised(self.current_leader()?)
    }

    /// The address at which clients reach a member.
    pub fn advertised(&self, id: u64) -> Option<String> {
        let recorded = || self.replica.read(|state| state.advertised.get(&id).cloned());
        self.reported_address(id)
            .or_else(recorded)
            .or_else(|| self.membership().members.remove(&id))
    }

    /// Proposes a change with the current time. Returns its outcome once a quorum has it on disk
    /// and it is applied here.
    ///
    /// # Errors
    /// [`ProposeError`]. The change may still take effect after an error, so changes can be
    /// proposed again.
    ///
    /// # Cancel safety
    /// The proposal continues when the future is dropped.
    pub async fn propose(&self, change: Change) -> Result<Outcome, ProposeError> {
        self.may_lead()?;
        self.require_floor()?;
        if !self.replica.read(|state| state.members.knows(&change)) {
            let level = levels::level_of(&change);
            upgrade::check(level, &self.views())?;

            // No entry is above the level of its log, which decides who may read that log.
            if !matches!(change, Change::RaiseLevel { .. }) {
                self.write(Change::RaiseLevel { level }).await?;
            }
        }
        self.write(change).await
    }

    pub(super) async fn write(&self, change: Change) -> Result<Outcome, ProposeError> {
        let command = Command { at_ms: self.clock.unix_millis(), change };
        let written = self.within(QUORUM_TIMEOUT, self.raft.client_write(command)).await;
        match written.ok_or(ProposeError::NoMajority)? {
            Ok(written) => Ok(written.data),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => {
                let reported = to.leader_node.map(|node| node.addr);
                Err(ProposeError::NotLeader { leader: self.leader_address().or(reported) })
            }
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(_))) => {
                // Commands never change the membership.
                Err(ProposeError::NotLeader { leader: None })
            }
            Err(RaftError::Fatal(fatal)) => Err(ProposeError::Stopped(Box::new(fatal))),
        }
    }

    /// Confirms with a round to a quorum that this member leads and that its state is current and
    /// at least at level [`levels::FLOOR`]. Returns the term.
    ///
    /// Callers within `LEADERSHIP_CHECK_TTL` of a check's start share it, and so do callers that asked
    /// before it started. So even with distant members, no caller waits for more than two rounds.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn confirm_leadership(&self) -> Result<u64, ProposeError> {
        self.confirm_within(LEADERSHIP_CHECK_TTL).await
    }

    /// As [`Self::confirm_leadership`], by a round that began at most `max_age` ago.
    pub(super) async fn confirm_within(&self, max_age: Duration) -> Result<u64, ProposeError> {
        self.may_lead()?;
        let confirmed = self.within(QUORUM_TIMEOUT, self.ask_quorum(max_age)).await;
        confirmed.unwrap_or(Err(ProposeError::NotLeader { leader: None }))
    }

    async fn ask_quorum(&self, max_age: Duration) -> Result<u64, ProposeError> {
        let asked = self.clock.monotonic();
        // Deliberately held during the round, so that waiting callers share its result.
        let mut check = self.leadership_check.lock().await;
        let leads = self.leads();
        if let Some(check) = &*check
            && leads == Some(check.term)
            && (check.at >= asked || self.clock.monotonic().saturating_sub(check.at) < max_age)
        {
            return Ok(check.term);
        }
        *check = None;
        let mut rounds = 1;
        loop {
            let at = self.clock.monotonic();
            match self.raft.ensure_linearizable().await {
                Ok(_) => {
                    let not_leader = || ProposeError::NotLeader { leader: self.leader_address() };
                    let term = self.leads().ok_or_else(not_leader)?;
                    if let Some(ResumedTerm { last, .. }) = self.resumed.filter(|r| r.term == term)
                    {
                        let wait = self.raft.wait(Some(QUORUM_TIMEOUT));
                        let applied =
                            wait.applied_index_at_least(Some(last), "all before the start");
                        applied.await.map_err(|_| ProposeError::NotLeader { leader: None })?;
                    }
                    self.reach_floor().await?;
                    *check = Some(LeadershipCheck { at, term });
                    self.health().last_leadership_check = Some(Instant::now());
                    return Ok(term);
                }
                Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(to))) => {
                    let reported = to.leader_node.map(|node| node.addr);
                    return Err(ProposeError::NotLeader {
                        leader: self.leader_address().or(reported),
                    });
                }
                // A member that is busy writing may miss a round.
                Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_)))
                    if rounds < LEADERSHIP_CHECK_ROUNDS =>
                {
                    rounds += 1;
                }
                Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_)))
                    if self.clock.monotonic().saturating_sub(asked) < self.latency_allowance() =>
                {
                    tokio::time::sleep(TICK).await;
                    // Each round is a heartbeat, which would hold up a handover.
                    self.may_lead()?;
                }
                Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => {
                    return Err(ProposeError::NotLeader { leader: None });
                }
                Err(RaftError::Fatal(fatal)) => {
                    return Err(ProposeError::Stopped(Box::new(fatal)));
                }
            }
        }
    }

    fn may_lead(&self) -> Result<(), ProposeError> {
        match self.shown.get() {
            MembershipStatus::Inside if self.is_paused() => {
                Err(ProposeError::NotLeader { leader: None })
            }
            // Raft would say the same, but not while it waits for the disk.
            MembershipStatus::Inside if self.current_leader().is_some_and(|id| id != self.id) => {
                Err(ProposeError::NotLeader { leader: self.leader_address() })
            }
            MembershipStatus::Inside => Ok(()),
            place => Err(ProposeError::Outside(place)),
        }
    }

    /// Waits until Raft's core has stopped by itself. It stops for good when a write fails, and
    /// then this member can do nothing more.
    pub async fn ended(&self) -> openraft::error::Fatal<u64> {
        let mut metrics = self.raft.metrics();
        loop {
            if let Err(fatal) = &metrics.borrow_and_update().running_state {
                return fatal.clone();
            }
            if metrics.changed().await.is_err() {
                return openraft::error::Fatal::Stopped;
            }
        }
    }

    /// Stops this member from ever standing for election again.
    pub fn stand_back(&self) {
        self.update_candidacy(|it| it.has_withdrawn = true);
    }

    /// Lets this member stand for election, unless [`Self::stand_back`] was called.
    pub(super) fn stand(&self) {
        self.update_candidacy(|it| it.is_admitted = true);
    }

    /// Stands for election immediately.
    #[expect(clippy::result_large_err, reason = "openraft defines this error")]
    pub(super) async fn take_over(&self) -> Result<(), openraft::error::Fatal<u64>> {
        if *self.takes_part().borrow() && !self.candidacy().has_withdrawn {
            tracing::info!("the leader hands over to this member");
            self.raft.trigger().elect().await?;
        }
        Ok(())
    }

    /// Stops Raft and waits until it has ended.
    pub async fn shutdown(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(%error, "Raft did not stop in order");
        }
        self.admission.close();
    }
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Member")
    }
}
