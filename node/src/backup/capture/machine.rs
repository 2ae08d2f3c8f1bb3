//! The properties of the VM besides its disks, as the recovery point stores them.

use outrider_hypervisor::HypervisorError;
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::{Machine, Security};

use crate::backup::OpenCheckpoint;
use crate::job::{JobContext, JobError};

/// Reads the properties of the VM besides its disks. A failure does not fail the backup: the point
/// then lacks data for planning restores, and its report mentions it.
pub(super) async fn machine(
    context: &JobContext,
    vm: VmGuid,
    open: &OpenCheckpoint,
    warnings: &mut Vec<String>,
) -> Result<Machine, JobError> {
    match context.source.machine(&open.checkpoint).await {
        Ok(mut machine) => {
            machine.host.clone_from(&context.host);
            Ok(machine)
        }
        Err(HypervisorError::Lease(lost)) => Err(lost.into()),
        Err(e) => {
            tracing::warn!(error = %e, "the point holds no facts about adapters, images and security");
            warnings.push(format!(
                "what the VM has besides disks could not be read ({e}): a restore cannot check switches, images and \
                 guardian certificates before it writes"
            ));
            // A virtual TPM must not be forgotten: its alarm would end. So without an answer to
            // this question either, the attempt is repeated.
            let state = context.source.cached().vm(vm).await;
            let tpm = state.map_err(|error| JobError::from(error).restated(true))?.facts.vtpm;
            let security = tpm.then(|| Security { tpm, ..Security::default() });
            Ok(Machine { security, ..Machine::default() })
        }
    }
}
