//! Hyper-V may merge the checkpoints of a VM when the VM is removed. That changes the parent of the
//! linked clones of a template, even if the restore keeps the file.

use std::collections::BTreeMap;
use std::path::PathBuf;

use outrider_hypervisor::VmFiles;
use outrider_hypervisor::paths::is_checkpoint_file;
use outrider_proto::ids::VmGuid;
use outrider_proto::risk::Risk;

use super::inputs::RestoreInputs;
use crate::restore::request::FORCE;

/// The files that the removal of their VM may write to.
pub(super) fn merge_targets(files: &VmFiles) -> Vec<PathBuf> {
    let disks = files.disks.iter();
    let frozen_disks = disks.filter(|disk| disk.children.iter().any(|it| is_checkpoint_file(it)));

    frozen_disks.map(|disk| disk.image.clone()).collect()
}

/// `used_elsewhere` has those of the `targets` that other hosts may need, each with the reason.
pub(super) async fn risk(
    inputs: RestoreInputs<'_>,
    old_vm: VmGuid,
    targets: &[PathBuf],
    used_elsewhere: &BTreeMap<String, String>,
) -> Option<Risk> {
    let first_target = targets.first()?;

    let (file, reason) = match inputs.hypervisor.files_in_use(targets, Some(old_vm)).await {
        Err(error) => (first_target.clone(), format!("its users are unknown ({error})")),
        Ok(used) if !used.is_empty() => (used[0].clone(), "another VM builds on it".to_owned()),
        Ok(_) => targets.iter().find_map(|file| {
            Some((file.clone(), used_elsewhere.get(&file.display().to_string())?.clone()))
        })?,
    };

    let harm = format!(
        "removing the VM may merge its checkpoints into {}, which breaks the linked clones of \
         that disk, and {reason}: restore a copy with --name",
        file.display()
    );
    Some(Risk::new(harm, FORCE))
}
