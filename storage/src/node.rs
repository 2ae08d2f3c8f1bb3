//! Assembles, starts and stops a storage node.

mod attachment;
mod environment;
mod process;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use outrider_process::identity::generation::{Generation, GenerationError};
use outrider_process::identity::{Identity, IdentityError};
use outrider_process::io::disk::{Disk, SystemDisk};
use outrider_process::net::ports::{self, BindError};
use outrider_process::runtime::blocking;
use outrider_process::runtime::clock::SystemClock;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_process::telemetry::metrics::Metrics;
use outrider_proto::ids::NodeIncarnation;
use outrider_proto::layout::{Layout, StorageNode};
use outrider_storage_client::quic::{QuicTransport, endpoint, share_port};
use outrider_storage_client::transport::ClientRole;
use outrider_storage_client::{Limits as ClientLimits, TransportError};
use tokio::sync::watch;

use crate::catch_up::CatchUp;
use crate::catch_up::audit::Auditor;
use crate::catch_up::layout_progress::LayoutProgress;
use crate::config::Config;
use crate::empty_folder::EmptyFolderGate;
use crate::error::OpenError;
use crate::gc::{GarbageCollector, GcOrder, GcProgress};
use crate::health::{HealthMonitor, system_probe};
use crate::locks::PointLocks;
use crate::metrics::{StorageMetrics, register_reads};
use crate::peers::{PeerLimits, Peers};
use crate::put_windows::PutWindows;
use crate::quotas::DailyQuotas;
use crate::registry::FabricFacts;
use crate::revoked::RevokedCertificates;
use crate::scrub::Scrubber;
use crate::scrub::early::{self, EarlyChecks};
use crate::scrub::repair::{DamageReport, Repairer};
use crate::scrub::verify::{ScrubProgress, VerifyRequest};
use crate::server::{self, RequestContext};
use crate::state_backups::{StateBackupError, StateBackups};
use crate::store::{Store, StoreConfig};

pub use self::environment::{Environment, ReceiptSigner};
pub use self::process::run;

/// Subfolder of the data folder for a renewed certificate.
pub(crate) const RENEWED_CERTIFICATE_DIR: &str = "certificate";
/// Time limit for open requests during a shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the reserve file, bytes.
const MAX_RESERVE: u64 = 64 << 20;

/// Why a storage node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The identity cannot be loaded.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The certificate belongs to another node or fabric than the configured one.
    #[error(
        "the certificate in {dir} is of {found}, the configuration of storage node {name} in fabric {fabric}: correct one of them"
    )]
    OtherIdentity {
        /// Identity folder.
        dir: String,
        /// Member in the certificate.
        found: String,
        /// Configured name.
        name: String,
        /// Configured fabric.
        fabric: String,
    },
    /// The store cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The fabric's generation cannot be read or stored.
    #[error(transparent)]
    Generation(#[from] GenerationError),
    /// The folder for backups of the coordinators' state cannot be used.
    #[error("the backups of the coordinators' state cannot be stored")]
    Copies(#[from] StateBackupError),
    /// The node cannot listen on a port.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The QUIC endpoint cannot be opened.
    #[error("storage node {name} cannot open its QUIC endpoint on {address}")]
    Endpoint {
        /// Name of the storage node.
        name: String,
        /// Address that was tried.
        address: SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The client for other storage nodes cannot be created.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// A critical task ended.
    #[error("a part of storage node {name} ended unexpectedly; see its log")]
    Ended {
        /// Name of the storage node.
        name: String,
    },
}

/// A running storage node.
pub struct StorageServer {
    /// Address on which it listens.
    pub address: SocketAddr,
    /// Its entry in the layout.
    pub described: StorageNode,
    /// Its store.
    pub store: Arc<Store>,
    /// Its backups of the coordinators' state.
    pub state_backups: Arc<StateBackups>,
    /// Sets how far garbage collection may proceed. The registry or a test writes to it.
    pub orders: watch::Sender<GcOrder>,
    /// Progress of garbage collection.
    pub progress: watch::Receiver<GcProgress>,
    /// Sets the data to verify immediately. The registry or a test writes to it.
    pub requests: watch::Sender<Vec<VerifyRequest>>,
    /// Progress of the scrub.
    pub scrubbed: watch::Receiver<ScrubProgress>,
    /// Lost and damaged data.
    pub damage: watch::Receiver<DamageReport>,
    /// Starts the checks that do not wait for the scrub.
    pub early: early::CheckRequests,
    /// Locks of recovery points.
    pub locks: Arc<PointLocks>,
    /// Sets the layout. The registry or a test writes to it.
    pub layout: watch::Sender<Layout>,
    /// Sets the public key that verifies tickets.
    pub ticket_key: watch::Sender<Option<[u8; 32]>>,
    /// Sets the revoked certificates.
    pub refused: watch::Sender<RevokedCertificates>,
    /// Whether data may be missing on this node.
    pub incomplete: watch::Receiver<bool>,
    /// Progress of this node in following the layout.
    pub followed: watch::Receiver<LayoutProgress>,
    /// What requests use.
    pub context: Arc<RequestContext>,
    /// Whether it has yet to fetch data from the nodes that are up.
    behind: watch::Receiver<bool>,
    health: Arc<HealthMonitor>,
    disk: Arc<dyn Disk>,
    metrics: StorageMetrics,
    tasks: TaskGroup,
}

impl StorageServer {
    /// Opens the store and serves requests. It does not contact coordinators: see [`run`].
    ///
    /// # Errors
    /// [`StorageError`].
    pub async fn start(
        config: &Config,
        identity: Arc<Identity>,
        metrics: &mut Metrics,
        tasks: TaskGroup,
    ) -> Result<Self, StorageError> {
        Self::start_on(Arc::new(SystemDisk), config, identity, metrics, tasks).await
    }

    /// As [`StorageServer::start`], on another disk.
    ///
    /// # Errors
    /// [`StorageError`].
    pub async fn start_on(
        disk: Arc<dyn Disk>,
        config: &Config,
        identity: Arc<Identity>,
        metrics: &mut Metrics,
        tasks: TaskGroup,
    ) -> Result<Self, StorageError> {
        Self::start_above(None, disk, config, identity, metrics, tasks).await
    }

    async fn start_above(
        registered_incarnation: Option<NodeIncarnation>,
        disk: Arc<dyn Disk>,
        config: &Config,
        identity: Arc<Identity>,
        metrics: &mut Metrics,
        tasks: TaskGroup,
    ) -> Result<Self, StorageError> {
        let peer = identity.peer();
        if peer.name != config.name || peer.fabric != config.fabric.to_string() {
            return Err(StorageError::OtherIdentity {
                dir: config.identity_dir.display().to_string(),
                found: format!("{peer} in fabric {}", peer.fabric),
                name: config.name.clone(),
                fabric: config.fabric.to_string(),
            });
        }
        let limits = &config.limits;
        let socket = ports::bind_udp(config.listen, "listen")?;
        let failed = |source| StorageError::Endpoint {
            name: config.name.clone(),
            address: config.listen,
            source,
        };
        let window = u32::try_from(limits.connection_window.as_u64()).unwrap_or(u32::MAX);
        let client = ClientLimits {
            connection_window: window,
            barrier: limits.barrier,
            ..ClientLimits::default()
        };
        let transport = QuicTransport::new(&identity, config.fabric, ClientRole::Storage, &client)?;
        let listener = server::listener(&identity, window)?;
        let environment = Environment {
            disk,
            medium: outrider_format::Medium::default(),
            probe: system_probe(),
            tables: None,
            clock: Arc::new(SystemClock::new()),
            transport: Arc::new(transport),
            address: socket.local_addr().map_err(failed)?,
            signer: identity,
            registered_incarnation,
        };
        let sockets = share_port(socket, client.sockets).into_iter();
        let node = Self::assemble(environment, config, metrics, tasks).await?;
        let endpoints = sockets.map(|socket| endpoint(Some(socket), Some(listener.clone())));
        let endpoints = endpoints.collect::<Result<_, _>>().map_err(failed)?;
        let budget = limits.receive_budget.as_u64();
        server::serve(Arc::clone(&node.context), endpoints, budget, window, &node.tasks);
        Ok(node)
    }

    /// Opens the store and starts the node's tasks. It does not listen: requests arrive through
    /// [`server::LocalSession`].
    ///
    /// # Errors
    /// [`StorageError`].
    pub async fn assemble(
        environment: Environment,
        config: &Config,
        metrics: &mut Metrics,
        tasks: TaskGroup,
    ) -> Result<Self, StorageError> {
        let Environment {
            disk,
            medium,
            probe,
            tables,
            clock,
            transport,
            address,
            signer,
            registered_incarnation,
        } = environment;
        let limits = &config.limits;
        let bytes = |size: outrider_process::config::ByteSize| {
            usize::try_from(size.as_u64()).unwrap_or(usize::MAX)
        };
        let min_free = limits.min_free_bytes(&config.data_dir);
        let store_config = StoreConfig {
            segment_size: config.segment_size.as_u64(),
            sync_bytes: limits.sync_bytes.as_u64(),
            queue_bytes: bytes(limits.write_queue),
            min_free,
            reserve: if config.read_only { 0 } else { min_free.min(MAX_RESERVE) },
            quota: config.quota.map_or(u64::MAX, |quota| quota.as_u64()),
            read_only: config.read_only,
            index_memory: limits.index_memory.as_u64(),
            index_dir: config.index_dir.clone(),
            disk_type: config.disk_type,
            patches: config.patches,
            read_ahead_memory: limits.read_ahead_memory.as_u64(),
            table_cache: limits.table_cache.as_u64(),
            registered_incarnation: registered_incarnation.unwrap_or(NodeIncarnation(0)),
            tables,
            medium,
            clock: Arc::clone(&clock),
            ..StoreConfig::new(config.fabric, config.name.clone())
        };
        let (dir, opened_on) = (config.data_dir.clone(), Arc::clone(&disk));
        let store = blocking::spawn(move || Store::open_on(&dir, store_config, opened_on))
            .await
            .map_err(|_| StorageError::Ended { name: config.name.clone() })??;
        let store = Arc::new(store);
        let must_ask = registered_incarnation.is_some() && store.status().segments == 0;
        let gate = EmptyFolderGate::new(&config.data_dir, must_ask);
        tasks.spawn("load-index", Arc::clone(&store).load_index(tasks.token()));
        let generation = Arc::new(Generation::open(&config.data_dir)?);
        let state_backups = Arc::new(StateBackups::open(&config.data_dir, generation)?);
        let locks = Arc::new(PointLocks::open(&config.data_dir, Arc::clone(&clock))?);
        tasks.spawn("locks", Arc::clone(&locks).count(tasks.token()));
        let facts = FabricFacts::load(&config.data_dir);
        let (layout, layout_view) = watch::channel(facts.layout);
        let (ticket_key, ticket_view) = watch::channel(facts.ticket_key);
        let (refused, refused_view) = watch::channel(facts.refused);
        let (incomplete_sender, incomplete) = watch::channel(true);
        let (behind_sender, behind) = watch::channel(true);
        let (followed_sender, followed) = watch::channel(LayoutProgress::default());
        let client = ClientLimits::default();
        let peer_limits = PeerLimits {
            queue_bytes: bytes(limits.forward_queue),
            queue_timeout: limits.forward_timeout,
            pauses: (client.first_pause, client.max_pause),
        };
        let peers =
            Arc::new(Peers::new(transport, layout_view.clone(), peer_limits, tasks.child("peers")));
        let storage_metrics = StorageMetrics::register(metrics);
        register_reads(metrics, &store.reader);
        let context = Arc::new(RequestContext {
            quotas: DailyQuotas::default(),
            fabric: config.fabric,
            name: config.name.clone(),
            signer: Arc::clone(&signer),
            store: Arc::clone(&store),
            state_backups: Arc::clone(&state_backups),
            locks: Arc::clone(&locks),
            gate: gate.clone(),
            windows: PutWindows::new(limits.windows),
            peers: Arc::clone(&peers),
            layout: layout_view.clone(),
            ticket_key: ticket_view,
            refused: refused_view,
            catching_up: incomplete.clone(),
            clock: Arc::clone(&clock),
            metrics: storage_metrics.clone(),
            barrier: limits.barrier,
            peer_request: limits.peer_request,
        });
        let health = HealthMonitor::start(probe, &context, config, &tasks);
        let (orders, ordered) = watch::channel(GcOrder::default());
        let (progress_sender, progress) = watch::channel(GcProgress::default());
        let collector = GarbageCollector {
            name: config.name.clone(),
            store: Arc::clone(&store),
            peers: Arc::clone(&peers),
            layout: layout_view.clone(),
            orders: ordered,
            progress: progress_sender,
            dir: config.data_dir.clone(),
            memory: limits.collect_memory.as_u64(),
            rate: limits.compact_rate.as_u64(),
        };
        tasks.spawn("collector", collector.run(tasks.token()));
        let (damage_sender, damage) = watch::channel(DamageReport::default());
        let repairer = Repairer {
            name: config.name.clone(),
            store: Arc::clone(&store),
            peers: Arc::clone(&peers),
            layout: layout_view.clone(),
            incomplete: incomplete.clone(),
            damage: damage_sender,
            metrics: storage_metrics.clone(),
            rate: limits.catch_up_rate.as_u64(),
        };
        tasks.spawn(
            "repair",
            gate.clone().then(tasks.token(), Box::pin(repairer.run(tasks.token()))),
        );
        let checks = EarlyChecks {
            name: config.name.clone(),
            store: Arc::clone(&store),
            peers: Arc::clone(&peers),
            layout: layout_view.clone(),
            incomplete: incomplete.clone(),
            rate: limits.scrub_rate.as_u64(),
        };
        let early = checks.spawn(&tasks);
        let (requests, requests_view) = watch::channel(Vec::new());
        let (scrubbed_sender, scrubbed) = watch::channel(ScrubProgress::default());
        let scrub = Scrubber {
            name: config.name.clone(),
            store: Arc::clone(&store),
            peers: Arc::clone(&peers),
            layout: layout_view.clone(),
            behind: behind.clone(),
            requests: requests_view,
            progress: scrubbed_sender,
            clock,
            dir: config.data_dir.clone(),
            metrics: storage_metrics.clone(),
            interval: config.scrub_interval,
            rate: limits.scrub_rate.as_u64(),
        };
        tasks.spawn("scrub", gate.clone().then(tasks.token(), Box::pin(scrub.run(tasks.token()))));
        let auditor = Auditor {
            name: config.name.clone(),
            store: Arc::clone(&store),
            peers: Arc::clone(&peers),
            layout: layout_view.clone(),
            followed: followed_sender.clone(),
            read_only: config.read_only,
            rate: limits.catch_up_rate.as_u64(),
        };
        tasks.spawn("audit", auditor.run(tasks.token()));
        let catch_up = CatchUp {
            name: config.name.clone(),
            store: Arc::clone(&store),
            locks: Arc::clone(&locks),
            peers,
            layout: layout_view,
            incomplete: incomplete_sender,
            behind: behind_sender,
            followed: followed_sender,
            metrics: storage_metrics.clone(),
            rate: limits.catch_up_rate.as_u64(),
            every: limits.catch_up_every,
        };
        if !config.read_only {
            tasks.spawn(
                "catch-up",
                gate.clone().then(tasks.token(), Box::pin(catch_up.run(tasks.token()))),
            );
        }
        let advertised = if config.advertise.is_empty() {
            vec![address.to_string()]
        } else {
            config.advertise.clone()
        };
        let zone = if config.zone.is_empty() { &config.name } else { &config.zone };
        let described = StorageNode {
            name: config.name.clone(),
            addresses: advertised,
            zone: zone.clone(),
            capacity_bytes: config.capacity.as_u64(),
            receipt_key: signer.signing_key().public_key().to_vec(),
            incarnation: store.incarnation(),
            online: true,
        };
        Ok(Self {
            address,
            described,
            store,
            state_backups,
            orders,
            progress,
            requests,
            scrubbed,
            damage,
            early,
            locks,
            layout,
            ticket_key,
            refused,
            incomplete,
            followed,
            context,
            behind,
            health,
            disk,
            metrics: storage_metrics,
            tasks,
        })
    }

    /// Stops serving, makes everything durable, and closes the store.
    pub async fn shutdown(self) {
        let report = self.tasks.shutdown(SHUTDOWN_TIMEOUT).await;
        tracing::info!(%report, "storage node stopped");
        drop(self.context);
        let closing = blocking::spawn(move || drop(self.store)).await;
        if closing.is_err() {
            tracing::error!("closing the store panicked");
        }
    }
}
