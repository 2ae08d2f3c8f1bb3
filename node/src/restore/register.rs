//! The third phase: has the hypervisor make a VM of the restored files. A registered VM is kept,
//! whatever fails later.
//!
//! | file | job |
//! | --- | --- |
//! | `new_vm` | describes the restored VM to the hypervisor (pure) |
//! | `drift` | what has become of the VM that is replaced since the restore was planned |
//! | `planned_vms` | finds what an interrupted registration has left |
//! | `lost_role` | registers a new VM, and recreates the cluster role that a lost one has left |
//! | `old_state` | stores the state of the VM that is replaced, or keeps its files |
//! | `replace` | replaces a VM so that one of the two always exists |
//! | `renames` | gives the restored disks the paths that they had |
//! | `completion` | makes a registered VM usable, however the restore ends |
//! | `recovery` | puts a VM back into service that was not replaced after all |

pub(crate) mod completion;
mod drift;
mod lost_role;
pub(crate) mod new_vm;
mod old_state;
pub(crate) mod planned_vms;
pub(crate) mod recovery;
pub(crate) mod renames;
pub(crate) mod replace;

use outrider_hypervisor::{DefinedVm, NewVm};
use outrider_proto::ids::{VmGuid, VmKey};
use outrider_proto::rpc::{
    DiskConversion, MissingResource, RaiseIncarnationRequest, RestoreEffects,
};

use self::completion::Registration;
use super::VmRestore;
use super::finish::deletion::sources;
use super::write::takeover::{self, until_answered};
use crate::job::JobError;

impl VmRestore<'_> {
    /// A restore in place may have given the original another GUID than that in the recovery point.
    pub(super) fn follow_original(&mut self, instance: &VmKey) {
        if let Some(original) = &mut self.new.original
            && !self.request.keeps_guid()
            && self.target.replaces != Some(original.guid)
        {
            original.guid = instance.guid;
        }
    }

    /// Registers the restored VM, as a new one or in the place of an old one.
    pub(super) async fn register(&mut self, original: &VmKey) -> Result<VmGuid, JobError> {
        let context = self.context;
        context.phase("defining the VM");
        context.lease.wait_to_mutate().await?;
        let way_back_failure = Box::pin(self.await_way_back()).await?;
        planned_vms::remove(&context.hypervisor, &context.lease, &self.target.folder).await?;

        if let Some(original) = &mut self.new.original
            && self.target.replaces.is_none()
        {
            original.is_running = !takeover::status(context).await?.running_original.is_empty();
        }

        // The host is checked again, because writing the disks may have taken hours.
        let drift = Box::pin(self.follow_drift()).await?;
        let new = self.new_vm();
        let effects = context.hypervisor.restore_effects(&new).await?;
        let stops_old_vm = self.target.replaces.is_some() && !self.progress.has_stopped_old_vm();
        self.warnings.extend(self.inputs().check_startable(&effects.missing, stops_old_vm)?);

        let DefinedVm { vm, adjustments } = match self.target.replaces {
            Some(old_vm) => Box::pin(self.replace(old_vm, new, original, way_back_failure)).await?,
            None => {
                self.end_change_tracking(original).await?;
                self.register_new(new).await?
            }
        };
        self.warnings.extend(drift);
        self.report_differences(&effects, adjustments);

        self.progress.made = Some(vm);
        self.save_progress().await?;
        Ok(vm)
    }

    /// Renames the disks, and records the VM as it is then to be defined.
    async fn prepare_definition(&mut self, new: NewVm) -> Result<NewVm, JobError> {
        self.rename_disks().await?;
        let new = self.progress.successor(new);

        let mut successions = Vec::new();
        if self.target.replaces.is_some() || self.request.is_recovery {
            for (file, written) in self.files.iter().zip(self.disk_paths()) {
                let path = self.progress.renames.of_restored(&written);
                let sources = sources::recorded(self.manifest, file.disk.disk_id);
                successions.extend(sources.into_iter().map(|source| (path.to_owned(), source)));
            }
        }

        self.progress.registration = Some(Registration { vm: new.clone(), successions });
        self.save_progress().await?;
        Ok(new)
    }

    /// Makes the next backup of a VM that is restored in place read its disks in full: their change
    /// tracking does not record what a restore writes.
    async fn end_change_tracking(&self, vm: &VmKey) -> Result<(), JobError> {
        if !self.request.keeps_guid() && self.target.replaces != Some(self.manifest.vm.guid) {
            return Ok(());
        }

        let context = self.context;
        let request = RaiseIncarnationRequest {
            job_id: context.lease.job().to_string(),
            lease_epoch: context.lease.epoch().0,
            vm: Some(vm.into()),
            why: format!("restore of recovery point {} for VM {vm}", self.manifest.point),
        };

        until_answered(context, || context.coordinator.raise_incarnation(request.clone())).await?;
        Ok(())
    }

    /// Continues with a VM that an earlier attempt has registered.
    pub(super) async fn resume_registered(&mut self, vm: VmGuid) -> Result<(), JobError> {
        if self.target.unfinished {
            self.complete_registration(vm).await?;
        }

        // The export ended with the attempt that made it.
        if self.depends_on_export() {
            self.export().await?;
        }
        Ok(())
    }

    /// Repeats the steps that follow the realization of a VM: access rights, saved state and
    /// cluster role.
    pub(crate) async fn complete_registration(&mut self, vm: VmGuid) -> Result<(), JobError> {
        let context = self.context;
        context.lease.wait_to_mutate().await?;

        let new = self.progress.successor(self.new_vm());
        if let Some(planned_vms) = context.hypervisor.planned_vms() {
            self.warnings.extend(planned_vms.finish_vm(&context.lease, vm, &new).await?);
        }

        self.save_progress().await
    }

    /// Warns of each way in which the VM differs from its recovery point.
    fn report_differences(&mut self, effects: &RestoreEffects, adjustments: Vec<String>) {
        for MissingResource { kind, name, remedy, prevents_start, .. } in &effects.missing {
            let is_reported = *prevents_start || adjustments.iter().any(|note| note.contains(name));
            if !is_reported {
                self.warnings
                    .push(format!("the host lacked the recovery point's {kind} {name}: {remedy}"));
            }
        }

        // The disks of a test restore are removed, so their format does not matter.
        if !self.request.is_test() {
            for DiskConversion { disk, from, to } in &effects.conversions {
                self.warnings.push(format!("disk {disk} was the {from}, and is now a {to}"));
            }
        }

        self.warnings.extend(adjustments);
    }
}
