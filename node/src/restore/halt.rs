//! Halts a guest before its disks are overwritten, and lets it go on if the coordinators are lost then.

use outrider_hypervisor::{PowerState, RollbackHost};
use outrider_proto::ids::VmGuid;

use super::RestoreContext;
use super::in_place::power_of;
use crate::job::{JobContext, JobError, local_lease};

/// Keeps the guest from writing. libvirt and QEMU pause it.
pub(super) async fn halt(
    context: &RestoreContext,
    host: &dyn RollbackHost,
    vm: VmGuid,
) -> Result<(), JobError> {
    if power_of(&*context.hypervisor, vm).await? == PowerState::Running {
        context.progress.send_modify(|progress| progress.halted_vm = Some(vm));
    }
    Ok(host.halt(&context.lease, vm).await?)
}

/// Resumes a guest that is still paused when its job's lease has expired, because no attempt may ever
/// follow. It has its own disks, and holds their locks. A later attempt halts it again.
pub(crate) async fn resume_after_outage(context: &JobContext) {
    let has_expired = context.lease.check().is_err() && !context.lease.was_ended();
    let halted_vm = context.progress.borrow().halted_vm.filter(|_| has_expired);
    let Some((vm, hypervisor)) = halted_vm.zip(context.source.hypervisor()) else { return };

    let resumed = async {
        if power_of(&**hypervisor, vm).await? == PowerState::Paused {
            tracing::info!(%vm, "resuming a guest whose restore has lost the coordinators");
            hypervisor.start_vm(&local_lease(&context.clock), vm).await?;
        }
        Ok::<_, JobError>(())
    };
    if let Err(error) = resumed.await {
        tracing::warn!(%vm, %error, "cannot resume a paused guest; its disks are unchanged");
    }
}
