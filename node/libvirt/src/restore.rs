//! Defines, starts, replaces and removes domains.

mod attachment;
mod boot;
mod encryption;
pub(crate) mod files;
mod in_place;
mod instant_recovery;
mod interrupted;
mod rollback;
mod standby;
mod test_network;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_disk::{DiskError, ReadDisk};
use outrider_hypervisor::layout::LAYOUT_FILE;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::requirements::BOOT_PREFIX;
use outrider_hypervisor::{
    BackendError, DefinedVm, DiskEncryption, DiskToReplace, HypervisorError, NewDisk, NewVm,
    RestoreTarget, SharedDisk, VmDisk, VmFiles, VmToReplace,
};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::{DiskManifest, ImageFormat};
use outrider_proto::rpc::{PlannedFile, RestoreEffects};
use outrider_qemu::disk_id;
use outrider_qemu::image::{reader, writer};

use self::files::own_nvram;
use crate::client::{DomainState, NO_DOMAIN, OPERATION_INVALID};
use crate::definition::files::{DOMAIN_XML, NVRAM, install_state, set_tpm_state_aside, tpm_files};
use crate::definition::rewrite::{RewriteRequest, rewrite};
use crate::definition::{DomainPlan, hyperv, shared_disks};
use crate::domain::Domain;
use crate::error::LibvirtError;
use crate::{Host, Libvirt, blocking};

/// Begins the name of a domain that is defined only to see whether libvirt accepts it.
pub(crate) const REHEARSAL_PREFIX: &str = "outrider-rehearsal-";
/// The subfolder of a restored domain's folder that has its definition.
const DEFINITION_FOLDER: &str = "Virtual Machines";
/// qcow2's default, for disks that were VHDX or VHD files.
const CLUSTER_BYTES: u32 = 64 << 10;

impl Host {
    /// The XML of a restored domain that has this UUID, and its UEFI variables in `nvram`.
    async fn plan(
        &self,
        new: &NewVm,
        vm: VmGuid,
        nvram: PathBuf,
    ) -> Result<DomainPlan, LibvirtError> {
        if new.name.contains(['/', '\n']) {
            return Err(LibvirtError::InvalidName { name: new.name.clone() });
        }
        let host = self.target_host().await?;
        let new = new.clone();
        if !new.definition.ends_with(DOMAIN_XML) {
            return blocking(move || hyperv::convert(&new, vm, &host)).await;
        }
        if new.from_own_files {
            let xml = tokio::fs::read_to_string(&new.definition).await;
            return Ok(DomainPlan {
                xml: xml.map_err(LibvirtError::file("read", &new.definition))?,
                ..DomainPlan::default()
            });
        }
        let xml = String::from_utf8_lossy(new.config.content(DOMAIN_XML).unwrap_or_default())
            .into_owned();
        let absent = self.absent_sources(&xml, &new).await?;
        blocking(move || {
            let request = RewriteRequest {
                new: &new,
                vm,
                nvram: &nvram,
                host: &host,
                exists: &|source| !absent.contains(source),
                substitute: &|file| file.substitute(&new.config, &new.definition),
            };
            rewrite(&xml, &request)
        })
        .await
    }

    /// Gives the restored files to QEMU's user, and keeps others out. libvirt sets security labels
    /// when the domain starts.
    async fn set_owners(&self, new: &NewVm) -> Result<(), LibvirtError> {
        let owner = self.target_host().await?.qemu_owner;
        let new = new.clone();
        blocking(move || {
            let definitions = fs::read_dir(folder_of(&new.definition)).into_iter().flatten().flatten();
            let disks = new.disks.iter().map(|(_, file)| file.clone()).filter(|file| file.exists());
            let is_for_qemu = |name: &str| name == NVRAM || name.starts_with(BOOT_PREFIX);
            let definitions = definitions.map(|entry| (entry.path(), is_for_qemu(&entry.file_name().to_string_lossy())));
            for folder in new.folders().filter(|folder| folder.is_dir()) {
                allow_traversal(folder)?;
            }
            for (file, is_for_qemu) in definitions.chain(disks.map(|file| (file, true))) {
                if new.owns(folder_of(&file)) {
                    allow_traversal(folder_of(&file))?;
                }
                let (user, group) = owner.filter(|_| is_for_qemu).unzip();
                fs::set_permissions(&file, Permissions::from_mode(0o600)).map_err(LibvirtError::file("set the mode of", &file))?;
                // A share may refuse this, and then usually maps all users to one.
                if let Err(error) = std::os::unix::fs::chown(&file, user, group) {
                    tracing::warn!(file = %file.display(), %error, "cannot give a file to QEMU's user");
                }
            }
            Ok(())
        })
        .await
    }

    /// Turning a transient domain off would remove it.
    async fn make_persistent(&self, vm: VmGuid) -> Result<(), LibvirtError> {
        if !self.client.is_persistent(vm).await? {
            self.client.define(vm, &self.client.migratable_xml(vm).await?).await?;
        }
        Ok(())
    }

    async fn undefine(&self, vm: VmGuid) -> Result<(), LibvirtError> {
        let domain = self.read_domain(vm).await?;
        if domain.nvram.is_none() || own_nvram(&domain, self.nvram_users().await?).await.is_some() {
            self.client.undefine(vm).await
        } else {
            self.client.undefine_keeping_nvram(vm).await
        }
    }

    /// Turns a domain off; one that is off or missing is not an error.
    async fn destroy(&self, vm: VmGuid) -> Result<(), LibvirtError> {
        match self.client.destroy(vm).await {
            Err(error) if matches!(error.code(), Some(NO_DOMAIN | OPERATION_INVALID)) => Ok(()),
            destroyed => destroyed,
        }
    }
}

#[async_trait]
impl RestoreTarget for Libvirt {
    fn create_disk(
        &self,
        path: &Path,
        disk: &DiskManifest,
        _keep_disk_id: bool,
    ) -> Result<Box<dyn NewDisk>, DiskError> {
        let block_size =
            if disk.format == ImageFormat::Raw { disk.block_size } else { CLUSTER_BYTES };
        writer::create(path, &DiskManifest { block_size, ..disk.clone() })
    }

    fn continue_disk(&self, path: &Path) -> Result<Option<Box<dyn NewDisk>>, DiskError> {
        writer::resume(path)
    }

    fn open_old_disk(&self, disk: &VmDisk) -> Option<Box<dyn ReadDisk>> {
        let opened = reader::open(Path::new(&disk.path), disk.size);
        opened.inspect_err(|error| tracing::info!(%error, "an old disk is not used")).ok()
    }

    fn disk_extension(&self, disk: &DiskManifest) -> &'static str {
        if disk.file_name.ends_with(".raw") { "raw" } else { "qcow2" }
    }

    fn is_definition(&self, file: &Path) -> bool {
        file.ends_with(DOMAIN_XML)
            || file.ends_with(LAYOUT_FILE)
            || file.extension().is_some_and(|e| e.eq_ignore_ascii_case("vmcx"))
    }

    async fn precheck_vm(&self, new: &NewVm) -> Result<(), HypervisorError> {
        self.host.set_owners(new).await?;
        Ok(self.host.plan(new, VmGuid::random(), PathBuf::new()).await.map(drop)?)
    }

    async fn restore_effects(&self, new: &NewVm) -> Result<RestoreEffects, HypervisorError> {
        if !self.is_definition(&new.definition) {
            return Ok(RestoreEffects::default());
        }
        let DomainPlan { xml, mut effects, .. } =
            self.host.plan(new, uuid_of(new), new.definition.with_file_name(NVRAM)).await?;
        effects.missing.extend(self.host.missing_resources(&xml, new).await?);
        let domain = Domain::parse(&xml)?;
        if new.replaces != Some(domain.vm) {
            let orphaned = blocking(move || tpm_files(&domain)).await?;
            effects.files.extend(orphaned.into_iter().map(|(_, file)| PlannedFile {
                path: file.display().to_string(),
                action: "replace".into(),
                reason: "it is TPM state of this UUID, which is moved aside if it differs from the recovery point's".into(),
            }));
        }
        Ok(effects)
    }

    async fn vm_files(&self, vm: VmGuid) -> Result<VmFiles, HypervisorError> {
        self.list_files(vm).await
    }

    async fn shared_disks(
        &self,
        old_vm: VmGuid,
        new: &NewVm,
    ) -> Result<Vec<SharedDisk>, HypervisorError> {
        let client = &self.host.client;
        let mut disks = shared_disks::of_domain(&client.inactive_xml(old_vm).await?, new)?;

        // A disk may be attached for this run only.
        for disk in shared_disks::of_domain(&client.migratable_xml(old_vm).await?, new)? {
            if disks.iter().all(|known| known.slot != disk.slot) {
                disks.push(disk);
            }
        }
        Ok(disks)
    }

    async fn files_in_use(
        &self,
        files: &[PathBuf],
        except: Option<VmGuid>,
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        self.used_files(files, except).await
    }

    async fn rehearse_vm(&self, lease: &Lease, new: &NewVm) -> Result<(), HypervisorError> {
        let (vm, name) = interrupted::rehearsal_of(lease);
        // libvirt removes this file with the domain.
        let nvram = new.folder.join(&name);
        let plan = self.host.plan(&NewVm { name, ..new.clone() }, vm, nvram).await?;
        lease.may_mutate()?;
        // libvirt refuses a secret whose usage another one has.
        self.host.install_secrets(&plan.xml, &new.config).await?;
        self.host.client.define(vm, &plan.xml).await?;
        Ok(self.host.client.undefine(vm).await?)
    }

    async fn define_vm(&self, lease: &Lease, new: &NewVm) -> Result<DefinedVm, HypervisorError> {
        let folder = folder_of(&new.definition).to_owned();
        let mut plan = self.host.plan(new, uuid_of(new), folder.join(NVRAM)).await?;
        let domain = Domain::parse(&plan.xml)?;
        let vm = domain.vm;
        if !new.from_own_files {
            self.host.set_owners(new).await?;
        }
        lease.may_mutate()?;
        self.host.install_secrets(&plan.xml, &new.config).await?;
        for key in new.disk_keys.values() {
            self.install_key(lease, key).await?;
        }

        let place = folder.clone();
        let restored = domain.clone();
        if let Some(aside) = blocking(move || set_tpm_state_aside(&place, &restored)).await? {
            plan.notes.push(format!(
                "the host had other TPM state for this VM, which was moved to {}",
                aside.display()
            ));
        }
        // First, because a domain that starts without its TPM state gets a new TPM.
        blocking(move || install_state(&folder, &domain)).await?;
        self.host.client.define(vm, &plan.xml).await?;
        self.host.finish_definition(vm, new).await?;
        Ok(DefinedVm { vm, adjustments: plan.notes })
    }

    async fn prepare_replacement(
        &self,
        lease: &Lease,
        vm: VmGuid,
        lost: &mut Vec<String>,
    ) -> Result<VmToReplace, HypervisorError> {
        let host = &self.host;
        let client = &self.host.client;
        let was_running = client.state(vm).await? == DomainState::Running;
        lease.may_mutate()?;
        host.make_persistent(vm).await?;
        let disks = host.all_disks(vm).await?;
        host.destroy(vm).await?;
        let domain = host.read_domain(vm).await?;
        if let snapshots @ 1.. = client.snapshot_count(vm).await? {
            lost.push(format!(
                "the snapshots of the replaced VM ({snapshots}) are lost; backing files of its \
                 disks were kept"
            ));
        }
        if client.has_managed_save(vm).await? {
            lost.push("the saved state of the replaced VM is lost".into());
        }
        let config = host.save_definition(&domain).await?;
        let disks = disks.into_iter().map(|disk| DiskToReplace {
            id: Some(disk_id(vm, &disk.slot)),
            slot: disk.slot,
            file: disk.top.path.into(),
        });
        Ok(VmToReplace {
            config,
            was_running,
            starts_with_host: Some(client.autostart(vm).await?),
            disks: disks.collect(),
            name: domain.name,
            ..VmToReplace::default()
        })
    }

    async fn start_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        let state = self.host.client.settled_state(vm).await?;
        lease.may_mutate()?;
        match state {
            DomainState::Off | DomainState::MigratedAway => {
                self.host.client.start(vm, false).await?;
            }
            DomainState::Paused | DomainState::IoError => self.host.client.resume(vm).await?,
            DomainState::Running
            | DomainState::Saving
            | DomainState::InTransit
            | DomainState::Crashed => {}
        }
        Ok(self.host.refresh(vm).await.map(drop)?)
    }

    async fn stop_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        Ok(self.host.destroy(vm).await?)
    }

    async fn remove_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        match self.host.undefine(vm).await {
            Err(error) if error.is_absent() => Ok(()),
            undefined => Ok(undefined?),
        }
    }

    async fn discard_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.stop_vm(lease, vm).await?;
        self.host.exports.end(lease.job());
        self.host.remove_temporary_key(lease.job()).await?;
        let domain = match self.host.read_domain(vm).await {
            Err(error) if error.is_absent() => return Ok(()),
            domain => domain?,
        };
        // A restore puts the files of its consoles beside the folder of the definition.
        for file in &domain.character_files {
            let definition_folder = file.with_file_name(DEFINITION_FOLDER);
            if !tokio::fs::try_exists(definition_folder).await.unwrap_or(false) {
                continue;
            }

            // The restore reports files that stay.
            let _ = tokio::fs::remove_file(file).await;
        }
        self.remove_vm(lease, vm).await
    }
}

fn uuid_of(new: &NewVm) -> VmGuid {
    new.original.filter(|_| new.keep_guid).map_or_else(VmGuid::random, |vm| vm.guid)
}

fn folder_of(file: &Path) -> &Path {
    file.parent().unwrap_or(file)
}

/// Lets QEMU's user reach the files of a folder, whatever the agent's umask is. Blocks.
pub(crate) fn allow_traversal(folder: &Path) -> Result<(), LibvirtError> {
    let mode = fs::metadata(folder).map(|metadata| metadata.permissions().mode());
    let changed = mode.and_then(|mode| match mode & 0o011 {
        0o011 => Ok(()),
        _ => fs::set_permissions(folder, Permissions::from_mode(mode | 0o011)),
    });
    changed.map_err(LibvirtError::file("set the mode of", folder))
}
