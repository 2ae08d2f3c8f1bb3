//! Asks Hyper-V whether a VM fits this host, before its disks exist.

use std::path::PathBuf;

use outrider_disk::{DiskFormat, DiskKind, DiskWriter, NewDisk};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{HypervisorError, NewVm, TrialDepth};
use outrider_process::runtime::blocking;

use super::adjust::set_disks;
use super::planned::PlannedVm;
use crate::HyperV;
use crate::error::unexpected;

const PLACEHOLDER: &str = "outrider-trial";

impl HyperV {
    pub(super) async fn validate_without_disks(
        &self,
        lease: &Lease,
        new: &NewVm,
        depth: TrialDepth,
    ) -> Result<Vec<String>, HypervisorError> {
        let mut bare = NewVm {
            disks: Vec::new(),
            checkpoints: None,
            restored_checkpoints: Vec::new(),
            ..new.clone()
        };
        let planned = self.import(lease, &bare, false).await?;
        let checked = async {
            // A saved VM cannot give up its disks, and may refuse that as if it were busy.
            let keeps_disks = new.machine.saved_state
                || match set_disks(&planned, &planned.devices().await?, &[], false, "the VM").await
                {
                    Err(HypervisorError::Refused { .. }) => true,
                    removed => removed.map(|_| false)?,
                };
            if keeps_disks {
                bare.disks = placeholders(new).await?;
            }
            self.try_planned(&planned, &bare, depth).await
        };
        let checked = checked.await;
        let removed = match self.system(planned.guid).await? {
            Some(_) => self.destroy_definition(lease, planned.guid).await,
            None => planned.remove().await,
        };
        for (_, file) in &bare.disks {
            if let Err(error) = tokio::fs::remove_file(file).await {
                tracing::warn!(file = %file.display(), %error, "cannot remove a placeholder disk");
            }
        }
        match checked {
            // The real disks may still be accepted.
            Err(error) if error.to_string().contains(PLACEHOLDER) => {
                tracing::warn!(%error, "cannot validate the VM before its disks are written");
                removed.map(|()| Vec::new())
            }
            checked => checked.and_then(|changes| removed.map(|()| changes)),
        }
    }

    async fn try_planned(
        &self,
        planned: &PlannedVm<'_>,
        bare: &NewVm,
        depth: TrialDepth,
    ) -> Result<Vec<String>, HypervisorError> {
        let changes = self.with_cached_cluster().fit(planned, bare).await?.hardware;
        if depth == TrialDepth::Register {
            self.register(planned).await?;
        }
        Ok(changes)
    }
}

/// An empty disk for each slot.
async fn placeholders(new: &NewVm) -> Result<Vec<(String, PathBuf)>, HypervisorError> {
    let disks = new.disks.clone();
    let folder = new.folder.clone();
    let failed = |why: String| unexpected("create a placeholder disk", why);
    let create = move |(number, (slot, _)): (usize, (String, PathBuf))| {
        let path = folder.join(format!("{PLACEHOLDER}-{number}.vhdx"));
        // An interrupted trial may have left it.
        let _ = std::fs::remove_file(&path);
        let empty = NewDisk {
            format: DiskFormat::Vhdx,
            kind: DiskKind::Dynamic,
            size: 16 << 20,
            block_size: Some(1 << 20),
            logical_sector: 512,
            physical_sector: 512,
            disk_id: None,
        };
        let made = DiskWriter::create(&path, &empty).and_then(DiskWriter::close);
        made.map(|()| (slot, path)).map_err(|error| failed(error.to_string()))
    };
    let all = blocking::spawn(|| disks.into_iter().enumerate().map(create).collect());
    all.await.map_err(|error| failed(error.to_string()))?
}
