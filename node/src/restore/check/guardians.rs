//! Sees that this host can open the virtual TPM of a restored VM, before anything is written.

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{HostFacts, HypervisorError};
use outrider_proto::answer::Answer;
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
    let RestoreInputs { host, manifest, request, .. } = inputs;
    let Some(security) = manifest.machine.security.as_ref().filter(|security| security.tpm) else {
        return Ok(TpmAccess::Open);
    };
    let guardians = &security.guardians;
    let original_host = &manifest.machine.host;
    if guardians.is_empty() {
        return Ok(TpmAccess::Noted(format!(
            "the VM has a virtual TPM whose guardians the backup could not read: it starts on \
             {host} only if that host has the guardian certificates of host {original_host:?}"
        )));
    }

    let is_certain = match has_private_keys(inputs, facts, guardians).await {
        Answer::Yes(()) => return Ok(TpmAccess::Open),
        Answer::No => true,
        Answer::Unknown { .. } => false,
    };
    let import_remark = match import_keys(inputs, lease, guardians).await? {
        KeyImport::Done(note) => return Ok(TpmAccess::Noted(note)),
        KeyImport::Failed(why) => format!(" ({why})"),
        KeyImport::NoKeys => String::new(),
    };

    let names: Vec<String> = guardians.iter().map(describe).collect();
    let problem = format!(
        "the VM has a virtual TPM that host {host} {}{import_remark}: import the certificates of \
         {} with their private keys into \"Shielded VM Local Certificates\" there before the VM \
         is started (exported from host {original_host:?})",
        if is_certain { "cannot open" } else { "may be unable to open" },
        names.join(" or ")
    );

    // The hosts of a guarded fabric have no private keys, and start the VM nevertheless.
    let needs_local_keys = !manifest.guardian_keys.is_empty()
        || guardians
            .iter()
            .any(|guardian| guardian.private_keys || guardian.name == LOCAL_GUARDIAN);
    let would_harm = !request.keeps_replaced_files() || is_certain && request.starts_vm();
    if replaces && needs_local_keys && would_harm {
        return Err(JobError::HostUnsuitable(format!(
            "{problem}. Nothing was changed; to replace the existing VM without them, add \
             --keep-replaced and no option that starts the VM"
        )));
    }

    if is_certain && needs_local_keys {
        Ok(TpmAccess::Locked(problem))
    } else {
        Ok(TpmAccess::Noted(problem))
    }
}

/// Whether this host has the private keys of one of the guardians.
async fn has_private_keys(
    inputs: RestoreInputs<'_>,
    facts: &HostFacts,
    guardians: &[Guardian],
) -> Answer<()> {
    let mut usable_guardians = facts.guardians.iter().flatten().filter(|own| own.private_keys);
    if usable_guardians.any(|own| guardians.iter().any(|wanted| wanted.signing == own.signing)) {
        return Answer::Yes(());
    }

    // No source says whether Windows lists imported certificates as a guardian.
    let mut has_answered = facts.guardians.is_some();
    if let Some(store) = inputs.hypervisor.guardian_store() {
        for guardian in guardians {
            match store.has_guardian(guardian).await {
                Ok(true) => return Answer::Yes(()),
                Ok(false) => has_answered = true,
                Err(error) => {
                    tracing::warn!(%error, "cannot read this host's guardian certificates");
                }
            }
        }
    }

    if has_answered {
        Answer::No
    } else {
        Answer::Unknown { reason: "the host does not list its guardians".into() }
    }
}

enum KeyImport {
    /// With the note for the operator.
    Done(String),
    Failed(String),
    /// The recovery point has no keys, or the host no place for them.
    NoKeys,
}

/// Imports the keys of the first guardian that the recovery point has them for.
async fn import_keys(
    inputs: RestoreInputs<'_>,
    lease: Option<&Lease>,
    guardians: &[Guardian],
) -> Result<KeyImport, JobError> {
    let Some(store) = inputs.hypervisor.guardian_store() else { return Ok(KeyImport::NoKeys) };
    let kept_keys = &inputs.manifest.guardian_keys;
    let mut result = KeyImport::NoKeys;

    for guardian in guardians {
        let Some(keys) = kept_keys.iter().find(|keys| keys.signing == guardian.signing) else {
            continue;
        };
        if inputs.request.is_test() {
            let why = "the recovery point holds them, but a test restore leaves no keys on a host";
            return Ok(KeyImport::Failed(why.into()));
        }

        let name = describe(guardian);
        let Some(lease) = lease else {
            return Ok(KeyImport::Done(format!(
                "the certificates of {name} are imported from the recovery point"
            )));
        };

        lease.wait_to_mutate().await?;
        match store.import_guardian(lease, guardian, &keys.pfx).await {
            Ok(()) => {
                return Ok(KeyImport::Done(format!(
                    "the certificates of {name} were imported from the recovery point into host \
                     {}; other hosts need them, too, before the VM can move there",
                    inputs.host
                )));
            }
            Err(HypervisorError::Lease(lost)) => return Err(lost.into()),
            Err(error) => result = KeyImport::Failed(error.to_string()),
        }
    }
    Ok(result)
}

fn describe(guardian: &Guardian) -> String {
    let Guardian { name, signing, encryption, .. } = guardian;
    format!("guardian {name:?} (signing {signing}, encryption {encryption})")
}
