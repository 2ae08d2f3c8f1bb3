//! The bandwidth limits that the leader sent last. They stay in force while no leader is reachable.

use std::collections::HashMap;
use std::sync::Arc;

use outrider_proto::ids::JobId;
use outrider_proto::rpc;
use parking_lot::Mutex;

/// What a limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Traffic {
    /// All backups of the host together.
    Backups,
    /// All restores of the host together.
    Restores,
    /// One backup.
    Job(JobId),
}

/// Clones share the limits.
#[derive(Clone, Default)]
pub(super) struct CentralLimits(Arc<Mutex<HashMap<Traffic, u64>>>);

impl CentralLimits {
    pub(super) fn set(&self, limits: &rpc::BandwidthLimits) {
        let host = [(Traffic::Backups, limits.backups), (Traffic::Restores, limits.restores)];
        let jobs = limits.jobs.iter();
        let jobs = jobs.filter_map(|job| Some((Traffic::Job(job.job_id.parse().ok()?), job.limit)));
        *self.0.lock() = host.into_iter().chain(jobs).filter(|(_, limit)| *limit > 0).collect();
    }

    /// Bytes a second, never 0.
    pub(super) fn limit(&self, traffic: Traffic) -> Option<u64> {
        self.0.lock().get(&traffic).copied()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}
