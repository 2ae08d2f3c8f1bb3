//! Watches whether the members complete their work, and makes an impaired leader give way.
//!
//! Each member measures its disk, its scheduling and its network paths, and reports them with its
//! [facts](crate::peers::MemberFacts). None of this bears on the safety of Raft.

mod clients;
mod diagnosis;
mod timeouts;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use self::clients::ClientReports;
pub use self::clients::{ClientReport, CutOffClients};
use self::diagnosis::Evidence;
pub use self::diagnosis::Impairment;
pub(crate) use self::diagnosis::MIN_SLOW_MS;
pub(crate) use self::timeouts::MAX_ALLOWANCE;
use self::timeouts::QuorumDisks;
use crate::election::TICK;
use crate::latency::LatencyMeter;
use crate::member::{Member, ProposeError};
use crate::peers::PeerView;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often an idle member writes, to learn whether its disk works.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(15);
/// The last part of each pause between checks is spent in short steps. A CPU quota delays each of
/// them by its period, and a single long sleep hardly at all.
const SHORT_STEPS: u32 = 5;
const SHORT_STEP: Duration = Duration::from_millis(2);
/// How long to wait for the write that shows that the disk works.
const WRITE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// A round trip of this length is well beyond that of the most distant supported site.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(500);
/// The number of checks that must find a fault before the leader gives way.
const CHECKS_BEFORE_HANDOVER: u32 = 4;
/// How often a single client can make this member hand over. The fault may be the client's.
const SINGLE_CLIENT_HANDOVER_INTERVAL: Duration = Duration::from_secs(300);

/// What a member has measured.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HealthReport {
    /// Whether heartbeats arrive, or a quorum has just confirmed that this member leads.
    pub has_leader: bool,
    /// Time for a durable write to the log.
    pub flush_ms: u64,
    pub flushes: FlushHistory,
    /// Set while its disk keeps a leader or a candidate from sending.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_wait: Option<DiskWait>,
    /// How late the timers of the process fire, in sum between two checks.
    pub lag_ms: u64,
    /// Members that do not answer this one.
    pub unreachable: BTreeSet<u64>,
    /// Members that answer it slowly.
    pub slow: BTreeSet<u64>,
    /// The clients that reach this member but not another, by the id of the other.
    pub cut_off: BTreeMap<u64, CutOffClients>,
    /// Whether it reaches any storage node, and for how many milliseconds that has been so.
    pub storage_path: Option<(bool, u64)>,
}

/// How even the flushes of a member are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlushHistory {
    /// The fastest of the last three.
    pub steady_ms: u64,
    /// The slowest of the last minutes.
    pub slowest_ms: u64,
    /// The third slowest of the last minutes.
    pub recurring_ms: u64,
}

/// Why a leader or a candidate is silent although it runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskWait {
    /// The term in which it leads or stands.
    pub term: u64,
    /// The age of the running flush.
    pub flush_ms: u64,
}

impl FlushHistory {
    fn of(meter: &LatencyMeter, now: Instant) -> Self {
        let [slowest_ms, _, recurring_ms] = meter.slowest(now).map(millis);
        Self { steady_ms: millis(meter.steady()), slowest_ms, recurring_ms }
    }
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The memory of the checks. No other lock is taken while it is held.
#[derive(Debug, Default)]
pub(super) struct HealthState {
    pauses: LatencyMeter,
    /// Term and id of another member that reports to lead.
    pub(super) reported_leader: Option<(u64, u64)>,
    pub(super) last_leadership_check: Option<Instant>,
    clients: ClientReports,
    storage_path: Option<(bool, Instant)>,
    /// The paths, as of the last check.
    paths: HealthReport,
    pub(super) disks: QuorumDisks,
    evidence: BTreeMap<u64, Evidence>,
}

impl Member {
    pub(super) fn health_report(&self) -> HealthReport {
        let now = Instant::now();
        let hears_leader = self.hears_leader();
        let flushes = self.log().flushes();
        let disk_wait = self.disk_wait();

        let health = self.health();
        let is_recent = |at| now - at < self.times().election_max;
        HealthReport {
            has_leader: hears_leader || health.last_leadership_check.is_some_and(is_recent),
            flush_ms: millis(flushes.latency(now)),
            flushes: FlushHistory::of(&flushes, now),
            disk_wait,
            lag_ms: millis(health.pauses.latency(now).saturating_sub(CHECK_INTERVAL)),
            storage_path: health.storage_path.map(|(works, since)| (works, millis(now - since))),
            ..health.paths.clone()
        }
    }

    pub(super) fn impairment(&self, id: u64) -> Option<Impairment> {
        self.health().evidence.get(&id)?.established.clone()
    }

    /// The time that the disks and the load of the fastest quorum add to a commit. Time limits
    /// grow by it, because no other leader would be faster.
    pub fn latency_allowance(&self) -> Duration {
        let disks = self.health().disks;
        if self.leads().is_none() {
            return disks.typical_allowance();
        }

        let [own_slowest, ..] = self.log().flushes().slowest(Instant::now());
        disks.leader_allowance(own_slowest, self.log().write_streak())
    }

    /// Records whether this member has a connection to a storage node.
    pub fn note_storage_path(&self, works: bool) {
        let path = &mut self.health().storage_path;
        if path.is_none_or(|(worked, _)| worked != works) {
            *path = Some((works, Instant::now()));
        }
    }

    /// Records which coordinators a client cannot reach.
    pub fn note_client(&self, mut report: ClientReport) {
        let members = self.membership().members;
        let mut health = self.health();
        // A member that is down says nothing about the client's path.
        report.unreachable.retain(|id| {
            *id != self.id() && members.contains_key(id) && !health.paths.unreachable.contains(id)
        });
        health.clients.record(report, Instant::now());
    }

    /// Confirms that this member leads, and that its disk completes a write.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn check_writable(&self) -> Result<(), ProposeError> {
        if self.leads().is_some() && self.membership().voters.len() > 1 {
            let written = self.log().probe();
            let written = self.within(WRITE_CHECK_TIMEOUT, written).await;
            written.ok_or(ProposeError::NoMajority)?;
        }
        self.confirm_within(Duration::ZERO).await?;
        // It is about to give way, which would leave the caller's change in doubt.
        match diagnosis::outlier(&self.views(), self.id()) {
            Some(_) => Err(ProposeError::NotLeader { leader: None }),
            None => Ok(()),
        }
    }

    /// Waits for `limit` plus the [allowance](Self::latency_allowance), which may change meanwhile.
    pub(super) async fn within<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let (began, mut work) = (Instant::now(), Box::pin(work));
        loop {
            let left = (limit + self.latency_allowance()).checked_sub(began.elapsed())?;
            if let Ok(done) = tokio::time::timeout(left.min(CHECK_INTERVAL), &mut work).await {
                return Some(done);
            }
        }
    }

    /// Judges all members regularly. Runs until it is dropped.
    pub(super) async fn check_health(&self) {
        loop {
            self.health().pauses.begin(Instant::now());
            tokio::time::sleep(CHECK_INTERVAL - SHORT_STEP * SHORT_STEPS).await;
            for _ in 0..SHORT_STEPS {
                tokio::time::sleep(SHORT_STEP).await;
            }
            self.health().pauses.end(Instant::now());
            let views: Vec<_> = self.views().into_iter().filter(|view| view.member).collect();
            // A comparison of disks needs fresh figures of all of them.
            let is_any_slow = self.log().flushes().newest() >= Duration::from_millis(MIN_SLOW_MS)
                || views.iter().filter_map(PeerView::health).any(|it| it.flush_ms >= MIN_SLOW_MS);
            self.log().start_probe(if is_any_slow { CHECK_INTERVAL } else { IDLE_PROBE_INTERVAL });
            self.health().update(&views, self.id());
        }
    }

    /// Gives up leadership whenever another member would serve better. Runs until it is dropped.
    pub(super) async fn give_way_when_impaired(&self) {
        let (mut impaired_checks, mut cut_off_checks) = (0_u32, 0);
        let mut last_handover = None::<Instant>;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if self.leads().is_none() {
                (impaired_checks, cut_off_checks) = (0, 0);
                continue;
            }
            let views = self.views();
            let impairment = diagnosis::outlier(&views, self.id());
            impaired_checks = match impairment {
                Some(_) => impaired_checks + 1,
                None => impaired_checks.saturating_sub(1),
            };
            if let Some(impairment) =
                impairment.filter(|_| impaired_checks >= CHECKS_BEFORE_HANDOVER)
            {
                tracing::warn!(?impairment, "giving up leadership: the others work better");
                self.resign().await;
                continue;
            }
            let may_follow_one =
                last_handover.is_none_or(|at| at.elapsed() > SINGLE_CLIENT_HANDOVER_INTERVAL);
            let successor = diagnosis::better_connected(&views, self.id(), may_follow_one);
            cut_off_checks = successor.map_or(0, |_| cut_off_checks + 1);
            if cut_off_checks >= CHECKS_BEFORE_HANDOVER {
                tracing::warn!(successor, "giving up leadership: clients cannot reach this member");
                cut_off_checks = 0;
                match self.transfer(successor).await {
                    Ok(_) => last_handover = Some(Instant::now()),
                    Err(error) => tracing::warn!(%error, "leadership was not handed over"),
                }
            }
        }
    }

    /// Sends nothing until the others have had time to elect a leader. Unlike a transfer, this
    /// needs neither the disk nor the network.
    async fn resign(&self) {
        let Ok(_changing) = self.changing().try_lock() else { return };
        let _paused = self.pause();
        let until = Instant::now() + self.times().election_max * 8;
        while self.leads().is_some() && Instant::now() < until {
            tokio::time::sleep(TICK).await;
        }
    }
}

impl HealthState {
    fn update(&mut self, views: &[PeerView], own: u64) {
        let ids = |is: fn(&&PeerView) -> bool| views.iter().filter(is).map(|it| it.id).collect();
        self.paths.unreachable = ids(|view| !view.reachable);
        self.paths.slow = ids(|view| view.reachable && view.round_trip >= SLOW_ROUND_TRIP);
        self.paths.cut_off = self.clients.summary(Instant::now());
        self.disks = QuorumDisks::of(views);
        let others = views.iter().filter(|view| view.id != own && view.reachable);
        let facts = others.filter_map(|view| view.facts.as_ref().filter(|it| it.id == view.id));
        let leaders = facts.filter(|it| it.role == "leader" && it.membership.voters.contains(&own));
        self.reported_leader = leaders.map(|facts| (facts.term, facts.id)).max();
        self.evidence.retain(|id, _| views.iter().any(|view| view.id == *id));
        for view in views {
            self.evidence.entry(view.id).or_default().add(diagnosis::diagnose(views, view.id));
        }
    }
}
