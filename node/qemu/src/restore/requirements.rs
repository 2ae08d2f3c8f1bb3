//! What a VM needs besides its disks: what a backup stores of it, and what this host lacks. Blocks.

use std::path::Path;

use outrider_hypervisor::NewVm;
use outrider_hypervisor::requirements::{StartRequirements, adapted, required};
use outrider_proto::rpc::{DiskConversion, MissingResource, RestoreEffects};

use crate::definition::requirements::{NVRAM, RequiredPath};
use crate::definition::{self, RewriteRequest, VmDefinition};
use crate::error::QemuError;

pub(crate) fn of_backup(definition: &VmDefinition) -> StartRequirements {
    let mut needs = StartRequirements::default();
    for (file, _) in definition.boot_files() {
        needs.add_boot_file(&file);
    }
    let paths = definition.required_paths().into_iter().filter(|file| file.kind != "emulator");
    needs.external.extend(paths.map(|file| format!("{} {}", file.kind, file.path.display())));
    if definition.has_emulated_tpm() {
        needs.lacks_tpm_keys = true;
        needs.warnings.push(
            "the recovery point lacks the state of the VM's TPM, and so the keys that are sealed in it: back up the folder of its \
             swtpm yourself, or run the VM under libvirt"
                .into(),
        );
    }
    needs
}

/// Makes the original's command line use the recovery point's boot files where the host's are missing
/// or differ, and ejects missing media.
pub(crate) fn adapt(original: &mut VmDefinition, new: &NewVm) -> Vec<MissingResource> {
    let mut missing = Vec::new();
    for (file, spelling) in original.boot_files() {
        let copy = if file.role == NVRAM {
            let name = file.stored_name();
            new.config.0.contains_key(&name).then(|| new.definition.with_file_name(name))
        } else {
            file.substitute(&new.config, &new.definition)
                .inspect(|_| missing.push(file.substituted()))
        };
        if let Some(copy) = copy {
            original.replace_boot_file(&spelling, &copy.to_string_lossy());
        }
    }
    for medium in
        original.required_paths().iter().filter(|file| file.kind == "medium" && !file.path.exists())
    {
        original.eject(medium);
        missing.push(adapted(medium.kind, medium.path.display(), "its drive is left empty"));
    }
    missing
}

pub(crate) fn effects(new: &NewVm, sockets: &Path) -> Result<RestoreEffects, QemuError> {
    let Some(text) = new.config.content(definition::FILE) else {
        return Ok(RestoreEffects::default());
    };
    let unusable = |reason| QemuError::Definition { path: definition::FILE.into(), reason };
    let mut original = VmDefinition::parse(text).map_err(unusable)?;
    let mut missing = adapt(&mut original, new);
    let restored = original
        .rewritten(&RewriteRequest::new(new, &original, sockets))
        .map_err(unusable)?
        .definition;
    let boot = original
        .boot_files()
        .into_iter()
        .map(|(file, _)| RequiredPath { kind: file.role, path: file.path });
    for RequiredPath { kind, path } in boot.chain(restored.required_paths()) {
        if !new.owns(&path) && !path.exists() {
            missing.push(required(kind, path.display(), "provide it on that host"));
        }
    }
    let conversions = original.disks.iter().zip(&restored.disks).filter_map(|(old, now)| {
        let kind = match old.path.as_str() {
            path if path.starts_with("/dev/") && !path.starts_with("/dev/shm/") => "block device",
            path if !path.starts_with('/') && path.contains(':') => "network disk",
            _ => "file",
        };
        (old.path != now.path && (kind != "file" || old.format != now.format)).then(|| {
            DiskConversion {
                disk: old.slot.clone(),
                from: format!("{} {kind} {}", old.format, old.path),
                to: format!("{} file", now.format),
            }
        })
    });
    Ok(RestoreEffects { files: Vec::new(), conversions: conversions.collect(), missing })
}
