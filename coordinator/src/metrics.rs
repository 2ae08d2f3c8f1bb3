//! Metrics of a coordinator, named `outrider_coordinator_*`.

mod recovery;
mod scans;
mod standbys;
mod targets;

use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::{EncodeLabelSet, LabelSetEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use self::recovery::RecoveryGauges;
use self::scans::ScanMetrics;
use self::standbys::StandbyGauges;
use self::targets::TargetGauges;

/// Label with the outcome of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct OutcomeLabel {
    pub(crate) outcome: &'static str,
}

/// Label with the code of an alarm.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct AlarmLabel {
    pub(crate) code: &'static str,
}

/// Label with a condition of VMs.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ConditionLabel {
    pub(crate) condition: &'static str,
}

/// Label with the name of a protection group.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct GroupLabel {
    pub(crate) group: String,
}

impl EncodeLabelSet for GroupLabel {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> std::fmt::Result {
        [("group", self.group.as_str())].encode(encoder)
    }
}

/// Counters and gauges; clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Metrics {
    /// 1 on the leader.
    pub(crate) leader: Gauge,
    pub(crate) term: Gauge<u64, AtomicU64>,
    pub(crate) applied: Gauge<u64, AtomicU64>,
    pub(crate) reigns: Counter,
    pub(crate) commits: Family<OutcomeLabel, Counter>,
    pub(crate) leases: Counter,
    pub(crate) leases_lost: Counter,
    pub(crate) renewals: Counter,
    pub(crate) migrations: Counter,
    pub(crate) agents: Gauge,
    pub(crate) storage_nodes: Gauge,
    pub(crate) moving_groups: Gauge,
    pub(crate) jobs_running: Gauge,
    pub(crate) jobs_pending: Gauge,
    pub(crate) vms: Gauge,
    pub(crate) points: Gauge,
    pub(crate) open_cleanup_tasks: Gauge,
    pub(crate) suspended_cleanup_tasks: Gauge,
    /// Number of conditions on hosts that last too long.
    pub(crate) trace_alarms: Gauge,
    pub(crate) alarms: Family<AlarmLabel, Gauge>,
    pub(crate) protection: Family<ConditionLabel, Gauge>,
    pub(crate) point_age: Family<GroupLabel, Gauge>,
    pub(crate) proof_age: Family<GroupLabel, Gauge>,
    pub(crate) targets: TargetGauges,
    pub(crate) standbys: StandbyGauges,
    pub(crate) recovery: RecoveryGauges,
    pub(crate) scans: ScanMetrics,
}

impl Metrics {
    /// Creates the metrics and adds them to a registry.
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let m = Self::default();
        // `increase` misses the first event of a series that did not exist before it.
        for outcome in ["committed", "superseded", "receipts lacking"] {
            m.commits.get_or_create(&OutcomeLabel { outcome }).inc_by(0);
        }
        registry.register("leader", "1 while this member leads", m.leader.clone());
        registry.register("raft_term", "Current Raft term", m.term.clone());
        registry.register("raft_applied_index", "Last applied log entry", m.applied.clone());
        registry.register("reigns", "Times this member became the leader", m.reigns.clone());
        registry.register("commits", "Commits asked for, by outcome", m.commits.clone());
        registry.register("leases", "Leases given", m.leases.clone());
        registry.register(
            "leases_lost",
            "Leases ended because the holder timed out",
            m.leases_lost.clone(),
        );
        registry.register("renewals", "Lease renewals sent", m.renewals.clone());
        registry.register("migrations", "VMs that changed their host", m.migrations.clone());
        registry.register("agents", "Node agents attached to this leader", m.agents.clone());
        registry.register(
            "storage_nodes",
            "Storage nodes attached to this leader",
            m.storage_nodes.clone(),
        );
        registry.register(
            "moving_placement_groups",
            "Placement groups that are moving to other storage nodes, on the leader",
            m.moving_groups.clone(),
        );
        registry.register("jobs_running", "Jobs leased to a host", m.jobs_running.clone());
        registry.register("jobs_pending", "Jobs that wait for a host", m.jobs_pending.clone());
        registry.register("vms", "VMs known", m.vms.clone());
        registry.register("points", "Recovery points", m.points.clone());
        registry.register("open_duties", "Open cleanup tasks", m.open_cleanup_tasks.clone());
        registry.register(
            "resting_duties",
            "Suspended cleanup tasks of VMs that no longer exist",
            m.suspended_cleanup_tasks.clone(),
        );
        registry.register(
            "trace_alarms",
            "Alarms about old checkpoints, growing chains and merges that do not finish",
            m.trace_alarms.clone(),
        );
        registry.register("alarms", "Active alarms, by code", m.alarms.clone());
        registry.register(
            "vm_protection",
            "VMs in each condition, on the leader",
            m.protection.clone(),
        );
        registry.register(
            "newest_point_age_seconds",
            "Age of the newest recovery point of the VM of a group that has the oldest one, on the leader",
            m.point_age.clone(),
        );
        registry.register(
            "proof_age_seconds",
            "Time since the last successful test restore of the VM of a group that has the oldest one, on the leader",
            m.proof_age.clone(),
        );
        m.targets.register(registry);
        m.standbys.register(registry);
        m.recovery.register(registry);
        m.scans.register(registry);
        m
    }
}

/// Converts a count to the value of a gauge.
pub(crate) fn gauge(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
