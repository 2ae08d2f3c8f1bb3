//! VMs that run from their recovery point. Their qcow2 images have an export of this agent as
//! backing image ([`outrider_export::nbd::server`]), and QEMU copies the missing data into them while the VM
//! runs.

use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{ExportGuard, ExportedDisk, HypervisorError, InstantRecovery};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::DiskManifest;

use crate::Qemu;
use crate::error::QemuError;
use crate::image::hydration::ExportedImages;
use crate::image::stream::{StreamJob, StreamStatus};
use crate::inventory::machine::Machine;
use crate::monitor::commands;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[async_trait]
impl InstantRecovery for Qemu {
    fn resumes_saved_state(&self) -> bool {
        // Its recovery points hold none.
        true
    }

    fn export_extension(&self, _disk: &DiskManifest) -> &'static str {
        "qcow2"
    }

    async fn export(
        &self,
        lease: &Lease,
        _folder: &Path,
        disks: Vec<ExportedDisk>,
    ) -> Result<ExportGuard, HypervisorError> {
        // The images name this path, so it is the same in each attempt of the job.
        let socket = self.fleet.folder().join(format!("{}.nbd", lease.job()));
        self.export_servers.serve(lease, &socket, disks).await
    }

    async fn attach(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        if self.fleet.find(vm).is_none() {
            lease.may_mutate()?;
            self.export_servers.images(lease.job())?.reattach().await?;
        }
        Ok(())
    }

    async fn hydrate(
        &self,
        lease: &Lease,
        vm: VmGuid,
        left: &(dyn Fn(u64) + Sync),
    ) -> Result<(), HypervisorError> {
        let images = || self.export_servers.images(lease.job());
        loop {
            lease.may_mutate()?;
            let Some(machine) = self.fleet.find(vm) else {
                if self.definition(vm).is_none() {
                    return Err(HypervisorError::NoSuchVm { vm });
                }
                return Ok(images()?.hydrate_offline().await?);
            };
            match hydrate_online(&machine, &images()?, left).await {
                Ok(true) => return images()?.confirm_complete().await,
                // The VM was turned off, or restarted.
                Err(QemuError::Qmp(e)) if e.is_gone() => {}
                Ok(false) => {}
                Err(e) => return Err(e.into()),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn pause_hydration(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        let Some(machine) = self.fleet.find(vm) else { return Ok(()) };
        lease.may_mutate()?;

        let jobs =
            machine.qmp.execute(commands::query_block_jobs()).await.map_err(QemuError::from)?;
        for command in StreamJob::pause_all(&jobs) {
            machine.qmp.execute(command).await.map_err(QemuError::from)?;
        }
        Ok(())
    }
}

/// Starts and finishes the jobs of a running VM; returns whether all its disks are detached from the
/// export and flushed.
async fn hydrate_online(
    machine: &Machine,
    images: &ExportedImages,
    left: &(dyn Fn(u64) + Sync),
) -> Result<bool, QemuError> {
    let _one = machine.graph.lock().await;
    let disks = machine.disks().await?;
    let qmp = &machine.qmp;
    if disks.iter().all(|disk| !disk.lent) {
        for (at, disk) in disks.iter().enumerate().filter(|(_, disk)| disk.is_own()) {
            qmp.execute(StreamJob::new(at, &disk.base).flush()).await?;
        }
        return Ok(true);
    }
    let jobs = qmp.execute(commands::query_block_jobs()).await?;
    let mut remaining = 0;
    for (at, disk) in disks.iter().enumerate().filter(|(_, disk)| disk.lent) {
        let job = StreamJob::new(at, &disk.base);
        match job.status(&jobs) {
            StreamStatus::Absent => {
                qmp.execute(job.start()).await?;
                remaining += disk.size;
            }
            StreamStatus::Copying(bytes) => remaining += bytes,
            StreamStatus::Copied => {
                qmp.execute(job.flush()).await?;
                images.confirm_flushed(&disk.image).await?;
                qmp.execute(commands::job_finalize(job.id())).await?;
            }
            StreamStatus::Stopped(reason) => {
                qmp.execute(commands::job_resume(job.id())).await?;
                let disk = disk.slot.clone();
                let reason = reason.to_owned();
                return Err(QemuError::HydrationFailed { disk, reason });
            }
        }
    }
    left(remaining);
    Ok(false)
}
