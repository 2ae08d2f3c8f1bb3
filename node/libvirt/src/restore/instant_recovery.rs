//! Domains that run from their recovery point. Their qcow2 images have an NBD export of this agent as
//! backing image.
//!
//! libvirt's block pull detaches an image from its backing file without a flush. So a stream job in QEMU
//! copies the data first, and is cancelled after a flush. The block pull then has nothing to copy, and
//! keeps libvirt's view of the backing chain right.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    BackendError, ExportGuard, ExportedDisk, HypervisorError, InstantRecovery,
};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::DiskManifest;
use outrider_qemu::commands;
use outrider_qemu::image::hydration::ExportedImages;
use outrider_qemu::image::stream::{StreamJob, StreamStatus};

use crate::client::{DomainState, OPERATION_INVALID};
use crate::domain::Disk;
use crate::error::LibvirtError;
use crate::image::ImageHeader;
use crate::{Host, Libvirt, STATE_DIR, blocking};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How far a disk is in one run of its domain. A new attempt starts over, and finds the copied data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum DiskStage {
    #[default]
    Copying,
    Flushed,
    Detaching,
    Detached,
}

/// By the disk's target and the run of its domain.
type DiskStages = BTreeMap<(String, Option<u32>), DiskStage>;

#[async_trait]
impl InstantRecovery for Libvirt {
    fn resumes_saved_state(&self) -> bool {
        // A restored domain has no saved state that could be in the way.
        true
    }

    fn lasting_change(&self) -> Option<&'static str> {
        Some(
            "The VM's disks get error_policy='stop' and rerror_policy='stop', and keep them after \
             the recovery; change them with `virsh edit` if the guest is to see I/O errors.",
        )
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
        // The images name this path, so it is the same in each attempt of the job. The rule in
        // `packaging/apparmor/outrider` has to match it.
        let socket = Path::new(STATE_DIR).join(format!("qemu/outrider-{}.nbd", lease.job()));
        let (user, group) = self.host.target_host().await?.qemu_owner.unzip();
        let guard = self.host.exports.serve(lease, &socket, disks).await?;
        std::os::unix::fs::chown(&socket, user, group)
            .map_err(LibvirtError::file("set the owner of", &socket))?;
        Ok(guard)
    }

    async fn attach(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        if self.host.present(vm).await?.state == DomainState::Off {
            lease.may_mutate()?;
            self.host.exports.images(lease.job())?.reattach().await?;
        }
        Ok(())
    }

    async fn hydrate(
        &self,
        lease: &Lease,
        vm: VmGuid,
        left: &(dyn Fn(u64) + Sync),
    ) -> Result<(), HypervisorError> {
        let images = self.host.exports.images(lease.job())?;
        let mut stages = DiskStages::new();
        let was_turned_off =
            |error: &LibvirtError| error.code() == Some(OPERATION_INVALID) || error.is_absent();
        loop {
            lease.may_mutate()?;
            let is_detached = match self.host.present(vm).await {
                Ok(status) if status.state == DomainState::Off => {
                    return Ok(images.hydrate_offline().await?);
                }
                Ok(_) => match self.host.hydrate_online(vm, &images, &mut stages, left).await {
                    Err(error) if error.backend().is_some_and(was_turned_off) => false,
                    is_detached => is_detached?,
                },
                // The restore would remove the images. Detached ones may be in use on another host.
                Err(error) if error.is_absent() && images.are_detached().await => true,
                Err(error) if error.is_absent() => return Err(HypervisorError::NoSuchVm { vm }),
                Err(error) => return Err(error.into()),
            };
            if is_detached {
                return images.confirm_complete().await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn pause_hydration(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        if self.host.present(vm).await?.state == DomainState::Off {
            return Ok(());
        }
        lease.may_mutate()?;

        let jobs = self.host.client.qmp(vm, commands::query_block_jobs()).await?;
        for command in StreamJob::pause_all(&jobs) {
            self.host.client.qmp(vm, command).await?;
        }
        Ok(())
    }
}

impl Host {
    /// Returns whether all disks of a running domain are detached from the export and flushed.
    async fn hydrate_online(
        &self,
        vm: VmGuid,
        images: &ExportedImages,
        stages: &mut DiskStages,
        left: &(dyn Fn(u64) + Sync),
    ) -> Result<bool, HypervisorError> {
        match self.client.state(vm).await? {
            DomainState::InTransit => return Ok(false),
            // The export was away while the agent restarted.
            DomainState::IoError => self.client.resume(vm).await?,
            _ => {}
        }
        let domain = self.read_domain(vm).await?;
        let mut remaining = 0;
        let mut is_detached = true;
        for disk in domain.captured_disks() {
            let stage = stages.entry((disk.target.clone(), domain.run_id)).or_default();
            if *stage != DiskStage::Detached {
                remaining += self.advance_disk(vm, disk, images, stage).await?;
            }
            is_detached &= *stage == DiskStage::Detached;
        }
        left(remaining);
        Ok(is_detached)
    }

    /// Takes the next step for a disk; returns the bytes that are still to be copied.
    async fn advance_disk(
        &self,
        vm: VmGuid,
        disk: &Disk,
        images: &ExportedImages,
        stage: &mut DiskStage,
    ) -> Result<u64, HypervisorError> {
        let client = &self.client;
        let target = &disk.target;
        // Only a domain that is off has none.
        let Some(index) = disk.top.index else { return Ok(0) };
        if let Some(bytes) = client.block_job_remaining(vm, target).await? {
            return Ok(if *stage == DiskStage::Copying { bytes } else { 0 });
        }
        let job = StreamJob::new(target, &format!("libvirt-{index}-format"));
        let chain: Vec<_> = disk.images().cloned().collect();
        let attached =
            move || chain.iter().map(ImageHeader::read).find(|header| header.is_hydrating);
        let Some(header) = blocking(attached).await else {
            client.qmp(vm, job.flush()).await?;
            *stage = DiskStage::Detached;
            return Ok(0);
        };
        let failed = |reason| LibvirtError::PullFailed { target: target.clone(), reason }.into();
        match (job.status(&client.qmp(vm, commands::query_block_jobs()).await?), *stage) {
            (StreamStatus::Absent, DiskStage::Copying) => {
                client.qmp(vm, job.start()).await?;
                return Ok(header.size);
            }
            (StreamStatus::Copying(bytes), _) => return Ok(bytes),
            (StreamStatus::Stopped(reason), _) => {
                client.qmp(vm, commands::job_resume(job.id())).await?;
                return Err(failed(reason));
            }
            (StreamStatus::Copied, _) => {
                client.qmp(vm, job.flush()).await?;
                images.confirm_flushed(Path::new(&disk.top.path)).await?;
                client.qmp(vm, commands::job_cancel(job.id())).await?;
                *stage = DiskStage::Flushed;
            }
            (StreamStatus::Absent, DiskStage::Flushed) => {
                client.block_pull(vm, target).await?;
                *stage = DiskStage::Detaching;
            }
            (StreamStatus::Absent, DiskStage::Detaching | DiskStage::Detached) => {
                return Err(failed("its block pull failed"));
            }
        }
        Ok(0)
    }
}
