//! Agents without hypervisors. They report VMs, migrate them, and commit recovery points without
//! data.

mod agent;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use outrider_api as api;
use outrider_process::identity::Identity;
use outrider_proto::ids::VmGuid;
use outrider_proto::role::Role;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use self::agent::SimulatedAgent;
use super::storage::ReceiptSigners;
use super::{Args, Distribution};
use outrider_client::Operator;
use outrider_settings::policy::PolicyChanges;
use outrider_terminal::CommandError;

/// Timeout for events that must happen.
const EVENT_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of finished backups that are not yet counted; beyond it, agents wait.
const MAX_UNCOUNTED_BACKUPS: usize = 1024;

/// State that all agents share.
struct FleetState {
    /// Host number of each VM, by VM number.
    places: Vec<AtomicU32>,
    guids: Vec<VmGuid>,
    signers: ReceiptSigners,
    /// Receives the duration of each backup's commit.
    commits: mpsc::Sender<Duration>,
}

pub(super) struct Fleet {
    world: Arc<FleetState>,
    agents: Vec<Arc<SimulatedAgent>>,
    tasks: JoinSet<()>,
    committed: tokio::sync::Mutex<mpsc::Receiver<Duration>>,
    began: Instant,
}

impl Fleet {
    pub(super) async fn start(
        args: &Args,
        members: &[String],
        identity: &impl Fn(Role, &str) -> Result<Arc<Identity>, CommandError>,
        signers: ReceiptSigners,
    ) -> Result<Self, CommandError> {
        let (commits, committed) = mpsc::channel(MAX_UNCOUNTED_BACKUPS);
        let world = Arc::new(FleetState {
            places: (0..args.vms).map(|vm| AtomicU32::new(vm % args.hosts)).collect(),
            guids: (0..args.vms).map(|_| VmGuid::random()).collect(),
            signers,
            commits,
        });
        let mut agents = Vec::new();
        for host in 0..args.hosts {
            let identity = identity(Role::Node, &name_of(host))?;
            agents.push(Arc::new(SimulatedAgent::new(host, members, identity, Arc::clone(&world))));
        }
        let began = Instant::now();
        let mut tasks = JoinSet::new();
        for agent in &agents {
            tasks.spawn(Arc::clone(agent).run());
        }
        let committed = tokio::sync::Mutex::new(committed);
        Ok(Self { world, agents, tasks, committed, began })
    }

    /// Waits until every VM has its host; returns the time since the start.
    pub(super) async fn all_placed(&self, operator: &Operator) -> Result<Duration, CommandError> {
        let wanted = self.world.places.len();
        let mut placed = 0;
        while self.began.elapsed() < EVENT_TIMEOUT {
            placed = operator.hosts().await?.iter().map(|host| host.vms as usize).sum();
            if placed == wanted {
                return Ok(self.began.elapsed());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(CommandError::new(format!(
            "only {placed} of {wanted} VMs were placed within {EVENT_TIMEOUT:?}"
        )))
    }

    /// Backs up `count` VMs at once; returns the total time and the duration of each commit.
    pub(super) async fn back_up(
        &self,
        operator: &Operator,
        count: u32,
    ) -> Result<(Duration, Distribution), CommandError> {
        if count == 0 {
            return Ok((Duration::ZERO, Distribution::default()));
        }
        let vms = self.world.guids.iter().take(count as usize);
        let vms = vms.map(|guid| format!("{REALM}/{guid}")).collect();
        let policy = PolicyChanges { require_all_disks: Some(true), ..Default::default() };
        operator.create_group("bench", vms, policy).await?;
        let began = Instant::now();
        let run = api::BackupRequest { group: "bench".into(), ..Default::default() };
        operator.run_backup(run).await?;
        let mut times = Distribution::default();
        let mut committed = self.committed.lock().await;
        for done in 0..count {
            let left = EVENT_TIMEOUT.saturating_sub(began.elapsed());
            match tokio::time::timeout(left, committed.recv()).await {
                Ok(Some(time)) => times.add(time),
                _ => {
                    return Err(CommandError::new(format!(
                        "only {done} of {count} backups ended within {EVENT_TIMEOUT:?}"
                    )));
                }
            }
        }
        Ok((began.elapsed(), times))
    }

    /// Migrates VMs at a steady rate; returns how long the coordinators took to follow each
    /// migration.
    pub(super) async fn migrate(
        &self,
        a_second: u32,
        length: Duration,
    ) -> Result<Distribution, CommandError> {
        let hosts = u32::try_from(self.agents.len())?;
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / a_second);
        // Each migration has its own task. If the ticks polled them, the result would be rounded up
        // to the next tick.
        let mut moving = JoinSet::new();
        let mut times = Distribution::default();
        let began = Instant::now();
        // VMs take turns, so that none migrates again before it has arrived.
        let mut vms = (0..self.world.places.len()).cycle();
        loop {
            tokio::select! {
                Some(moved) = moving.join_next() => times.note(moved?),
                _ = ticks.tick() => {
                    if began.elapsed() >= length {
                        break;
                    }
                    let vm = vms.next().unwrap_or_default();
                    let from = self.world.places[vm].load(Ordering::Relaxed);
                    let agent = |host: u32| Arc::clone(&self.agents[(host % hosts) as usize]);
                    let (source, target) = (agent(from), agent(from + 1));
                    moving.spawn(async move { target.take_over(vm, &source).await });
                }
            }
        }
        while let Some(moved) = moving.join_next().await {
            times.note(moved?);
        }
        Ok(times)
    }

    /// Backs up one VM each second, and then migrates it.
    pub(super) async fn keep_busy(
        &self,
        operator: &Operator,
        length: Duration,
    ) -> Result<(), CommandError> {
        let mut ticks = tokio::time::interval(Duration::from_secs(1));
        ticks.tick().await;
        let mut committed = self.committed.lock().await;
        let vms = self.world.guids.iter().enumerate().cycle();
        for (vm, guid) in vms.take(usize::try_from(length.as_secs().max(1))?) {
            let run = api::BackupRequest { vm: format!("{REALM}/{guid}"), ..Default::default() };
            operator.run_backup(run).await?;
            let ended = tokio::time::timeout(EVENT_TIMEOUT, committed.recv()).await;
            ended.map_err(|_| {
                CommandError::new(format!("a backup did not end within {EVENT_TIMEOUT:?}"))
            })?;
            let from = self.world.places[vm].load(Ordering::Relaxed) as usize;
            self.agents[(from + 1) % self.agents.len()].take_over(vm, &self.agents[from]).await;
            ticks.tick().await;
        }
        Ok(())
    }

    /// Waits for a leader other than the one that was killed; returns the time of its first
    /// confirmed answer.
    pub(super) async fn next_leader(
        &self,
        operator: &Operator,
        killed: u64,
    ) -> Result<Instant, CommandError> {
        let began = Instant::now();
        while began.elapsed() < EVENT_TIMEOUT {
            let status = operator.status().await;
            if status.is_ok_and(|status| !status.stale && status.leader_id != killed) {
                // A leader answers this call only after a quorum has confirmed it.
                operator.hosts().await?;
                return Ok(Instant::now());
            }
            tokio::time::sleep(POLL_INTERVAL / 4).await;
        }
        Err(CommandError::new("no other coordinator leads"))
    }

    /// Waits until every agent has attached after `since`; returns how long that took.
    pub(super) async fn all_attached(&self, since: Instant) -> Result<Duration, CommandError> {
        while since.elapsed() < EVENT_TIMEOUT {
            if self.agents.iter().all(|agent| agent.attached_since(since)) {
                return Ok(since.elapsed());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(CommandError::new("some agents do not find the new leader"))
    }

    pub(super) async fn stop(mut self) {
        self.tasks.shutdown().await;
    }
}

const REALM: &str = "bench";

fn name_of(host: u32) -> String {
    format!("h{host}")
}
