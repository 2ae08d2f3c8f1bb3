//! Random identifiers, and traces of new jobs.

use outrider_control::ids::IdSource;
use outrider_control::leases::tickets;
use outrider_process::telemetry::current_traceparent;
use outrider_proto::ids::{CleanupTaskId, FabricId, GroupId, JobId, PointId, VmKey};
use outrider_state::facts::BackupKind;
use outrider_state::jobs::{NewJob, Work};
use outrider_state::points::Point;

use crate::identity::keys::KeyRing;

pub(crate) struct RandomIds;

impl IdSource for RandomIds {
    fn job(&self) -> JobId {
        JobId::random()
    }

    fn point(&self) -> PointId {
        PointId::random()
    }

    fn cleanup_task(&self) -> CleanupTaskId {
        CleanupTaskId::random()
    }

    fn start_trace(&self, job: JobId, vm: &VmKey, work: &Work) -> String {
        let span = tracing::info_span!("job", job_id = %job, vm = %vm, kind = work.name());
        span.in_scope(current_traceparent).unwrap_or_default()
    }
}

/// Creates a backup job with its own trace.
pub(crate) fn backup(vm: VmKey, group: Option<GroupId>, kind: BackupKind, why: &str) -> NewJob {
    (&RandomIds as &dyn IdSource).backup_job(vm, group, kind, why)
}

/// Creates a job with its own trace.
pub(crate) fn new_job(
    vm: VmKey,
    group: Option<GroupId>,
    work: impl FnOnce(JobId) -> Work,
) -> NewJob {
    (&RandomIds as &dyn IdSource).new_job(vm, group, work)
}

/// Issues a ticket with which an operator's machine may read a point.
pub(crate) fn operator_ticket(
    fabric: FabricId,
    keys: &KeyRing,
    point: &Point,
    operator: &str,
    now_ms: u64,
) -> Vec<u8> {
    tickets::for_operator(fabric, keys, JobId::random(), point, operator, now_ms)
}
