//! Identifiers of sessions, and the source of new identifiers.

use outrider_proto::ids::{CleanupTaskId, GroupId, JobId, PointId, VmKey};
use outrider_state::facts::BackupKind;
use outrider_state::jobs::{NewJob, Work};

/// One stream of an agent or a storage node to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionId {
    /// Name of the host or the storage node.
    pub name: String,
    /// Distinguishes the stream from earlier ones of the same name.
    pub number: u64,
}

/// Supplies what is random in a decision, so that a simulator can derive it from a seed.
pub trait IdSource {
    fn job(&self) -> JobId;
    fn point(&self) -> PointId;
    fn cleanup_task(&self) -> CleanupTaskId;
    /// Starts the trace of a job, and returns its W3C `traceparent`. Empty without tracing.
    fn start_trace(&self, job: JobId, vm: &VmKey, work: &Work) -> String;
}

impl dyn IdSource + '_ {
    /// Creates a job. Its trace begins with the decision to run it.
    pub fn new_job(
        &self,
        vm: VmKey,
        group: Option<GroupId>,
        work: impl FnOnce(JobId) -> Work,
    ) -> NewJob {
        let id = self.job();
        let work = work(id);
        let traceparent = self.start_trace(id, &vm, &work);
        NewJob { id, work, vm, group, traceparent, scheduled: false }
    }

    pub fn backup_job(
        &self,
        vm: VmKey,
        group: Option<GroupId>,
        kind: BackupKind,
        why: &str,
    ) -> NewJob {
        self.new_job(vm, group, |_| Work::Backup { kind, why: why.to_owned(), point: self.point() })
    }
}
