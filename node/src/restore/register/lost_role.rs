//! Registers a VM that replaces none. If a lost VM comes back, its failed cluster role may
//! still exist. That role names the lost folder, so it is removed and made anew with the same settings.

use outrider_hypervisor::{DefinedVm, NewVm};
use outrider_proto::ids::VmGuid;

use crate::job::JobError;
use crate::restore::VmRestore;

impl VmRestore<'_> {
    pub(super) async fn register_new(&mut self, new: NewVm) -> Result<DefinedVm, JobError> {
        if self.request.keeps_guid() {
            self.remove_lost_role(&new, self.manifest.vm.guid).await?;
        } else if let Some(original) = new.original
            && (new.is_successor || new.name == self.manifest.vm_name)
            && let Ok(Some(role)) = self.context.hypervisor.role_of_lost_vm(original.guid).await
        {
            if new.clustered || new.is_successor {
                self.remove_lost_role(&new, original.guid).await?;
            } else {
                self.warnings.push(format!(
                    "the failed cluster role {:?} of the lost VM remains: remove it with \
                     Remove-ClusterGroup before you give the restored VM a role",
                    role.group.name
                ));
            }
        }

        let new = self.prepare_definition(new).await?;
        let defined = self.context.hypervisor.define_vm(&self.context.lease, &new).await;
        if let Err(error) = &defined {
            self.import_failed(error);
            if let Some(role) = &self.progress.lost_role {
                self.warnings.push(format!(
                    "the failed cluster role {:?} was removed; a restore that uses the kept disks \
                     recreates it with its settings",
                    role.group.name
                ));
            }
        }
        Ok(defined?)
    }

    async fn remove_lost_role(&mut self, new: &NewVm, lost_vm: VmGuid) -> Result<(), JobError> {
        let hypervisor = &self.context.hypervisor;
        let lease = &self.context.lease;
        let Some(role) = hypervisor.role_of_lost_vm(lost_vm).await? else { return Ok(()) };

        // The role stays if the host objects to the VM.
        self.inputs().check_role(new).await?;
        hypervisor.rehearse_vm(lease, new).await.inspect_err(|error| self.import_failed(error))?;

        self.remark(format!("the failed cluster role {:?} was recreated", role.group.name));
        self.progress.lost_role = Some(role);
        self.save_progress().await?;
        Ok(hypervisor.remove_vm(lease, lost_vm).await?)
    }
}
