//! VMs that run from their recovery points.
//!
//! Reading an exported disk blocks its thread, and a simulation has only one. So an image gets the data
//! that the point's checkpoint had.

use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{ExportGuard, ExportedDisk, HypervisorError, InstantRecovery};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::DiskManifest;
use tokio::time::sleep;

use super::Host;
use crate::world::vms::write_json;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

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
            for disk in disks.iter().filter(|disk| disk.create.is_some()) {
                write_json(&disk.image, &blocks).expect("the folder of the disks exists");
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
