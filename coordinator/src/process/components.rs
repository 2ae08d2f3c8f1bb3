//! The parts of a coordinator that need no file, socket or thread of their own: the leader, its tasks
//! and its services. The process and the simulator both start them here.

use std::sync::Arc;
use std::time::Duration;

use outrider_control::settings::{JobLimits, Settings};
use outrider_process::identity::enrolment::SealedEnrolment;
use outrider_process::runtime::tasks::{TaskGroup, TaskSpawner};
use outrider_process::secret::kek::KeyEncryptionKey;
use outrider_process::telemetry::metrics::Metrics as ProcessMetrics;
use outrider_proto::time::DAY_MS;
use outrider_raft::Consensus;
use outrider_state::access::enrolment::EnrolmentCa;
use outrider_storage_client::transport::ChunkTransport;
use tokio::sync::oneshot;
use tonic::service::Routes;

use super::first_keys::hold_keys;
use crate::alarms::notify;
use crate::api::agent::AgentService;
use crate::api::operator::OperatorService;
use crate::api::storage::StorageService;
use crate::config::Config;
use crate::identity::kek;
use crate::identity::keys::KeysError;
use crate::leader::{Leader, MemberSettings};
use crate::metrics::Metrics;
use crate::recovery::UnlistedPointFinder;
use crate::state_backups::seal::StateBackupSealer;
use crate::state_backups::writer::StateBackupWriter;

/// What the components run on.
pub struct Environment {
    pub member: Arc<dyn Consensus>,
    /// Connects to storage nodes.
    pub transport: Arc<dyn ChunkTransport>,
    pub kek: KeyEncryptionKey,
    /// Certificate of the fabric's CA, PEM.
    pub ca_pem: String,
    pub enrolment: Option<SealedEnrolment>,
}

/// A running leader handle with its tasks.
pub struct Components {
    pub leader: Arc<Leader>,
    /// Receives the reason why this member cannot open the fabric's keys. It must stop then.
    pub keys_failed: oneshot::Receiver<KeysError>,
    sealer: StateBackupSealer,
}

impl Components {
    /// Spawns the tasks in `group`.
    pub fn start(
        config: &Config,
        environment: Environment,
        metrics: &mut ProcessMetrics,
        group: &TaskGroup,
    ) -> Self {
        let Environment { member, transport, kek, ca_pem, enrolment } = environment;
        let metrics = Metrics::register(metrics.of("coordinator"));
        let own = settings(config, ca_pem, enrolment);
        let mut stated = config.file.stated(&config.name, &own);
        if config.file.has_receivers() {
            let active = member.replica().read(|state| kek::active(&kek, state.keys.as_ref()));
            let active = active.unwrap_or_else(|_| kek.clone()).into();
            stated.receivers = Some(notify::shared::seal(&config.alerts, &kek, &active));
        }
        let settings = MemberSettings::new(own, stated);
        let (leader, runner) = Leader::new(member, settings, kek.clone(), metrics, transport);
        runner.spawn(group);

        let sealer = StateBackupSealer::new(config.fabric, &kek, &config.name);
        let writer = StateBackupWriter { leader: Arc::clone(&leader), sealer: sealer.clone() };
        let concluding = crate::points::file_changes::keep_concluding(Arc::clone(&leader));
        let concluding = group.token().run_until_cancelled_owned(Box::pin(concluding));
        group.spawn_critical("assessments", async move {
            concluding.await;
        });
        let stop = group.token();
        group.spawn_critical("state backups", async move {
            stop.run_until_cancelled(writer.run()).await;
        });
        let finder = UnlistedPointFinder { leader: Arc::clone(&leader) };
        group.spawn_critical("unlisted points", finder.run(group.token()));

        let (key_error, keys_failed) = oneshot::channel();
        let (own, stop) = (Arc::clone(&leader), group.token());
        let (fabric, timeout) = (config.fabric, config.state_backups.look);
        group.spawn_critical("keys", async move {
            let held = stop.run_until_cancelled(hold_keys(&own, fabric, &kek, timeout)).await;
            if let Some(Err(error)) = held {
                let _ = key_error.send(error);
            }
        });
        Self { leader, keys_failed, sealer }
    }

    /// Adds the gRPC services for agents and storage nodes.
    pub fn add_services(&self, routes: Routes, tasks: &TaskSpawner) -> Routes {
        let leader = &self.leader;
        routes
            .add_service(AgentService::server(Arc::clone(leader), tasks.clone()))
            .add_service(AgentService::streams(Arc::clone(leader), tasks.clone()))
            .add_service(StorageService::server(
                Arc::clone(leader),
                self.sealer.clone(),
                tasks.clone(),
            ))
            .add_service(OperatorService::retrievals(Arc::clone(leader), tasks.clone()))
            .add_service(OperatorService::pulls(Arc::clone(leader), tasks.clone()))
    }
}

pub(crate) fn settings(
    config: &Config,
    ca_pem: String,
    enrolment: Option<SealedEnrolment>,
) -> Settings {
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
        ca_pem,
        enrolment_validity: config.enrolment.valid,
        enrolment: enrolment.map(|e| EnrolmentCa { cert_pem: e.cert_pem, key: e.key }),
    }
}
