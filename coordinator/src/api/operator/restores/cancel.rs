//! Decides whether an operator may cancel a restore.

use outrider_control::schedule;
use outrider_proto::ids::JobId;
use outrider_state::jobs::{RestoreKind, Work};
use outrider_state::{State, levels};
use tonic::Status;

/// Whether the host removes already what a restore wrote. Cancelling it again would end the job at once.
pub(in crate::api::operator) fn is_undone(state: &State, job: JobId) -> bool {
    let work = state.jobs.get(job).map(|job| &job.work);
    matches!(work, Some(Work::Restore(restore)) if restore.rollback.is_some())
}

/// Refuses to cancel a restore whose VM may run from the recovery point: it would lose its disks, so it
/// has to be removed. With `discard`, the operator wants that, and nothing else may be cancelled.
pub(in crate::api::operator) fn may_cancel(
    state: &State,
    job: JobId,
    discard: bool,
) -> Result<(), Status> {
    if state.job_log.storage_job(job).is_some() {
        return Err(Status::failed_precondition(format!(
            "job {job} belongs to the storage nodes, which repeat their work until it is done; \
             `outrider target edit NAME --bandwidth-limit 0` pauses a target"
        )));
    }
    let Some(job) = state.jobs.get(job) else { return Ok(()) };
    match &job.work {
        Work::Restore(restore) if restore.kind == RestoreKind::Instant && discard => {
            // Older members would end the job, and the VM would stay.
            if state.members.level >= levels::ROLLBACKS {
                Ok(())
            } else {
                Err(Status::failed_precondition(
                    "a VM that runs from its recovery point can be discarded when all coordinators run this release",
                ))
            }
        }
        Work::Restore(restore)
            if restore.rollback.is_none() && schedule::is_instant_recovery_active(state, job) =>
        {
            Err(Status::failed_precondition(format!(
                "VM {:?} on host {} runs from the recovery point until this job has written its disks: wait for that with \
                 `outrider instant finish {id}`, or remove the VM with all that it has written: `outrider instant discard {id}`",
                restore.name,
                restore.host,
                id = job.id
            )))
        }
        _ if discard => Err(Status::failed_precondition(format!(
            "job {id} is not a VM that runs from its recovery point; `outrider instant list` shows those, `outrider job cancel {id}` \
             ends other jobs",
            id = job.id
        ))),
        _ => Ok(()),
    }
}
