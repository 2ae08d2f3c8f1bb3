//! Runs a coordinator process from startup to shutdown.

pub(crate) mod components;
pub(crate) mod data_folder;
pub mod doctor;
mod error;
mod first_keys;
mod key_file;
mod listeners;
mod server;
mod storage_path;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use outrider_process::identity::Identity;
use outrider_process::identity::enrolment::SealedEnrolment;
use outrider_process::identity::renewal::keep_fresh_by;
use outrider_process::io::fs::{self, DirLock};
use outrider_process::net::ports::{self, BindError, Ready};
use outrider_process::runtime::clock::{Clock, SystemClock};
use outrider_process::runtime::tasks::{TaskGroup, TaskSpawner};
use outrider_process::secret::kek::load_kek;
use outrider_process::telemetry::metrics::Metrics as ProcessMetrics;
use outrider_process::telemetry::observability::{self, Readiness};
use outrider_raft::space::DiskReserve;
use outrider_raft::{Member, MemberSetup, RaftService, RaftStore, RaftTimes, StartError, settle};
use outrider_storage_client::quic::QuicTransport;
use outrider_storage_client::{ClientRole, Limits as ClientLimits};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

pub use self::components::{Components, Environment};
use self::data_folder::Owner;
pub use self::error::CoordinatorError;
use self::error::cannot_write;
use self::server::serve;
use crate::alarms::monitor;
use crate::alarms::notify::Notifier;
use crate::api::discovery::DiscoveryService;
use crate::config::Config;
use crate::frontend::{Frontend, FrontendContext, RunningFrontend};
use crate::identity::enrolment::Enroller;
use crate::identity::keys::KeyRing;
use crate::scans::service::ScanService;

/// Folder in the data directory for a renewed certificate. Used when the identity folder is
/// read-only.
pub(crate) const RENEWED_CERTIFICATE_DIR: &str = "certificate";
/// How long tasks may take to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stop waits for the snapshot. Service managers kill a process that takes much longer.
const LAST_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a coordinator until the token is cancelled. Sends the bound addresses (`api`, `metrics`)
/// through `ready` as soon as it serves. Without a `frontend` it serves gRPC only.
///
/// # Errors
/// [`CoordinatorError`]. Each one needs an operator: a restart alone does not help.
#[inline(never)]
pub fn run(
    config: Config,
    frontend: Option<Box<dyn Frontend>>,
    ready: oneshot::Sender<Ready>,
    token: CancellationToken,
) -> BoxFuture<'static, Result<(), CoordinatorError>> {
    // Boxed, so that each role is compiled in its own crate, in parallel with the others.
    Box::pin(run_with_restarts(config, frontend, ready, token))
}

async fn run_with_restarts(
    config: Config,
    frontend: Option<Box<dyn Frontend>>,
    ready: oneshot::Sender<Ready>,
    token: CancellationToken,
) -> Result<(), CoordinatorError> {
    let mut ready = Some(ready);
    loop {
        match run_once(&config, frontend.as_deref(), &mut ready, token.clone()).await {
            // The next start begins with an empty database, and catches up with the other members.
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
        config.identity_dir.clone(),
    ));
    let identity = Arc::new(identity(config, &enroller)?);
    let enrolment = SealedEnrolment::load(&config.identity_dir)?;
    if let Some(sealed) = &enrolment {
        sealed.open(&config.fabric.to_string(), &kek)?;
    }
    fs::create_dir_durable(&config.data_dir)?;
    let _lock = DirLock::acquire(&config.data_dir)?;
    let space = DiskReserve::keep(&config.data_dir, &config.space)?;
    let owner =
        Owner { fabric: config.fabric.to_string(), id: config.id, name: config.name.clone() };
    data_folder::claim(&config.data_dir, &owner)?;
    let store = RaftStore::open(&config.data_dir, config.members.len())?;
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

    let group = TaskGroup::new(format!("coordinator {}", config.name));
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let times = RaftTimes {
        heartbeat: config.raft.heartbeat,
        election_min: config.raft.election_min,
        election_max: config.raft.election_max,
    };
    let setup = MemberSetup {
        id: config.id,
        identity: Arc::clone(&identity),
        times,
        clock,
        listed: config.member_addresses(),
        space: space.clone(),
    };
    let member = Member::start(store, setup).await?;
    member.report_key_ids(kek.ids());
    member.report_address(config.advertised());
    member.report_zone(&config.zone);
    let mut process_metrics = ProcessMetrics::new("coordinator", &config.name);
    let environment = Environment {
        member: Arc::new(member.clone()),
        transport: Arc::new(transport),
        kek: kek.clone(),
        ca_pem: String::from_utf8_lossy(identity.ca_pem()).into_owned(),
        enrolment,
    };
    let components = Components::start(config, environment, &mut process_metrics, &group);
    let leader = Arc::clone(&components.leader);
    member.report_settings(leader.stated_settings().clone());
    let process_metrics = process_metrics.publish(config.fabric, &group);
    if let Some(keys) = opened {
        leader.set_keys(keys);
    }

    let failed: CancellationToken = CancellationToken::new();
    let context = FrontendContext { config, leader: &leader, identity: &identity, tasks: &group };
    let RunningFrontend { routes, address: console, loopback } =
        frontend.map(|frontend| frontend.start(context)).transpose()?.unwrap_or_default();
    let routes = components.add_services(routes, &group.spawner());
    let routes = routes.add_service(RaftService::server(member.clone()));
    let routes = routes.add_service(DiscoveryService::server(Arc::clone(&leader), member.clone()));
    let routes = routes.add_service(ScanService::server(Arc::clone(&leader)));
    let served = serve(&leader, &enroller, &identity, routes, listener, &group, failed.clone())?;
    let mut keys_failed = components.keys_failed;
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
        let path = storage_path::watch(member.clone(), Arc::clone(&leader.transport));
        let path = group.token().run_until_cancelled_owned(Box::pin(path));
        group.spawn("storage path", async move { path.await.unwrap_or_default() });
        group.spawn_critical("observe", async move { member.observe(stop).await });
        let (space, stop) = (space.clone(), group.token());
        group.spawn_critical("space", async move { space.watch(stop).await });
    }
    {
        let (leader, stop) = (Arc::clone(&leader), group.token());
        let stopping = token.clone();
        group.spawn_critical("alarms", async move {
            // Raft stops before the tasks. A check in between would clear the leader's gauges
            // before their last export.
            stop.run_until_cancelled(stopping.run_until_cancelled(monitor::run(&leader))).await;
            stop.cancelled().await;
        });
    }
    {
        let (identity, enroller) = (Arc::clone(&identity), Arc::clone(&enroller));
        let own = Arc::clone(&identity);
        let renew = move || std::future::ready(enroller.renew_own(&own));
        group.spawn("renewal", keep_fresh_by(identity, renew, group.token()));
    }
    {
        let alerts = Notifier {
            leader: Arc::clone(&leader),
            config: config.alerts.clone(),
            describe_job: crate::api::operator::job_view,
            proxy: config.proxy.clone(),
        };
        group.spawn_critical("alerts", alerts.run(group.token()));
        let reports = group
            .token()
            .run_until_cancelled_owned(Box::pin(crate::reports::run(Arc::clone(&leader))));
        group.spawn_critical("reports", async { _ = reports.await });
    }
    {
        let scans = crate::scans::worker::run(Arc::clone(&leader), identity.peer().name.clone());
        let scans = group.token().run_until_cancelled_owned(Box::pin(scans));
        group.spawn_critical("scans", async { _ = scans.await });
    }
    let (key_missing, mut key_file_failed) = oneshot::channel();
    {
        let (member, path, stop) = (member.clone(), config.kek_file.clone(), group.token());
        group.spawn_critical("key file", async move {
            if let Some(error) =
                stop.run_until_cancelled(key_file::watch(&member, &path, &kek)).await
            {
                let _ = key_missing.send(error);
            }
        });
    }
    let mut announced = Ready::this_process("coordinator", &config.name).with("api", bound);
    for (name, address) in [("console", console), ("console loopback", loopback)] {
        if let Some(address) = address {
            announced = announced.with(name, address);
        }
    }
    if let Some(address) = config.observability {
        let readiness = watch_readiness(&member, &group.spawner());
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
        Ok(error) = &mut key_file_failed => Err(CoordinatorError::Keys(error)),
        Ok(error) = &mut start_failed => Err(CoordinatorError::Raft(error)),
        () = failed.cancelled() => Err(CoordinatorError::Stopped),
        () = group_stopped.cancelled() => Err(CoordinatorError::Stopped),
    };
    stop(group, &member).await;
    if result.is_ok() {
        member.write_last_snapshot(LAST_SNAPSHOT_TIMEOUT).await;
    }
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

async fn stop(group: TaskGroup, member: &Member) {
    // Stop Raft first, so that another member takes over while the streams close.
    member.shutdown().await;
    let report = group.shutdown(SHUTDOWN_TIMEOUT).await;
    if !report.is_clean() {
        tracing::warn!(%report, "the coordinator stopped late");
    }
}

fn identity(config: &Config, enroller: &Enroller) -> Result<Identity, CoordinatorError> {
    let identity = enroller.identity(&config.data_dir.join(RENEWED_CERTIFICATE_DIR))?;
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

/// Watches whether this member can serve.
fn watch_readiness(member: &Member, tasks: &TaskSpawner) -> watch::Receiver<Readiness> {
    let (sender, receiver) = watch::channel(Readiness::starting());
    let (member, stop) = (member.clone(), tasks.token());
    tasks.spawn("readiness", async move {
        member.watch_readiness(sender, stop).await;
    });
    receiver
}
