//! Keeps the keys that open a VM's virtual TPM with its recovery point, if its group allows that.

use outrider_hypervisor::Hypervisor;
use outrider_proto::manifest::{GuardianKeys, Machine, Manifest};
use outrider_proto::rpc::{BackupWork, GuardianReport};

use crate::job::JobContext;

/// Exports the private keys of the VM's guardians. A failure does not fail the backup: it is a
/// warning here, and the coordinators do not count the VM as protected.
pub(super) async fn export(
    context: &JobContext,
    work: &BackupWork,
    machine: &Machine,
    warnings: &mut Vec<String>,
) -> Vec<GuardianKeys> {
    let Some(security) = machine.security.as_ref().filter(|s| s.tpm) else { return Vec::new() };
    let (mut kept, mut failures) = (Vec::new(), Vec::new());
    if let Some(store) =
        context.source.feature(Hypervisor::guardian_store).filter(|_| work.keep_guardians)
    {
        // Also those whose keys the host does not report: it may hold imported ones nevertheless.
        for guardian in &security.guardians {
            match store.export_guardian(guardian).await {
                Ok(pfx) => kept.push(GuardianKeys { signing: guardian.signing.clone(), pfx }),
                Err(e) => failures.push(format!(" ({e})")),
            }
        }
    }
    if kept.is_empty() && !work.guardians_confirmed {
        let names: Vec<&str> = security.guardians.iter().map(|g| g.name.as_str()).collect();
        let names =
            if names.is_empty() { "unknown guardians".to_owned() } else { names.join(", ") };
        warnings.push(format!(
            "the VM has a virtual TPM that is guarded by {names} on host {}, and the recovery point does not hold their \
             certificates{}: without them no other host can start the VM. {}Export them from \"Shielded VM Local Certificates\" \
             with their private keys, and run `outrider vm confirm-guardians`",
            context.host,
            failures.concat(),
            if work.keep_guardians { "" } else { "Set --keep-guardians for its group, or: " },
        ));
    }
    kept
}

/// What the coordinators learn about the guardians.
pub(in crate::backup) fn report(manifest: &Manifest, lacks_tpm_keys: bool) -> GuardianReport {
    let tpm = manifest.machine.security.as_ref().filter(|s| s.tpm);
    GuardianReport {
        has_tpm: tpm.is_some() || lacks_tpm_keys,
        guardians: tpm.iter().flat_map(|s| &s.guardians).map(|g| g.signing.clone()).collect(),
        keys_kept: !manifest.guardian_keys.is_empty(),
    }
}
