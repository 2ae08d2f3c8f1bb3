//! VMs that run from their recovery points.
//!
//! Reading an exported disk blocks its thread, and a simulation has only one. So an image gets the data
//! that the point's checkpoint had.

use std::path::Path;

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{ExportGuard, ExportedDisk, HypervisorError, InstantRecovery};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::DiskManifest;
use tokio::time::sleep;

use super::{Host, POLL_INTERVAL};
use crate::world::vms::{Image, ImageLayout};

#[async_trait]
impl InstantRecovery for Host {
    fn resumes_saved_state(&self) -> bool {
        false
    }

    fn export_extension(&self, _disk: &DiskManifest) -> &'static str {
        "img"
    }

    async fn export(
        &self,
        lease: &Lease,
        _folder: &Path,
        disks: Vec<ExportedDisk>,
    ) -> Result<ExportGuard, HypervisorError> {
        let point = self.points.lock()[&lease.job()];
        let blocks = self.claims.disk_of(point).expect("a backup has made the point");

        let create_images = || {
            for disk in &disks {
                let Some((manifest, _)) = &disk.create else { continue };
                let image = Image { layout: ImageLayout::of(manifest), blocks: blocks.clone() };
                image.write(&disk.image).expect("the folder of the disks exists");
            }
            Ok(ExportGuard::new(()))
        };
        self.mutate(lease, create_images).await
    }

    async fn hydrate(
        &self,
        lease: &Lease,
        vm: VmGuid,
        _left: &(dyn Fn(u64) + Sync),
    ) -> Result<(), HypervisorError> {
        loop {
            lease.check()?;
            self.place_of(vm)?;
            if self.vms.hydrate() {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
