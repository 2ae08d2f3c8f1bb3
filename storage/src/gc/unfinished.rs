//! Keeps what unfinished backups have stored. No recovery point refers to it yet, but the next
//! attempt at such a backup looks for it, and would otherwise have to send it again.
//!
//! Each record is stored with the job that sent it. Only the heads of records that would be removed
//! are read, and only in segments that were written since the first of these jobs was created.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use outrider_format::segment::SegmentNumber;
use outrider_proto::ids::{ChunkId, JobId};

use crate::index::Location;
use crate::store::Store;

use super::GcOrder;

/// How much the clocks of this node and of the leader may differ.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(24 * 3600);

/// Jobs that have not ended.
pub(super) struct UnfinishedJobs {
    jobs: Arc<BTreeSet<JobId>>,
    /// The segments that can hold their records.
    segments: BTreeSet<SegmentNumber>,
}

impl UnfinishedJobs {
    /// The jobs in the leader's order.
    ///
    /// # Errors
    /// The segments cannot be listed.
    pub(super) fn new(store: &Store, order: &GcOrder) -> io::Result<Self> {
        let jobs = Arc::clone(&order.open_jobs);
        let since = SystemTime::UNIX_EPOCH + Duration::from_millis(order.open_since_ms);
        // No job was created in the future, whatever the leader's clock has shown.
        let since = since.min(SystemTime::now());
        let segments = match jobs.is_empty() {
            true => BTreeSet::new(),
            false => store.written_since(since.checked_sub(MAX_CLOCK_SKEW).unwrap_or(since))?,
        };
        Ok(Self { jobs, segments })
    }

    /// Which of these records were sent by the jobs.
    pub(super) async fn sent(
        &self,
        store: &Store,
        records: impl Iterator<Item = &(ChunkId, Location)>,
    ) -> Vec<ChunkId> {
        let recent = records.filter(|(_, at)| self.segments.contains(&at.segment));
        let recent: Vec<(ChunkId, Location)> = recent.copied().collect();
        if recent.is_empty() {
            return Vec::new();
        }
        let senders = store.senders(recent).await;
        let sent = senders.into_iter().filter(|(_, job)| self.jobs.contains(job));
        sent.map(|(id, _)| id).collect()
    }
}
