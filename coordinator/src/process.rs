//! Runs a coordinator process from startup to shutdown.

pub(crate) mod data_folder;
pub mod doctor;
mod error;
mod first_keys;
mod listeners;
mod server;

use std::sync::Arc;
use std::time::Duration;

use outrider_control::settings::{JobLimits, Settings};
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
use outrider_raft::{Member, MemberSetup, RaftStore, RaftTimes, StartError, settle};
use outrider_state::access::enrolment::EnrolmentCa;
use outrider_storage_client::quic::QuicTransport;
use outrider_storage_client::{ClientRole, Limits as ClientLimits};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use self::data_folder::Owner;
pub use self::error::CoordinatorError;
use self::error::cannot_write;
use self::first_keys::hold_keys;
use self::server::serve;
use crate::alarms::monitor;
use crate::alarms::notify::Notifier;
use crate::config::Config;
use crate::frontend::{Frontend, FrontendContext, RunningFrontend};
use crate::identity::enrolment::Enroller;
use crate::identity::keys::KeyRing;
use crate::leader::Leader;
use crate::metrics::Metrics;
use crate::recovery::UnlistedPointFinder;
use crate::state_backups::seal::StateBackupSealer;
use crate::state_backups::writer::StateBackupWriter;

/// Folder in the data directory for a renewed certificate. Used when the identity folder is
/// read-only.
pub(crate) const RENEWED_CERTIFICATE_DIR: &str = "certificate";
/// How long tasks may take to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
const DAY_MS: u64 = 24 * 3_600_000;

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
    let sealer = StateBackupSealer::new(config.fabric, &kek, &config.name);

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
        if !config.state_backups.every.is_zero() {
            let returning = UnlistedPointFinder { leader: Arc::clone(&leader) };
            group.spawn_critical("returning points", returning.run(group.token()));
        }
    }
    {
        let alerts = Notifier {
            leader: Arc::clone(&leader),
            config: config.alerts.clone(),
            describe_job: crate::api::operator::job_view,
            proxy: config.proxy.clone(),
        };
        group.spawn_critical("alerts", alerts.run(group.token()));
    }
    let (key_error, mut keys_failed) = oneshot::channel();
    {
        let (leader, stop, fabric) = (Arc::clone(&leader), group.token(), config.fabric);
        let look = config.state_backups.look;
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

fn settings(config: &Config, identity: &Identity, enrolment: Option<SealedEnrolment>) -> Settings {
    let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    Settings {
        fabric: config.fabric,
        id: config.id,
        address: config.advertised(),
        lease: config.lease.clone(),
        storage: config.storage.clone(),
        limits: JobLimits {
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
        state_backup_interval: config.state_backups.every,
        survey_interval: config.orphans.every,
        orphan_bounds: outrider_control::settings::OrphanLimits {
            checkpoint_ms: millis(config.orphans.checkpoint_age),
            merge_ms: millis(config.orphans.merge),
        },
        absent_after: config.orphans.absent_after,
        ca_pem: String::from_utf8_lossy(identity.ca_pem()).into_owned(),
        enrolment: enrolment.map(|e| EnrolmentCa { cert_pem: e.cert_pem, key: e.key }),
    }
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
