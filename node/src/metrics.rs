//! Metrics of the node agent (`outrider_node_*`).

use std::sync::atomic::AtomicU64;

use outrider_process::telemetry::metrics::Metrics;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use crate::config::Rate;
use crate::pipeline::StatsSnapshot;

/// Counters and gauges; cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct NodeMetrics {
    /// Number of VMs on this host.
    pub vms: Gauge,
    /// Number of running jobs.
    pub jobs_running: Gauge,
    /// Whether the agent is connected to a leader (1) or not (0).
    pub attached: Gauge,
    /// Attempts that ended with safe data and a clean host.
    pub jobs_good: Counter,
    /// Attempts with any other outcome.
    pub jobs_bad: Counter,
    /// Leases lost during a job.
    pub leases_lost: Counter,
    /// Bytes read from source disks.
    pub read_bytes: Counter,
    /// Encrypted bytes sent to storage.
    pub sent_bytes: Counter,
    /// Unencrypted bytes that storage already had.
    pub known_bytes: Counter,
    /// Unencrypted bytes that were zeros.
    pub zero_bytes: Counter,
    /// Bytes written by restores.
    pub restored_bytes: Counter,
    /// Bandwidth for backups.
    pub backups: LinkMetrics,
    /// Bandwidth for restores.
    pub restores: LinkMetrics,
}

/// The bandwidth limit of backups or restores.
#[derive(Debug, Clone, Default)]
pub struct LinkMetrics {
    /// The current limit in bytes a second; -1 without a limit.
    pub limit: Gauge,
    /// Seconds in which data was ready and had to wait for the limit.
    pub waited: Counter<f64, AtomicU64>,
}

impl LinkMetrics {
    pub(crate) fn show(&self, rate: Rate) {
        self.limit.set(match rate {
            Rate::Unlimited => -1,
            Rate::Paused => 0,
            Rate::BytesPerSecond(bytes) => i64::try_from(bytes).unwrap_or(i64::MAX),
        });
    }
}

impl NodeMetrics {
    /// Registers all metrics.
    #[must_use]
    pub fn register(metrics: &mut Metrics) -> Self {
        let all = Self::default();
        let r = metrics.of("node");
        r.register("vms", "VMs of this host", all.vms.clone());
        r.register("jobs_running", "Jobs running on this host", all.jobs_running.clone());
        r.register("attached", "Whether the agent is attached to a leader", all.attached.clone());
        r.register(
            "jobs_good",
            "Attempts that ended with data safe and host clean",
            all.jobs_good.clone(),
        );
        r.register(
            "jobs_bad",
            "Attempts that failed or left checkpoints on the host",
            all.jobs_bad.clone(),
        );
        r.register(
            "leases_lost",
            "Leases that ended in the middle of a job",
            all.leases_lost.clone(),
        );
        r.register("read_bytes", "Bytes read from source disks", all.read_bytes.clone());
        r.register("sent_bytes", "Sealed bytes sent to storage", all.sent_bytes.clone());
        r.register("known_bytes", "Plain bytes that storage had already", all.known_bytes.clone());
        r.register("zero_bytes", "Plain bytes that were zeros", all.zero_bytes.clone());
        r.register("restored_bytes", "Bytes written by restores", all.restored_bytes.clone());
        r.register(
            "backup_limit_bytes",
            "Bytes a second that backups may send now; -1 without a limit",
            all.backups.limit.clone(),
        );
        r.register(
            "restore_limit_bytes",
            "Bytes a second that restores may fetch now; -1 without a limit",
            all.restores.limit.clone(),
        );
        r.register(
            "backup_limited_seconds",
            "Time in which data of backups waited for the bandwidth limit",
            all.backups.waited.clone(),
        );
        r.register(
            "restore_limited_seconds",
            "Time in which restores waited for the bandwidth limit",
            all.restores.waited.clone(),
        );
        all
    }

    /// Adds the counters of a job.
    pub fn add(&self, stats: &StatsSnapshot) {
        self.read_bytes.inc_by(stats.read_bytes);
        self.sent_bytes.inc_by(stats.sent_bytes);
        self.known_bytes.inc_by(stats.known_bytes);
        self.zero_bytes.inc_by(stats.zero_bytes);
    }
}
