//! Sees that this host can open the virtual TPM of a restored VM, before anything is written.

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{HostFacts, HypervisorError};
use outrider_proto::manifest::Guardian;

use crate::job::JobError;
use crate::restore::check::inputs::RestoreInputs;

/// The guardian that Hyper-V creates for a local key protector.
const LOCAL_GUARDIAN: &str = "UntrustedGuardian";

pub(crate) enum TpmAccess {
    Open,
    /// It may start, and the operator has to know this.
    Noted(String),
    /// Why it cannot start.
    Locked(String),
}

impl TpmAccess {
    pub(crate) fn note(self) -> Option<String> {
        match self {
            Self::Open => None,
            Self::Noted(note) | Self::Locked(note) => Some(note),
        }
    }

    /// For a VM that has to take over from another.
    pub(crate) fn require(self) -> Result<Option<String>, JobError> {
        match self {
            Self::Locked(why) => Err(JobError::HostUnsuitable(format!(
                "{why}; or back it up with --keep-guardians set for its group"
            ))),
            open => Ok(open.note()),
        }
    }
}

/// Imports the guardian certificates from the recovery point if this host lacks them. Returns what
/// the operator has to know. A plan has no lease, and imports nothing.
///
/// # Errors
/// If the restore would delete a VM in favour of one that cannot start.
pub(crate) async fn provide(
    inputs: RestoreInputs<'_>,
    lease: Option<&Lease>,
    facts: &HostFacts,
    replaces: bool,
) -> Result<TpmAccess, JobError> {
    let RestoreInputs { hypervisor, host, manifest, request, .. } = inputs;
    let Some(security) = manifest.machine.security.as_ref().filter(|s| s.tpm) else {
        return Ok(TpmAccess::Open);
    };
    if security.guardians.is_empty() {
        return Ok(TpmAccess::Noted(format!(
            "the VM has a virtual TPM whose guardians the backup could not read: it starts on {host} only if that host has the \
             guardian certificates of host {:?}",
            manifest.machine.host
        )));
    }
    let is_listed = |g: &Guardian| {
        facts.guardians.iter().flatten().any(|h| h.private_keys && h.signing == g.signing)
    };
    if security.guardians.iter().any(is_listed) {
        return Ok(TpmAccess::Open);
    }
    let mut remark = String::new();
    let mut is_certain = facts.guardians.is_some();
    if let Some(store) = hypervisor.guardian_store() {
        // No source says whether Windows lists imported certificates as a guardian.
        for guardian in &security.guardians {
            match store.has_guardian(guardian).await {
                Ok(true) => return Ok(TpmAccess::Open),
                Ok(false) => is_certain = true,
                Err(error) => {
                    tracing::warn!(%error, "cannot read this host's guardian certificates");
                }
            }
        }
        for guardian in &security.guardians {
            let kept = manifest.guardian_keys.iter().find(|k| k.signing == guardian.signing);
            let Some(keys) = kept else { continue };
            if request.is_test() {
                " (the recovery point holds them, but a test restore leaves no keys on a host)"
                    .clone_into(&mut remark);
                continue;
            }
            let Some(lease) = lease else {
                return Ok(TpmAccess::Noted(format!(
                    "the certificates of {} are imported from the recovery point",
                    named(guardian)
                )));
            };
            lease.wait_to_mutate().await?;
            match store.import_guardian(lease, guardian, &keys.pfx).await {
                Ok(()) => {
                    return Ok(TpmAccess::Noted(format!(
                        "the certificates of {} were imported from the recovery point into host {host}; other hosts need them, too, \
                         before the VM can move there",
                        named(guardian)
                    )));
                }
                Err(HypervisorError::Lease(lost)) => return Err(lost.into()),
                Err(e) => remark = format!(" ({e})"),
            }
        }
    }
    let names: Vec<String> = security.guardians.iter().map(named).collect();
    let problem = format!(
        "the VM has a virtual TPM that host {host} {}{remark}: import the certificates of {} with their private keys into \
         \"Shielded VM Local Certificates\" there before the VM is started (exported from host {:?})",
        if is_certain { "cannot open" } else { "may be unable to open" },
        names.join(" or "),
        manifest.machine.host
    );
    // The hosts of a guarded fabric have no private keys, and start the VM nevertheless.
    let needs_local_keys =
        security.guardians.iter().any(|g| g.private_keys || g.name == LOCAL_GUARDIAN)
            || !manifest.guardian_keys.is_empty();
    if replaces
        && needs_local_keys
        && (!request.keeps_replaced_files() || is_certain && request.starts_vm())
    {
        return Err(JobError::HostUnsuitable(format!(
            "{problem}. Nothing was changed; to replace the existing VM without them, add \
             --keep-replaced and no option that starts the VM"
        )));
    }
    Ok(if is_certain && needs_local_keys {
        TpmAccess::Locked(problem)
    } else {
        TpmAccess::Noted(problem)
    })
}

fn named(g: &Guardian) -> String {
    format!("guardian {:?} (signing {}, encryption {})", g.name, g.signing, g.encryption)
}
