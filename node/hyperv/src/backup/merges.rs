//! Finds the child files that a merge should have removed.
//!
//! After a failed merge (event 19100), the VM is idle and its checkpoint is gone, but it goes on
//! writing to the checkpoint's child file. Only its chain of files shows that.

use outrider_hypervisor::HypervisorError;
use outrider_hypervisor::paths::is_same;
use outrider_proto::ids::VmGuid;

use crate::error::unexpected;
use crate::inventory::artifacts::is_child;
use crate::inventory::disks::{described, is_image};
use crate::wql::{SETTINGS, literal};
use crate::{HyperV, wql};

pub(super) const REMEDY: &str = "look for event 19100 in the Hyper-V-VMMS log, free space on the \
    volume, and shut the VM down once, so that Hyper-V repeats the merge. Do not delete the files";

impl HyperV {
    /// The child files in the VM's chains that no checkpoint needs.
    pub(super) async fn unmerged_files(&self, vm: VmGuid) -> Result<Vec<String>, HypervisorError> {
        let settings = self.active_settings(vm).await?.ok_or(HypervisorError::NoSuchVm { vm })?;
        let disks = described(&self.components(&settings).await?);

        let mut unmerged = Vec::new();
        let mut frozen_files = None;
        for disk in disks.iter().filter(|disk| is_image(disk) && is_child(&disk.path)) {
            let frozen_files = match &mut frozen_files {
                Some(files) => files,
                none => none.insert(self.frozen_files(vm).await?),
            };
            let chain = self.whole_chain(&disk.path).await?;

            // Most files are the child of a checkpoint's own file, and need no further queries.
            let mut links = links_of(&chain);
            links.retain(|link| !has_file(frozen_files, link.parent));
            for file in frozen_files.iter() {
                if links.is_empty() {
                    break;
                }
                let frozen_chain = self.whole_chain(file).await?;
                links.retain(|link| !link.is_needed_by(&frozen_chain));
            }
            unmerged.extend(links.iter().map(|link| link.child.to_owned()));
        }

        // The settings of a VM that has moved name no disks.
        self.is_here(vm).await?;
        Ok(unmerged)
    }

    /// The files that the VM's checkpoints of all kinds have frozen, without their parents.
    async fn frozen_files(&self, vm: VmGuid) -> Result<Vec<String>, HypervisorError> {
        let query = format!(
            "SELECT * FROM {SETTINGS} WHERE VirtualSystemIdentifier={}",
            literal(&wql::guid(vm.0))
        );

        let mut files = Vec::new();
        for settings in self.provider.query("list all checkpoints of a VM", &query).await? {
            if settings.str("VirtualSystemType").is_some_and(|kind| kind.contains(":Snapshot:")) {
                let disks = described(&self.components(&settings).await?);
                files.extend(disks.into_iter().filter(is_image).map(|disk| disk.path));
            }
        }
        Ok(files)
    }

    /// A file and all its parents.
    async fn whole_chain(&self, leaf: &str) -> Result<Vec<String>, HypervisorError> {
        match self.chain_of(leaf).await {
            (files, None) => Ok(files),
            (_, Some(reason)) => Err(unexpected(&format!("follow the parents of {leaf}"), reason)),
        }
    }
}

/// A file that Hyper-V made for a checkpoint, and the file below it.
struct ChainLink<'a> {
    child: &'a str,
    parent: &'a str,
}

impl ChainLink<'_> {
    /// Whether a merge would change the checkpoint that has this chain. That is also the case for a
    /// checkpoint of another branch, after the one at which the branches part was removed.
    fn is_needed_by(&self, frozen_chain: &[String]) -> bool {
        has_file(frozen_chain, self.parent) && !has_file(frozen_chain, self.child)
    }
}

fn links_of(chain: &[String]) -> Vec<ChainLink<'_>> {
    let links = chain.windows(2).map(|pair| ChainLink { child: &pair[0], parent: &pair[1] });
    links.filter(|link| is_child(link.child)).collect()
}

fn has_file(files: &[String], wanted: &str) -> bool {
    files.iter().any(|file| is_same(file.as_ref(), wanted.as_ref()))
}
