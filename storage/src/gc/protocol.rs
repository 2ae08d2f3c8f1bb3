//! What the leader orders during garbage collection, and the progress that a node reports.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use outrider_proto::ids::{ChunkId, JobId, LayoutEpoch};
use outrider_proto::rpc::Claim;

use super::DamagedTree;

/// A step of a GC run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum GcStep {
    /// No GC run.
    #[default]
    None,
    /// Find all records that are referred to.
    Mark,
    /// Answer `no` for the other records.
    Condemn,
    /// Remove the other records.
    Sweep,
}

impl GcStep {
    pub(super) fn next(self) -> Self {
        match self {
            Self::None => Self::Mark,
            Self::Mark => Self::Condemn,
            Self::Condemn | Self::Sweep => Self::Sweep,
        }
    }
}

/// The leader's instructions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GcOrder {
    /// Number of the GC run.
    pub collection: u64,
    /// The last step that the node may perform.
    pub step: GcStep,
    /// Manifests of all points in the catalogue.
    pub manifests: Arc<[ChunkId]>,
    /// The number of each point's protection group, in the same order. Empty: unknown.
    pub groups: Arc<[u16]>,
    /// Whether each point is locked or deleted, in the same order. Empty: unknown.
    pub claims: Arc<[Claim]>,
    /// The points in the catalogue that are known to be damaged.
    pub damaged: Arc<[DamagedTree]>,
    /// Jobs that have not ended. What they have stored is kept, and so are their journals.
    pub open_jobs: Arc<BTreeSet<JobId>>,
    /// When the first of them was created, Unix milliseconds; 0: unknown.
    pub open_since_ms: u64,
    /// Layout epoch at which no placement group is moving; zero: unknown.
    pub layout: LayoutEpoch,
}

/// Progress of this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GcProgress {
    /// Number of the GC run; 0: none since the start.
    pub collection: u64,
    /// The last completed step.
    pub reached: GcStep,
    /// The current activity, as text for the operator.
    pub phase: &'static str,
    /// When this phase began.
    pub began: Option<Instant>,
    /// Number of items processed in this phase.
    pub done: u64,
    /// Number of items known in this phase.
    pub total: u64,
    /// Garbage that has not been removed yet, bytes.
    pub reclaimable_bytes: u64,
    /// Disk space that was freed, bytes.
    pub freed_bytes: u64,
    /// Space that would be free without the points of each protection group, bytes.
    pub group_bytes: Vec<u64>,
    /// Space that locked points use, bytes.
    pub locked_bytes: u64,
    /// Space that only deleted points use, bytes.
    pub waiting_bytes: u64,
    /// Unreferenced data that is kept because it may lie below a lost page, bytes.
    pub retained_bytes: u64,
    /// The largest share of a placement group that is to be removed, in thousandths.
    pub worst_permille: u32,
    /// Why the GC run makes no progress; empty: no problem.
    pub problem: String,
    /// What the last complete GC run could not compact.
    pub compaction: Option<CompactionFailure>,
}

/// Segments that could not be compacted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CompactionFailure {
    /// The garbage in them, bytes.
    pub garbage_bytes: u64,
    /// The least that has to be written for one of those that lacked space, bytes.
    pub needed_bytes: Option<u64>,
    /// The first failure with another reason.
    pub error: Option<String>,
}

impl GcProgress {
    /// How long this phase will take at its rate so far.
    #[must_use]
    pub fn time_left(&self) -> Option<Duration> {
        let share = self.total.saturating_sub(self.done) as f64 / self.done as f64;
        Duration::try_from_secs_f64(self.began?.elapsed().as_secs_f64() * share).ok()
    }
}
