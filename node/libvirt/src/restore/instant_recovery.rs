//! Domains that run from their recovery point. Their qcow2 images have an NBD export of this agent as
//! backing image, and a block pull of libvirt copies the missing data while the domain runs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    BackendError, ExportGuard, ExportedDisk, HypervisorError, InstantRecovery,
};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::DiskManifest;
use outrider_qemu::image::overlay::hydrate_offline;
use serde_json::json;

use crate::client::{DomainState, OPERATION_INVALID};
use crate::domain::Image;
use crate::error::LibvirtError;
use crate::image::ImageHeader;
use crate::{Host, Libvirt, STATE_DIR, blocking};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[async_trait]
impl InstantRecovery for Libvirt {
    fn resumes_saved_state(&self) -> bool {
        // A restored domain has no saved state that could be in the way.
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
        let socket = Path::new(STATE_DIR).join(format!("qemu/outrider-{}.nbd", lease.job()));
        let (user, group) = self.host.target_host().await?.qemu_owner.unzip();
        let guard = self.host.exports.serve(lease, &socket, disks).await?;
        std::os::unix::fs::chown(&socket, user, group)
            .map_err(LibvirtError::file("set the owner of", &socket))?;
        Ok(guard)
    }

    async fn hydrate(
        &self,
        lease: &Lease,
        vm: VmGuid,
        images: &[PathBuf],
        left: &(dyn Fn(u64) + Sync),
    ) -> Result<(), HypervisorError> {
        let mut pulled = BTreeSet::new();
        loop {
            lease.may_mutate()?;
            let is_complete = match self.host.present(vm).await {
                Ok(status) if status.state == DomainState::Off => {
                    pulled.clear();
                    hydrate_offline(images).await?
                }
                Ok(_) => match self.host.pull(vm, &mut pulled, left).await {
                    // It was turned off meanwhile.
                    Err(error) if error.code() == Some(OPERATION_INVALID) || error.is_absent() => {
                        false
                    }
                    is_complete => is_complete?,
                },
                // The restore would remove the images. Complete ones may be in use on another host.
                Err(error) if error.is_absent() && are_complete(images).await => true,
                Err(error) if error.is_absent() => return Err(HypervisorError::NoSuchVm { vm }),
                Err(error) => return Err(error.into()),
            };
            if is_complete {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// False if an image still reads from the recovery point, or cannot be read.
async fn are_complete(images: &[PathBuf]) -> bool {
    let image = |path: &PathBuf| Image {
        path: path.display().to_string(),
        format: "qcow2".into(),
        ..Image::default()
    };
    let images: Vec<Image> = images.iter().map(image).collect();
    blocking(move || {
        images.iter().map(ImageHeader::read).all(|header| header.size > 0 && !header.is_hydrating)
    })
    .await
}

impl Host {
    /// Starts block pulls for the disks that need one; returns whether all are complete. `pulled` has
    /// the disks whose pull was started before, with the run of the domain.
    async fn pull(
        &self,
        vm: VmGuid,
        pulled: &mut BTreeSet<(String, Option<u32>)>,
        left: &(dyn Fn(u64) + Sync),
    ) -> Result<bool, LibvirtError> {
        match self.client.state(vm).await? {
            DomainState::InTransit => return Ok(false),
            // The export was away while the agent restarted.
            DomainState::IoError => self.client.resume(vm).await?,
            _ => {}
        }
        let domain = self.read_domain(vm).await?;
        let mut remaining = None;
        for disk in domain.captured_disks() {
            let job = self.client.block_job_remaining(vm, &disk.target).await?;
            let images: Vec<_> = disk.images().cloned().collect();
            let hydrating = blocking(move || {
                images.iter().map(ImageHeader::read).find(|header| header.is_hydrating)
            })
            .await;
            let key = (disk.target.clone(), domain.run_id);
            let bytes = match (job, hydrating) {
                (Some(bytes), hydrating) if hydrating.is_some() || pulled.contains(&key) => bytes,
                (_, Some(header)) => {
                    if !pulled.insert(key) {
                        return Err(LibvirtError::PullFailed { target: disk.target.clone() });
                    }
                    self.client.block_pull(vm, &disk.target).await?;
                    header.size
                }
                (_, None) => {
                    // QEMU keeps tables of the image in memory, and nothing else has the data now.
                    if let Some(index) = disk.top.index.filter(|_| pulled.remove(&key)) {
                        let flush = json!({ "command-line": format!("qemu-io libvirt-{index}-format flush") });
                        self.client.qmp(vm, "human-monitor-command", flush).await?;
                    }
                    continue;
                }
            };
            *remaining.get_or_insert(0) += bytes;
        }
        left(remaining.unwrap_or(0));
        Ok(remaining.is_none())
    }
}
