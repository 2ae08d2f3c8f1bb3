//! Completes or undoes a definition that a crash of the agent or of libvirt has interrupted.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{BackendError, HypervisorError, NewVm, PlannedVms};
use outrider_process::io::fs::sync_dir;
use outrider_proto::ids::VmGuid;

use super::REHEARSAL_PREFIX;
use crate::definition::files::AUTOSTART;
use crate::error::LibvirtError;
use crate::{Host, Libvirt, blocking};

/// libvirt syncs the definitions in these folders, but not their names.
const DEFINITION_FOLDERS: [&str; 2] = ["/etc/libvirt/qemu", "/etc/libvirt/qemu/autostart"];

/// UUID and name of a job's rehearsal domain. They are the same in each attempt.
pub(super) fn rehearsal_of(lease: &Lease) -> (VmGuid, String) {
    let vm = VmGuid(lease.job().0);
    (vm, format!("{REHEARSAL_PREFIX}{vm}"))
}

impl Host {
    /// The steps that follow the definition of a domain. They can be repeated.
    pub(super) async fn finish_definition(
        &self,
        vm: VmGuid,
        new: &NewVm,
    ) -> Result<(), LibvirtError> {
        let marker = new.definition.with_file_name(AUTOSTART);

        // A failover has turned off the autostart of the VM that a failback replaces.
        let starts_with_host = match new.starts_with_host.filter(|_| !new.takes_over) {
            Some(present_setting) => present_setting,
            None => blocking(move || marker.exists()).await,
        };
        if starts_with_host && inherits_autostart(new) {
            self.client.set_autostart(vm, true).await?;
        }
        let folders = DEFINITION_FOLDERS.map(Path::new).into_iter();
        let sync = move || folders.filter(|folder| folder.is_dir()).try_for_each(sync_dir);
        if let Err(error) = blocking(sync).await {
            tracing::warn!(%vm, %error, "the domain's definition may not survive a power cut");
        }
        self.refresh(vm).await.map(drop)
    }
}

/// A copy must not join the network of its original when the host starts.
fn inherits_autostart(new: &NewVm) -> bool {
    if new.is_duplicate() {
        return new.networks.disconnect;
    }

    let replaces_original =
        new.original.is_some_and(|original| new.replaces == Some(original.guid));
    new.keeps_addresses() || replaces_original
}

#[async_trait]
impl PlannedVms for Libvirt {
    async fn check_definition(&self, _lease: &Lease, _new: &NewVm) -> Result<(), HypervisorError> {
        // The agent writes the UUID itself, and restores no snapshots.
        Ok(())
    }

    async fn finish_vm(
        &self,
        lease: &Lease,
        vm: VmGuid,
        new: &NewVm,
    ) -> Result<Vec<String>, HypervisorError> {
        lease.may_mutate()?;
        match self.host.finish_definition(vm, new).await {
            Err(error) if !error.is_absent() => Err(error.into()),
            _ => Ok(Vec::new()),
        }
    }

    async fn remove_planned(&self, lease: &Lease, _folder: &Path) -> Result<(), HypervisorError> {
        let (vm, name) = rehearsal_of(lease);
        match self.host.read_domain(vm).await {
            Ok(domain) if domain.name == name => {
                lease.may_mutate()?;
                Ok(self.host.client.undefine(vm).await?)
            }
            Err(error) if !error.is_absent() => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Asks libvirt, because the inventory leaves out a new domain that it could not read.
    async fn realized_in(&self, folder: &Path) -> Result<Option<VmGuid>, HypervisorError> {
        for vm in self.host.client.domains().await? {
            let domain = match self.host.read_domain(vm).await {
                Err(error) if error.is_absent() => continue,
                domain => domain?,
            };
            if !domain.name.starts_with(REHEARSAL_PREFIX)
                && domain.disks.iter().any(|disk| Path::new(&disk.top.path).starts_with(folder))
            {
                return Ok(Some(vm));
            }
        }
        Ok(None)
    }

    async fn config_files_of(&self, _vm: VmGuid) -> Result<Vec<PathBuf>, HypervisorError> {
        // libvirt gives out the definition of every domain, so no file can be missing.
        Ok(Vec::new())
    }
}
