//! The files of the domains of this host.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_hypervisor::{
    BackendError, DiskFiles, FileUsers, HypervisorError, SharedReading, StateKind, VmFiles,
};
use outrider_proto::ids::VmGuid;
use outrider_qemu::disk_id;

use crate::backup::chain::layers_in_files;
use crate::definition::files::{NVRAM, tpm_files};
use crate::domain::Domain;
use crate::error::LibvirtError;
use crate::image::is_open_as_backing;
use crate::shared_images::ImageUsers;
use crate::{Host, Libvirt, STATE_DIR, blocking};

type Reading<T> = Arc<SharedReading<Result<Arc<T>, HypervisorError>>>;

/// What is read from the definitions of all domains.
#[derive(Clone, Default)]
pub(crate) struct HostReadings {
    image_users: Reading<ImageUsers>,
    nvram_users: Reading<FileUsers>,
}

impl HostReadings {
    pub(crate) fn kept() -> Self {
        Self {
            image_users: Arc::new(SharedReading::kept()),
            nvram_users: Arc::new(SharedReading::kept()),
        }
    }
}

impl Libvirt {
    pub(super) async fn list_files(&self, vm: VmGuid) -> Result<VmFiles, HypervisorError> {
        let domain = self.host.read_domain(vm).await?;

        let mut nvram = None;
        if domain.nvram.is_some() {
            let read = Box::pin(async { Ok(self.host.nvram_users().await?) });
            nvram = own_nvram(&domain, self.readings.nvram_users.get(read).await?).await;
        }
        Ok(self.host.files_of(domain, nvram).await?)
    }

    pub(super) async fn used_files(
        &self,
        files: &[PathBuf],
        except: Option<VmGuid>,
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        let read = Box::pin(async { Ok(Arc::new(self.host.image_users().await?)) });
        let users = self.readings.image_users.get(read).await?;

        let except = except.unwrap_or(VmGuid(uuid::Uuid::nil()));
        let mut used = Vec::new();
        for file in files {
            let path = file.display().to_string();
            if users.other_than(except, &path).await.is_some()
                || blocking(move || is_open_as_backing(&path)).await
            {
                used.push(file.clone());
            }
        }
        Ok(used)
    }
}

impl Host {
    async fn files_of(
        &self,
        domain: Domain,
        nvram: Option<PathBuf>,
    ) -> Result<VmFiles, LibvirtError> {
        let vm = domain.vm;
        let mut files = VmFiles::default();
        for disk in self.all_disks(vm).await? {
            let mut backing: Vec<PathBuf> =
                disk.backing.iter().map(|image| image.path.clone().into()).collect();
            if backing.is_empty()
                && !disk.chain_complete
                && disk.top.is_plain
                && disk.top.format != "raw"
            {
                // A VM is often restored because its image no longer opens.
                let layers = layers_in_files(&disk.top).await.unwrap_or_default();
                backing.extend(layers.into_iter().skip(1).map(|layer| layer.path.into()));
            }
            let id = Some(disk_id(vm, &disk.slot));
            files.disks.push(DiskFiles {
                children: Vec::new(),
                slot: disk.slot,
                id,
                image: disk.top.path.into(),
                backing,
                shared: disk.shared,
            });
        }
        blocking(move || {
            let name = &domain.name;
            let state = Path::new(STATE_DIR).join("qemu");
            files
                .state
                .push((format!("/etc/libvirt/qemu/{name}.xml").into(), StateKind::Definition));
            let firmware =
                nvram.map(|file| (NVRAM.to_owned(), file)).into_iter().chain(tpm_files(&domain)?);
            files.state.extend(
                firmware
                    .filter(|(_, file)| file.exists())
                    .map(|(name, file)| (file, StateKind::Firmware(name))),
            );
            let snapshots = std::fs::read_dir(state.join("snapshot").join(name))
                .into_iter()
                .flatten()
                .flatten();
            let saved = snapshots
                .map(|entry| entry.path())
                .chain([state.join(format!("save/{name}.save"))]);
            files.state.extend(saved.map(|file| (file, StateKind::Checkpoint)));
            Ok(files)
        })
        .await
    }

    /// The disks that a domain has now, and those that it gets at its next start.
    pub(super) async fn all_disks(
        &self,
        vm: VmGuid,
    ) -> Result<Vec<crate::domain::Disk>, LibvirtError> {
        let mut disks = self.read_domain(vm).await?.disks;
        for disk in self.resolve_domain(&self.client.inactive_xml(vm).await?).await?.disks {
            if disks.iter().all(|known| known.top.path != disk.top.path) {
                disks.push(disk);
            }
        }
        Ok(disks)
    }

    /// The domains that name each file of UEFI variables.
    pub(super) async fn nvram_users(&self) -> Result<Arc<FileUsers>, LibvirtError> {
        let mut uses = Vec::new();
        for vm in self.client.domains().await? {
            match self.client.xml(vm).await {
                Err(error) if error.is_absent() => {}
                xml => uses.extend(Domain::parse(&xml?)?.nvram.map(|file| (vm, file))),
            }
        }
        Ok(Arc::new(blocking(move || FileUsers::new(uses)).await))
    }
}

/// The file with a domain's UEFI variables, unless another domain has the same: a copy of the XML
/// names it, too.
pub(super) async fn own_nvram(domain: &Domain, users: Arc<FileUsers>) -> Option<PathBuf> {
    let nvram = domain.nvram.clone()?;
    let vm = domain.vm;

    blocking(move || (!users.is_used(&nvram, Some(vm))).then_some(nvram)).await
}
