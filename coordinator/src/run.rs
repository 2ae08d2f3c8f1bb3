//! Runs a coordinator process from startup to shutdown.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_control::settings::Limits;
use outrider_process::config::ByteSize;
use outrider_process::identity::enrolment::{EnrolmentError, SealedEnrolment};
use outrider_process::identity::renewal::keep_fresh_by;
use outrider_process::identity::{Identity, IdentityError};
use outrider_process::io::fs::{self, DirLock, FsError};
use outrider_process::net::ports::{self, BindError, Ready};
use outrider_process::runtime::clock::{Clock, SystemClock};
use outrider_process::runtime::tasks::{TaskGroup, TaskSpawner};
use outrider_process::secret::kek::{KekError, KeyEncryptionKey, load_kek};
use outrider_process::telemetry::metrics::Metrics as ProcessMetrics;
use outrider_process::telemetry::observability::{self, Readiness};
use outrider_raft::space::{Space, SpaceError};
use outrider_raft::{
    Member, RaftService, RaftStoreError, RaftTimes, Setup, StartError, Store, settle,
};
use outrider_state::Change;
use outrider_state::access::enrolment::Authority;
use outrider_storage_client::quic::QuicTransport;
use outrider_storage_client::{ClientRole, Limits as ClientLimits, TransportError};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::acting::ByCertificate;
use crate::alarms::monitor;
use crate::alarms::notify::Alerts;
use crate::api::agent::AgentService;
use crate::api::enrolment::{CertificatesService, EnrolmentService};
use crate::api::guard::guard;
use crate::api::operator::OperatorService;
use crate::api::operator::access::users::PeopleService;
use crate::api::storage::StorageService;
use crate::config::{Config, ConfigConflict};
use crate::enrolment::Enroller;
use crate::folder::{self, FolderError, Owner};
use crate::frontend::{Frontend, FrontendContext, FrontendError, RunningFrontend};
use crate::keys::{self, KeyRing, KeysError};
use crate::leader::Leader;
use crate::listeners;
use crate::metrics::Metrics;
use crate::recovery::Returning;
use crate::state_backups::seal::CopySealer;
use crate::state_backups::writer::StateBackupWriter;
use outrider_control::settings::Settings;

/// Folder in the data directory for a renewed certificate. Used when the identity folder is
/// read-only.
pub(crate) const RENEWED: &str = "certificate";
/// How long tasks may take to shut down.
const GRACE: Duration = Duration::from_secs(5);
/// Interval between checks whether storage nodes already know this fabric.
const LOOK: Duration = Duration::from_millis(100);
const DAY_MS: u64 = 24 * 3_600_000;
/// Interval of HTTP/2 pings. They detect an agent that hangs although its connection does not fail.
const PING: Duration = Duration::from_secs(5);
/// The connection is closed when a ping stays unanswered for this long.
const PONG: Duration = Duration::from_secs(10);
/// When a write fails with less free space than this, the error blames a full file system.
const FULL: ByteSize = ByteSize::mib(4);

/// Why a coordinator could not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum CoordinatorError {
    /// The settings contradict each other.
    #[error("the configuration contradicts itself")]
    Config(#[from] ConfigConflict),
    /// The certificate or the keys cannot be used.
    #[error("this coordinator has no usable identity")]
    Identity(#[from] IdentityError),
    /// The certificate was issued for another member.
    #[error(
        "the certificate in {dir} is for {found}, the configuration for {expected}; issue one for this coordinator, or correct `name` and `fabric`"
    )]
    OtherIdentity {
        /// Identity directory.
        dir: PathBuf,
        /// Fabric, role and name in the certificate.
        found: String,
        /// Fabric, role and name in the configuration.
        expected: String,
    },
    /// The key-encryption key cannot be loaded.
    #[error("the key-encryption key cannot be loaded")]
    Kek(#[from] KekError),
    /// The key-encryption key does not open the fabric's keys.
    #[error("this coordinator must not serve")]
    Keys(#[from] KeysError),
    /// The enrolment authority cannot be used.
    #[error("the enrolment authority beside this coordinator's certificate cannot be used")]
    Enrolment(#[from] EnrolmentError),
    /// The data directory cannot be used.
    #[error("the data directory cannot be used")]
    Fs(#[from] FsError),
    /// The data directory has too little free space.
    #[error("there is too little space in the data directory")]
    Space(#[from] SpaceError),
    /// The data directory belongs to another member.
    #[error("this coordinator must not use its data directory")]
    Folder(#[from] FolderError),
    /// The database cannot be opened or written.
    #[error("the database cannot be used")]
    Store(#[from] RaftStoreError),
    /// Raft could not be started.
    #[error("Raft did not start")]
    Raft(#[from] StartError),
    /// Raft stopped while it ran: a write failed, or it panicked.
    #[error(
        "this coordinator ends because it cannot go on writing to {dir}, where {free} are free: {}, and start it again",
        remedy(*.free)
    )]
    CannotWrite {
        /// Data directory.
        dir: PathBuf,
        /// Free space on its file system.
        free: ByteSize,
        /// The error that Raft reported.
        source: Box<openraft::error::Fatal<u64>>,
    },
    /// The sockets for connections to storage nodes cannot be opened.
    #[error("this coordinator cannot open connections to storage nodes")]
    Transport(#[from] TransportError),
    /// The console's port or certificate cannot be used.
    #[error("the console cannot be served")]
    Console(#[from] FrontendError),
    /// A port cannot be used.
    #[error("a port cannot be used")]
    Bind(#[from] BindError),
    /// TLS or the gRPC server failed.
    #[error("the gRPC server failed")]
    Server(#[source] tonic::transport::Error),
    /// A task panicked.
    #[error("a part of this coordinator stopped by itself; see the log above and report it")]
    Stopped,
}

/// Runs a coordinator until the token is cancelled. Sends the bound addresses (`api`, `metrics`)
/// through `ready` as soon as it serves. Without a `frontend` it serves gRPC only.
///
/// # Errors
/// [`CoordinatorError`]. Each one needs an operator: a restart alone does not help.
pub async fn run(
    config: Config,
    frontend: Option<Box<dyn Frontend>>,
    ready: oneshot::Sender<Ready>,
    token: CancellationToken,
) -> Result<(), CoordinatorError> {
    let mut ready = Some(ready);
    loop {
        match run_once(&config, frontend.as_deref(), &mut ready, token.clone()).await {
            // The next start begins with an empty database, and the other members fill it.
            Err(CoordinatorError::Raft(StartError::Contradicted)) => {}
            ended => return ended,
        }
    }
}

async fn run_once(
    config: &Config,
    frontend: Option<&dyn Frontend>,
    ready: &mut Option<oneshot::Sender<Ready>>,
    token: CancellationToken,
) -> Result<(), CoordinatorError> {
    config.validate()?;
    let kek = load_kek(&config.kek_file)?;
    let enroller = Arc::new(Enroller::new(
        config.fabric.to_string(),
        kek.clone(),
        config.enrolment.valid,
        config.identity_dir.clone(),
    ));
    let identity = Arc::new(identity(config, &enroller)?);
    let enrolment = SealedEnrolment::load(&config.identity_dir)?;
    if let Some(sealed) = &enrolment {
        sealed.open(&config.fabric.to_string(), &kek)?;
    }
    fs::create_dir_durable(&config.data_dir)?;
    let _lock = DirLock::acquire(&config.data_dir)?;
    let space = Space::keep(&config.data_dir, &config.space)?;
    let owner =
        Owner { fabric: config.fabric.to_string(), id: config.id, name: config.name.clone() };
    folder::claim(&config.data_dir, &owner)?;
    let store = Store::open(&config.data_dir, config.members.len())?;
    let opened = store.replica.read(|state| {
        state.keys.as_ref().map(|keys| KeyRing::open(keys, config.fabric, &kek)).transpose()
    })?;
    // Bind before Raft starts, so that a port in use does not leave a candidate behind.
    let listener = ports::bind_tcp(config.listen, "listen").await?;
    let bound = listener.local_addr().map_err(|source| BindError::Other {
        address: config.listen,
        setting: "listen".to_owned(),
        source,
    })?;

    let frontend = match frontend {
        Some(frontend) => Some(frontend.bind(config).await?),
        None => None,
    };

    let limits = ClientLimits::default();
    let transport = QuicTransport::new(&identity, config.fabric, ClientRole::Coordinator, &limits)?;
    let sealer = CopySealer::new(config.fabric, &kek, &config.name);

    let group = TaskGroup::new(format!("coordinator {}", config.name));
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let times = RaftTimes {
        heartbeat: config.raft.heartbeat,
        election_min: config.raft.election_min,
        election_max: config.raft.election_max,
    };
    let setup = Setup {
        id: config.id,
        identity: Arc::clone(&identity),
        times,
        clock,
        listed: config.member_addresses(),
        space: space.clone(),
    };
    let member = Member::start(store, setup).await?;
    let mut process_metrics = ProcessMetrics::new("coordinator", &config.name);
    let metrics = Metrics::register(process_metrics.of("coordinator"));
    let process_metrics = process_metrics.publish(config.fabric, &group);
    let (leader, runner) = Leader::new(
        member.clone(),
        settings(config, &identity, enrolment),
        metrics,
        Arc::new(transport),
    );
    if let Some(keys) = opened {
        leader.set_keys(keys);
    }

    let failed: CancellationToken = CancellationToken::new();
    let context =
        FrontendContext { config, leader: &leader, identity: &identity, kek: &kek, tasks: &group };
    let RunningFrontend { routes, address: console } =
        frontend.map(|frontend| frontend.start(context)).transpose()?.unwrap_or_default();
    let served =
        serve(&leader, (&enroller, &sealer), &identity, routes, listener, &group, failed.clone())?;
    let (start_error, mut start_failed) = oneshot::channel();
    {
        let (member, identity, stop) = (member.clone(), Arc::clone(&identity), group.token());
        let members = config.member_addresses();
        group.spawn_critical("settle", async move {
            if let Err(error) = settle(&member, &identity, &members, stop).await {
                let _ = start_error.send(error);
            }
        });
    }
    {
        let (member, stop) = (member.clone(), group.token());
        group.spawn_critical("observe", async move { member.observe(stop).await });
        let (space, stop) = (space.clone(), group.token());
        group.spawn_critical("space", async move { space.watch(stop).await });
    }
    runner.spawn(&group);
    {
        let (leader, stop) = (Arc::clone(&leader), group.token());
        group.spawn_critical("alarms", async move {
            stop.run_until_cancelled(monitor::run(&leader)).await;
        });
    }
    {
        let (identity, enroller) = (Arc::clone(&identity), Arc::clone(&enroller));
        let own = Arc::clone(&identity);
        let renew = move || std::future::ready(enroller.renew_own(&own));
        group.spawn("renewal", keep_fresh_by(identity, renew, group.token()));
    }
    {
        let (writer, stop) =
            (StateBackupWriter { leader: Arc::clone(&leader), sealer }, group.token());
        group.spawn_critical("state backups", async move {
            stop.run_until_cancelled(writer.run()).await;
        });
        if !config.copies.every.is_zero() {
            let returning = Returning { leader: Arc::clone(&leader) };
            group.spawn_critical("returning points", returning.run(group.token()));
        }
    }
    {
        let alerts = Alerts {
            leader: Arc::clone(&leader),
            config: config.alerts.clone(),
            proxy: config.proxy.clone(),
        };
        group.spawn_critical("alerts", alerts.run(group.token()));
    }
    let (key_error, mut keys_failed) = oneshot::channel();
    {
        let (leader, stop, fabric) = (Arc::clone(&leader), group.token(), config.fabric);
        let look = config.copies.look;
        group.spawn_critical("keys", async move {
            tokio::select! {
                () = stop.cancelled() => {}
                result = hold_keys(&leader, fabric, &kek, look) => if let Err(error) = result {
                    let _ = key_error.send(error);
                },
            }
        });
    }
    let mut announced = Ready::this_process("coordinator", &config.name).with("api", bound);
    if let Some(address) = console {
        announced = announced.with("console", address);
    }
    if let Some(address) = config.observability {
        let readiness = watch_readiness(&leader, &group.spawner());
        let bound = observability::serve(address, process_metrics, readiness, &group).await;
        match bound {
            Ok(bound) => announced = announced.with("metrics", bound),
            Err(error) => {
                stop(group, &member).await;
                return Err(error.into());
            }
        }
    }
    tracing::info!(name = config.name, id = config.id, address = %bound, "coordinator serves");
    // The receiver may be gone.
    let _ = ready.take().map(|ready| ready.send(announced));

    let group_stopped = group.token();
    let mut result = tokio::select! {
        () = token.cancelled() => Ok(()),
        fatal = member.ended() => Err(cannot_write(&space, &config.data_dir, fatal)),
        Ok(error) = &mut keys_failed => Err(CoordinatorError::Keys(error)),
        Ok(error) = &mut start_failed => Err(CoordinatorError::Raft(error)),
        () = failed.cancelled() => Err(CoordinatorError::Stopped),
        () = group_stopped.cancelled() => Err(CoordinatorError::Stopped),
    };
    stop(group, &member).await;
    if result.is_err() && member.is_contradicted() {
        return Err(StartError::Contradicted.into());
    }
    if let Ok(Err(error)) = served.await
        && result.is_ok()
    {
        result = Err(CoordinatorError::Server(error));
    }
    result
}

/// Releases the disk reserve, so that the last writes find space.
fn cannot_write(space: &Space, dir: &Path, fatal: openraft::error::Fatal<u64>) -> CoordinatorError {
    let free = ByteSize(fs::free_space(dir).unwrap_or_default());
    space.give_up();
    CoordinatorError::CannotWrite { dir: dir.to_owned(), free, source: Box::new(fatal) }
}

fn remedy(free: ByteSize) -> &'static str {
    if free < FULL {
        "its file system is full; free some space"
    } else {
        "see the cause below, check the disk and limits of file sizes"
    }
}

async fn stop(group: TaskGroup, member: &Member) {
    // Stop Raft first, so that another member takes over while the streams close.
    member.shutdown().await;
    let report = group.shutdown(GRACE).await;
    if !report.is_clean() {
        tracing::warn!(%report, "the coordinator stopped late");
    }
}

fn identity(config: &Config, enroller: &Enroller) -> Result<Identity, CoordinatorError> {
    let identity = enroller.identity(&config.data_dir.join(RENEWED))?;
    let peer = identity.peer();
    if config.is_of(peer) {
        return Ok(identity);
    }
    Err(CoordinatorError::OtherIdentity {
        dir: config.identity_dir.clone(),
        found: peer.to_uri(),
        expected: format!("coordinator {} in fabric {}", config.name, config.fabric),
    })
}

fn settings(config: &Config, identity: &Identity, enrolment: Option<SealedEnrolment>) -> Settings {
    let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    Settings {
        fabric: config.fabric,
        id: config.id,
        address: config.advertised(),
        lease: config.lease.clone(),
        storage: config.storage.clone(),
        limits: Limits {
            per_host: config.limits.jobs_per_host,
            fabric: config.limits.jobs,
            per_volume: config.limits.jobs_per_volume,
            per_storage_node: config.limits.jobs_per_storage_node,
            runs: config.limits.runs,
            back_off_ms: millis(config.limits.back_off),
            back_off_max_ms: millis(config.limits.back_off_max),
            keep_jobs_ms: u64::from(config.limits.keep_jobs_days) * DAY_MS,
        },
        retention: config.retention.clone(),
        state_backup_interval: config.copies.every,
        survey_interval: config.leftovers.every,
        orphan_bounds: outrider_control::settings::Bounds {
            checkpoint_ms: millis(config.leftovers.checkpoint_age),
            merge_ms: millis(config.leftovers.merge),
        },
        absent_after: config.leftovers.absent_after,
        ca_pem: String::from_utf8_lossy(identity.ca_pem()).into_owned(),
        enrolment: enrolment.map(|e| Authority { cert_pem: e.cert_pem, key: e.key }),
    }
}

type Served = oneshot::Receiver<Result<(), tonic::transport::Error>>;

fn serve(
    leader: &Arc<Leader>,
    (enroller, sealer): (&Arc<Enroller>, &CopySealer),
    identity: &Identity,
    frontend: Routes,
    listener: tokio::net::TcpListener,
    group: &TaskGroup,
    failed: CancellationToken,
) -> Result<Served, CoordinatorError> {
    let tasks = group.spawner();
    let (listeners, passing) = listeners::open(listener, identity, tasks.clone())?;
    let server = || {
        Server::builder().http2_keepalive_interval(Some(PING)).http2_keepalive_timeout(Some(PONG))
    };
    let joining = server()
        .concurrency_limit_per_connection(1)
        .add_service(EnrolmentService::server(Arc::clone(leader), Arc::clone(enroller)));
    let router = server()
        .layer(guard(leader.member().replica().clone()))
        .add_routes(frontend)
        .add_service(CertificatesService::server(Arc::clone(leader), Arc::clone(enroller)))
        .add_service(RaftService::server(leader.member().clone()))
        .add_service(AgentService::server(Arc::clone(leader), tasks.clone()))
        .add_service(StorageService::server(Arc::clone(leader), sealer.clone(), tasks.clone()))
        .add_service(ByCertificate(PeopleService::server(Arc::clone(leader))))
        .add_service(ByCertificate(OperatorService::groups(Arc::clone(leader), tasks.clone())))
        .add_service(OperatorService::plans(Arc::clone(leader), tasks.clone()))
        .add_service(ByCertificate(OperatorService::restores(Arc::clone(leader), tasks.clone())))
        .add_service(ByCertificate(OperatorService::imports(Arc::clone(leader), tasks.clone())))
        .add_service(ByCertificate(OperatorService::verifications(
            Arc::clone(leader),
            tasks.clone(),
        )))
        .add_service(ByCertificate(OperatorService::retention(Arc::clone(leader), tasks.clone())))
        .add_service(ByCertificate(OperatorService::layout(Arc::clone(leader), tasks.clone())))
        .add_service(ByCertificate(OperatorService::revocations(Arc::clone(leader), tasks.clone())))
        .add_service(ByCertificate(OperatorService::server(Arc::clone(leader), tasks)));
    let (done, served) = oneshot::channel();
    let stop = group.token();
    group.spawn_critical("gRPC", async move {
        // Streams live as long as their sessions, and the server does not wait for clients that
        // keep connections open. Dropping the server asks clients to disconnect. Another server may
        // start in this process, and members must not keep talking to the old one.
        let connections_end = std::future::pending::<()>;
        let result = tokio::select! {
            result = router.serve_with_incoming_shutdown(listeners.members, connections_end()) => {
                failed.cancel();
                result
            }
            result = joining.serve_with_incoming_shutdown(listeners.joining, connections_end()) => {
                failed.cancel();
                result
            }
            () = passing => Ok(()),
            () = stop.cancelled() => Ok(()),
        };
        let _ = done.send(result);
    });
    Ok(served)
}

/// Creates the fabric's keys if this member is the first leader, then opens the keys that the
/// fabric agreed on. A member that cannot open them must not lead.
async fn hold_keys(
    leader: &Leader,
    fabric: outrider_proto::ids::FabricId,
    kek: &KeyEncryptionKey,
    look: Duration,
) -> Result<(), KeysError> {
    let replica = leader.member().replica();
    let mut applied = replica.changes();
    let mut raft = leader.member().raft().metrics();
    while leader.keys().is_none() {
        applied.mark_unchanged();
        raft.mark_unchanged();
        if let Some(keys) = replica.read(|state| state.keys.clone()) {
            match KeyRing::open(&keys, fabric, kek) {
                Ok(ring) => leader.set_keys(ring),
                Err(error) => {
                    leader.member().stand_back();
                    return Err(error);
                }
            }
            break;
        }
        if leader.ask(|c, cx| c.may_create_keys(look, cx)) && leader.member().prove().await.is_ok()
        {
            let keys = keys::create(fabric, kek)?;
            if let Err(error) = leader.propose(Change::CreateKeys(Box::new(keys))).await {
                tracing::debug!(%error, "another leader makes the keys");
            }
            continue;
        }
        tokio::select! {
            _ = applied.changed() => {}
            // Storage nodes attach without changing the state, so this loop also polls.
            () = tokio::time::sleep(LOOK) => {}
            // Raft has stopped for good, and the process is ending.
            changed = raft.changed() => if changed.is_err() { break },
        }
    }
    // The task is critical only until the keys are open.
    Ok(())
}

/// Watches whether this member can serve.
fn watch_readiness(leader: &Arc<Leader>, tasks: &TaskSpawner) -> watch::Receiver<Readiness> {
    let (sender, receiver) = watch::channel(Readiness::starting());
    let (leader, stop) = (Arc::clone(leader), tasks.token());
    tasks.spawn("readiness", async move {
        leader.member().watch_readiness(sender, stop).await;
    });
    receiver
}
