//! Decides whether an operator may cancel a restore.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_control::schedule;
use outrider_proto::ids::JobId;
use outrider_proto::rpc;
use outrider_state::State;
use outrider_state::jobs::{RestoreKind, Work};
use tokio::time::Instant;
use tonic::Status;

use crate::api::operator::OperatorService;

/// For the host's answer. It is well within the usual timeout of a client.
const NAME_TIMEOUT: Duration = Duration::from_millis(2500);

impl OperatorService {
    /// Refuses to discard a VM that was chosen by `name`, unless its host confirms that name. The
    /// inventory may not show yet that VMs have swapped their names.
    pub(in crate::api::operator) async fn confirm_vm_name(
        &self,
        id: JobId,
        name: &str,
    ) -> Result<(), Status> {
        let registered_vm = self.read(|state| {
            let job = state.jobs.get(id)?;
            let Work::Restore(restore) = &job.work else { return None };
            Some((restore.host.clone(), job.registered_vm.as_ref()?.guid.to_string()))
        });
        let Some((host, guid)) = registered_vm.filter(|_| !name.is_empty()) else { return Ok(()) };

        let question = rpc::RoomQuestion { vms: vec![guid.clone()], ..Default::default() };
        let questions = BTreeMap::from([(host.clone(), question)]);
        let answers = self.leader.free_space(questions, Instant::now() + NAME_TIMEOUT).await;

        let doubt = match answers.get(&host).and_then(|answer| answer.vm_names.get(&guid)) {
            Some(present_name) if present_name == name => return Ok(()),
            Some(present_name) => format!("VM {name:?} ({guid}) was renamed to {present_name:?}"),
            None => format!("host {host} has not confirmed that VM {guid} is still named {name:?}"),
        };
        Err(Status::failed_precondition(format!(
            "nothing was discarded, because {doubt}; if you mean that VM, run `outrider instant \
             discard {id}`"
        )))
    }
}

/// Whether the host removes already what a restore wrote. Cancelling it again would end the job at once.
pub(in crate::api::operator) fn is_undone(state: &State, job: JobId) -> bool {
    let work = state.jobs.get(job).map(|job| &job.work);
    matches!(work, Some(Work::Restore(restore)) if restore.undo.is_some())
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
             `outrider target edit NAME --bandwidth-limit pause` pauses a target"
        )));
    }

    if discard && state.scans.get(job).is_some() {
        return Err(Status::failed_precondition(format!(
            "job {job} is a scan, and not an instant recovery; `outrider job cancel` stops it"
        )));
    }

    let Some(job) = state.jobs.get(job) else { return Ok(()) };
    let id = job.id;

    let refusal = match &job.work {
        Work::Restore(restore) if restore.kind == RestoreKind::Instant && discard => return Ok(()),
        Work::Restore(restore)
            if restore.undo.is_none() && schedule::is_instant_recovery_active(state, job) =>
        {
            format!(
                "VM {:?} on host {} runs from the recovery point until this job has written its \
                 disks: wait for that with `outrider instant finish {id}`, or remove the VM with \
                 all that it has written: `outrider instant discard {id}`",
                state.instant_vm_name(job).unwrap_or(&restore.name),
                restore.host
            )
        }
        _ if discard => format!(
            "job {id} is not a VM that runs from its recovery point; `outrider instant list` shows \
             those, `outrider job cancel {id}` ends other jobs"
        ),
        _ => return Ok(()),
    };
    Err(Status::failed_precondition(refusal))
}
