//! The properties of the VM besides its disks, as the recovery point stores them.

use outrider_hypervisor::HypervisorError;
use outrider_proto::manifest::Machine;

use crate::backup::OpenCheckpoint;
use crate::job::{JobContext, JobError};

/// Reads the properties of the VM besides its disks. A failure does not fail the backup: the point
/// then lacks data for planning restores, and its report mentions it.
pub(super) async fn machine(
    context: &JobContext,
    open: &OpenCheckpoint,
    warnings: &mut Vec<String>,
) -> Result<Machine, JobError> {
    match context.hypervisor.machine(&open.checkpoint).await {
        Ok(mut machine) => {
            machine.host.clone_from(&context.host);
            warnings.extend(exportable(&machine));
            Ok(machine)
        }
        Err(HypervisorError::Lease(lost)) => Err(lost.into()),
        Err(e) => {
            tracing::warn!(error = %e, "the point holds no facts about adapters, images and security");
            warnings.push(format!(
                "what the VM has besides disks could not be read ({e}): a restore cannot check switches, images and \
                 guardian certificates before it writes"
            ));
            Ok(Machine::default())
        }
    }
}

/// A virtual TPM starts only on hosts with a guardian's private keys; this host can still export
/// them.
fn exportable(machine: &Machine) -> Option<String> {
    let security = machine.security.as_ref().filter(|s| s.tpm)?;
    let here: Vec<&str> =
        security.guardians.iter().filter(|g| g.private_keys).map(|g| g.name.as_str()).collect();
    (!here.is_empty()).then(|| {
        format!(
            "the VM has a virtual TPM whose keys are guarded by {} on host {}: without these certificates no other host \
             can start it. Export them from \"Shielded VM Local Certificates\" with their private keys, and keep them apart",
            here.join(", "),
            machine.host
        )
    })
}
