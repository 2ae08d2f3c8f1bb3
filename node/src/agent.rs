//! The agent's process: connects to the hypervisor and the leader, and runs one task per job.
//!
//! | file | job |
//! | --- | --- |
//! | `session` | the stream: what goes up, what comes down, finding the leader again |
//! | `leader_link` | how the stream is opened |
//! | `watcher` | what the hypervisor reports: a full inventory, then differences |
//! | `free_space` | free space for restored VMs, when the leader asks |
//! | `restore_preview` | what a restore would do here, when the leader asks |
//! | `plans` | the readings of this host that the questions of each plan share |
//! | `survey` | backup artifacts on this host, when the leader asks |
//! | `support` | this host's support bundle, when the leader asks |
//! | `unfinished_writes` | settles interrupted rollbacks and failbacks, also without a leader |
//! | `standbys` | surveys the standby VMs, also without a leader, and reports them |
//! | `jobs` | the leases that this host holds, and their tasks |
//! | `attempt` | one attempt at the work of a lease, and its report |
//! | `late_hooks` | post-backup hooks of attempts that no longer run |
//! | [`status`] | the status file that `outrider node status` reads |
//! | `messages` | the agent's facts as messages |

pub mod attempt;
mod free_space;
mod jobs;
mod late_hooks;
mod leader_link;
mod messages;
mod plans;
mod queries;
mod restore_preview;
mod session;
mod standbys;
pub mod status;
mod support;
mod survey;
mod unfinished_writes;
mod watcher;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use outrider_hypervisor::Backend;
use outrider_hypervisor::orphans::VmArtifacts;
use outrider_process::identity::Identity;
use outrider_process::identity::generation::Generation;
use outrider_process::identity::renewal::keep_fresh;
use outrider_process::net::leader::LeaderClient;
use outrider_process::net::network::Network;
use outrider_process::runtime::clock::{Clock, SystemClock};
use outrider_process::runtime::tasks::TaskGroup;
use outrider_process::telemetry::metrics::Metrics;
use outrider_process::telemetry::observability::{self, Readiness};
use outrider_proto::ids::FabricId;
use outrider_proto::layout::Layout;
use outrider_proto::role::Role;
use outrider_proto::rpc::StandbyReports;
use outrider_storage_client::{ClientRole, Limits as StoreLimits, StoreClient};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

pub use self::leader_link::{LeaderLink, LeaderMessages};
pub use self::session::serve;
use crate::backend::Backends;
use crate::bandwidth::Bandwidth;
use crate::config::Config;
use crate::coordinator_client::{Coordinator, GrpcCoordinator};
use crate::error::{BoundAddresses, NodeError};
use crate::hooks;
use crate::metrics::NodeMetrics;
use crate::pipeline::WorkerPool;
use crate::postgres::watch::ArchiveWatch;
use crate::stream::StreamSources;
use crate::stream::server::StreamServer;

/// How long running jobs may take to close their files when the process shuts down.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
/// How long a hypervisor may take to list the backup artifacts.
const ORPHAN_SCAN_TIMEOUT: Duration = Duration::from_secs(60);

/// State that all parts of the agent share.
pub struct Agent {
    pub(crate) config: Config,
    pub(crate) fabric: FabricId,
    pub(crate) source: Backend,
    pub(crate) coordinator: Arc<dyn Coordinator>,
    pub(crate) leader: Arc<dyn LeaderLink>,
    pub(crate) storage: StoreClient,
    pub(crate) layout: watch::Sender<Layout>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) pool: WorkerPool,
    /// Backups that wait for a limit keep their memory, so restores have a budget of their own while
    /// there is one.
    pub(crate) restore_pool: WorkerPool,
    /// For backups that their group limits, so that they do not slow down those of other groups.
    pub(crate) share_pool: WorkerPool,
    pub(crate) bandwidth: Arc<Bandwidth>,
    pub(crate) metrics: NodeMetrics,
    pub(crate) network: Network,
    pub(crate) boot_id: u64,
    pub(crate) commands: Arc<hooks::HostHooks>,
    /// Where its jobs get their streams.
    pub streams: Arc<StreamSources>,
    pub(crate) trials: crate::restore::PreviewTrials,
    /// The last survey of this host's standbys.
    pub(crate) standbys: watch::Sender<StandbyReports>,
    /// A rollback or a failback may have left work on this host.
    pub(crate) write_interrupted: tokio::sync::Notify,
    /// Coordinators of an older generation (from before a recovery) are ignored.
    pub(crate) generation: Generation,
}

/// What connects an agent to the world. The simulator supplies its own.
pub struct Environment {
    /// The hypervisor of this host.
    pub source: Backend,
    /// Takes the calls of jobs.
    pub coordinator: Arc<dyn Coordinator>,
    /// Opens the stream to the leader.
    pub leader: Arc<dyn LeaderLink>,
    /// Client of the storage nodes.
    pub storage: StoreClient,
    /// Passes the leader's layouts to `storage`.
    pub layout: watch::Sender<Layout>,
    /// Dates recovery points, and measures leases.
    pub clock: Arc<dyn Clock>,
    /// The networks that connections may use.
    pub network: Network,
}

impl Agent {
    /// An agent that does nothing until it is passed to [`serve`].
    ///
    /// # Errors
    /// [`NodeError`]: the fabric's id or the recorded generation is invalid.
    pub fn assemble(
        config: Config,
        environment: Environment,
        metrics: NodeMetrics,
    ) -> Result<Arc<Self>, NodeError> {
        let Environment { source, coordinator, leader, storage, layout, clock, network } =
            environment;
        let bandwidth = Arc::new(Bandwidth::new(&config.bandwidth, clock.clone(), &metrics));
        let pool = config.limits.pool();
        let trials = crate::restore::PreviewTrials::new(config.scratch_dir.clone());
        Ok(Arc::new(Self {
            fabric: fabric_of(&config)?,
            generation: Generation::open(&config.identity_dir)?,
            source,
            coordinator,
            leader,
            storage,
            layout,
            clock,
            // Once for what is being fetched, and again for what waits for the disk.
            restore_pool: pool.with_own_budget(2 * pool.bytes()),
            share_pool: pool.with_own_budget(pool.bytes()),
            pool,
            bandwidth,
            metrics,
            network,
            boot_id: rand::random(),
            trials,
            standbys: watch::Sender::default(),
            write_interrupted: tokio::sync::Notify::new(),
            commands: Arc::new(hooks::HostHooks::new(config.commands.clone())),
            streams: Arc::new(StreamSources {
                configured: config.streams.clone(),
                watch: ArchiveWatch::load(&config.state_dir()),
                ..StreamSources::default()
            }),
            config,
        }))
    }
}

/// Runs a node agent until `token` is cancelled. Once it works, `ready` receives its addresses.
///
/// # Errors
/// [`NodeError`]: only errors that waiting does not cure.
#[inline(never)]
pub fn run(
    config: Config,
    backends: &dyn Backends,
    ready: oneshot::Sender<BoundAddresses>,
    token: CancellationToken,
) -> BoxFuture<'_, Result<(), NodeError>> {
    // Boxed, so that each role is compiled in its own crate, in parallel with the others.
    Box::pin(run_agent(config, backends, ready, token))
}

async fn run_agent(
    mut config: Config,
    backends: &dyn Backends,
    ready: oneshot::Sender<BoundAddresses>,
    token: CancellationToken,
) -> Result<(), NodeError> {
    let identity = Arc::new(Identity::load(&config.identity_dir)?);
    let peer = identity.peer();
    if peer.role != Role::Node || peer.name != config.name {
        let advice = if peer.role == Role::Node {
            format!(
                "if that is this host, write name = {:?} in its configuration, in exactly that \
                 letter case; otherwise issue a certificate for this host",
                peer.name
            )
        } else {
            "set `identity_dir` to the folder with this host's certificate".to_owned()
        };
        return Err(NodeError::WrongIdentity {
            dir: config.identity_dir.display().to_string(),
            found: peer.to_string(),
            expected: config.name.clone(),
            advice,
        });
    }
    let fabric = fabric_of(&config)?;
    config.validate()?;
    config.state_dir = Some(crate::state_dir::prepare(&config).map_err(NodeError::StateDir)?);
    let tasks = TaskGroup::new("node");
    let mut registry = Metrics::new("node", &config.name);
    let metrics = NodeMetrics::register(&mut registry);
    let registry = registry.publish(fabric, &tasks);
    let (readiness, ready_now) = watch::channel(Readiness::starting());
    if let Some(path) = &config.status_file {
        let (path, name) = (path.clone(), config.name.clone());
        let (seen, token) = (ready_now.clone(), tasks.token());
        tasks.spawn("status", status::maintain(path, name, seen, metrics.clone(), token));
    }
    let mut bound = BoundAddresses::default();
    if let Some(address) = config.observability {
        bound.observability =
            Some(observability::serve(address, registry, ready_now, &tasks).await?);
    }
    let source = tokio::select! {
        connected = backends.connect(&config, fabric, &tasks) => connected?,
        () = token.cancelled() => return Ok(()),
    };
    let (layout, layout_seen) = watch::channel(Layout::default());
    let store_limits =
        StoreLimits { in_flight: config.limits.in_flight.as_usize(), ..StoreLimits::default() };
    let network = Network::new(config.network.clone());
    let (role, through) = (ClientRole::Agent, network.clone());
    let storage = StoreClient::through(&identity, fabric, layout_seen, role, store_limits, through)
        .map_err(|e| NodeError::Storage(e.to_string()))?;
    let leader = Arc::new(
        LeaderClient::new(config.coordinators.clone(), Arc::clone(&identity))
            .over(network.clone())
            .remembering(&config.identity_dir),
    );
    tasks.spawn("coordinators", Arc::clone(&leader).track_coordinators(tasks.token()));
    tasks.spawn("renewal", keep_fresh(identity.clone(), Arc::clone(&leader), tasks.token()));
    let environment = Environment {
        source,
        coordinator: Arc::new(GrpcCoordinator::new(leader.clone(), config.jobs.coordinator_wait)),
        leader: leader.clone(),
        storage,
        layout,
        clock: Arc::new(SystemClock::new()),
        network,
    };
    let agent = Agent::assemble(config, environment, metrics)?;
    tasks.spawn("bandwidth", agent.bandwidth.clone().watch(tasks.token()));
    let (sources, leader_timeout) = (agent.streams.clone(), agent.config.jobs.coordinator_wait);
    StreamServer {
        reports: parking_lot::Mutex::default(),
        open_run: parking_lot::Mutex::default(),
        sources,
        leader,
        leader_timeout,
        agent: agent.clone(),
    }
    .start(agent.config.socket.as_deref(), &tasks);
    late_hooks::resume(&agent, &tasks).await;
    // Before the first connection, if the hypervisor already answers.
    watcher::exclude_cluster_networks(&agent).await;
    // The caller may have dropped the receiver: it does not need the address.
    let _ = ready.send(bound);
    let served = tokio::select! {
        () = serve(&agent, &tasks, &readiness) => Ok(()),
        () = token.cancelled() => Ok(()),
    };
    readiness.send_replace(Readiness::NotReady("ending".into()));
    let report = tasks.shutdown(SHUTDOWN_GRACE).await;
    if !report.is_clean() {
        tracing::warn!(%report, "tasks were still running when the agent stopped");
    }
    late_hooks::drain(&agent).await;
    served
}

/// Lists the backup artifacts on this host, without coordinators. Read-only.
///
/// # Errors
/// [`NodeError`]: the hypervisor does not answer.
pub async fn scan_orphans(
    config: &Config,
    backends: &dyn Backends,
) -> Result<Vec<VmArtifacts>, NodeError> {
    let fabric = fabric_of(config)?;
    let tasks = TaskGroup::new("look");
    let looked = async {
        let source = backends.connect(config, fabric, &tasks).await?;
        source.artifacts().await.map_err(|e| NodeError::OrphanScan(e.to_string()))
    };
    let found = match tokio::time::timeout(ORPHAN_SCAN_TIMEOUT, looked).await {
        Ok(found) => found,
        Err(_) => Err(NodeError::OrphanScan("it did not answer within a minute".into())),
    };
    tasks.shutdown(SHUTDOWN_GRACE).await;
    found
}

/// The fabric that a configuration names.
///
/// # Errors
/// It is no UUID.
pub fn fabric_of(config: &Config) -> Result<FabricId, NodeError> {
    config.fabric.parse().map_err(|_| NodeError::Config {
        key: "fabric",
        value: config.fabric.clone(),
        reason: "expected the fabric's UUID, as `outrider fabric init` printed it".into(),
    })
}
