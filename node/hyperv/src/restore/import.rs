//! Defines VMs from restored files: imports a planned VM, adjusts, validates and realizes it, grants
//! access rights, and makes it highly available.

use std::path::Path;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::paths::is_within;
use outrider_hypervisor::{
    DefinedVm, HypervisorError, NewVm, PowerState, RestoreTarget, RetryHint, StandbyHost, VmSummary,
};
use outrider_proto::ids::VmGuid;
use outrider_wmi::Object;

use super::adjust::restored_checkpoints;
use super::planned::{PlannedVm, import_call};
use crate::HyperV;
use crate::error::{unexpected, unless_lease_lost};
use crate::provider::Call;
use crate::wql::{self, REALIZED, SETTINGS, literal};

impl HyperV {
    pub(super) async fn import_vm(
        &self,
        lease: &Lease,
        new: &NewVm,
    ) -> Result<DefinedVm, HypervisorError> {
        let (planned, refusal) = self.import_with_identity(lease, new).await?;
        let vm = planned.guid;
        let new = &NewVm {
            keep_guid: new.keep_guid && refusal.is_none(),
            is_successor: new.is_successor || refusal.is_some(),
            ..new.clone()
        };

        let mut adjustments = Vec::from_iter(refusal.map(|refusal| {
            format!(
                "the VM has the new GUID {vm}, because the host refused its own ({refusal}); it \
                 keeps its MAC addresses, its cluster role and its recovery points"
            )
        }));
        match self.realize(&planned, new).await {
            Ok(changes) => adjustments.extend(changes),
            Err(e) => {
                if let Err(left) = planned.remove().await {
                    tracing::warn!(%vm, error = %left, "a planned VM may stay behind");
                }
                return Err(e);
            }
        }
        adjustments.extend(self.finish(lease, vm, new).await?);
        Ok(DefinedVm { vm, adjustments })
    }

    /// Imports the definition under the GUID that is wanted. If the host refuses that although no VM
    /// has it, the planned VM gets a new one, and the refusal is returned with it.
    async fn import_with_identity<'a>(
        &'a self,
        lease: &'a Lease,
        new: &NewVm,
    ) -> Result<(PlannedVm<'a>, Option<String>), HypervisorError> {
        let is_final = |error: &HypervisorError| {
            matches!(error, HypervisorError::Refused { .. }) && error.retry() == RetryHint::Never
        };
        let mut import = self.import(lease, new, new.keep_guid).await;
        let Some(original) = new.original.filter(|_| new.keep_guid) else {
            return Ok((import?, None));
        };

        // A passing failure must not cost the VM its GUID.
        if import.as_ref().is_err_and(is_final) {
            import = self.import(lease, new, true).await;
        }

        let refusal = match import {
            Ok(planned) if planned.guid == original.guid => return Ok((planned, None)),
            // No source says whether the definition of a checkpoint has the GUID of its VM.
            Ok(planned) => {
                self.end_trial(&planned, new, Ok(())).await?;
                format!("the definition in the recovery point has {}", planned.guid)
            }
            Err(error) if is_final(&error) => error.to_string(),
            Err(error) => return Err(error),
        };

        let guid = original.guid;
        if self.system(guid).await?.is_some() || self.cluster.owner_of(guid).await?.is_some() {
            return Err(unexpected(
                "import the definition",
                format!("a VM with the GUID {guid} exists already ({refusal})"),
            ));
        }
        Ok((self.import(lease, new, false).await?, Some(refusal)))
    }

    /// Imports the definition with its checkpoints, and removes the planned VM again.
    pub(super) async fn check_checkpoints(
        &self,
        lease: &Lease,
        new: &NewVm,
    ) -> Result<(), HypervisorError> {
        if new.restored_checkpoints.is_empty() {
            return Ok(());
        }
        let planned = self.import(lease, new, false).await?;
        let checked = restored_checkpoints(&planned, new).await.map(drop);
        self.end_trial(&planned, new, checked).await
    }

    /// Does everything except realizing the VM, under a separate GUID, and undoes it.
    pub(super) async fn rehearse(&self, lease: &Lease, new: &NewVm) -> Result<(), HypervisorError> {
        let planned = self.import(lease, new, false).await?;
        let checked = self.fit(&planned, new).await.map(drop);
        self.end_trial(&planned, new, checked).await
    }

    /// Removes the planned VM of a trial. The real import still needs the definition.
    async fn end_trial(
        &self,
        planned: &PlannedVm<'_>,
        new: &NewVm,
        result: Result<(), HypervisorError>,
    ) -> Result<(), HypervisorError> {
        let exists = || tokio::fs::try_exists(new.definition.clone());
        let existed = matches!(exists().await, Ok(true));
        result.and(planned.remove().await)?;
        if existed && matches!(exists().await, Ok(false)) {
            return Err(unexpected(
                "try the definition",
                "Hyper-V deleted it with the planned VM; restore under another name and GUID",
            ));
        }
        Ok(())
    }

    pub(super) async fn import<'a>(
        &'a self,
        lease: &'a Lease,
        new: &NewVm,
        keep_guid: bool,
    ) -> Result<PlannedVm<'a>, HypervisorError> {
        let import = self
            .provider
            .change(lease, import_call(&new.definition, new.checkpoints.as_deref(), keep_guid))
            .await?;
        // `FOLDER/Virtual Machines/GUID.vmcx`, or the copy of a replaced VM's definition.
        let folder = new.definition.parent().and_then(Path::parent).unwrap_or(&new.folder);
        PlannedVm::of_import(&self.provider, lease, import, folder).await
    }

    async fn realize(
        &self,
        planned: &PlannedVm<'_>,
        new: &NewVm,
    ) -> Result<Vec<String>, HypervisorError> {
        if new.original.is_some_and(|original| !new.keep_guid && planned.guid == original.guid) {
            return Err(unexpected(
                "import the definition under a new GUID",
                "the planned VM has the GUID of the original",
            ));
        }

        let adjustments = self.fit(planned, new).await?;
        self.register(planned).await?;
        Ok([adjustments.others, adjustments.hardware].concat())
    }

    pub(super) async fn register(&self, planned: &PlannedVm<'_>) -> Result<(), HypervisorError> {
        let exists = || async { Ok(self.system(planned.guid).await?.is_some()) };
        if exists().await? {
            return Err(unexpected(
                "realize the planned VM",
                format!("a VM with the GUID {} exists already", planned.guid),
            ));
        }
        match unless_lease_lost(planned.realize().await)? {
            Ok(change) => change.confirm("the VM does not exist", exists).await?,
            Err(error) if matches!(exists().await, Ok(true)) => {
                tracing::warn!(vm = %planned.guid, %error, "the VM exists although the hypervisor reported a failure");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Grants rights, handles the saved state, and adds the VM to the cluster. The VM exists
    /// already, so failures are reported and the VM is kept.
    ///
    /// # Errors
    /// Only when the lease has ended.
    pub(crate) async fn finish(
        &self,
        lease: &Lease,
        vm: VmGuid,
        new: &NewVm,
    ) -> Result<Vec<String>, HypervisorError> {
        let mut adjustments = Vec::new();
        for folder in new.folders() {
            if let Err(e) = self.grant_access(vm, folder).await {
                adjustments.push(format!(
                    "the VM's account could not be given rights on {} ({e}); if it does not start with \"access denied\", grant \
                     them: icacls FOLDER /grant \"NT VIRTUAL MACHINE\\{vm}:(OI)(CI)F\" /T",
                    folder.display()
                ));
            }
        }
        if let Some(protector) = &new.key_protector
            && let Err(e) = unless_lease_lost(self.set_key_protector(lease, vm, protector).await)?
        {
            adjustments.push(format!(
                "the key protector of its TPM state could not be set ({e}); if the VM does not \
                 start, restore the last recovery point of its standby as a new VM"
            ));
        }
        if new.discard_saved_state {
            match self.discard_saved_state(lease, vm).await {
                Ok(()) => {}
                Err(HypervisorError::Lease(lost)) => return Err(lost.into()),
                Err(e) => adjustments.push(format!(
                    "its saved state could not be discarded ({e}): do that before it is started (Remove-VMSavedState)"
                )),
            }
        }
        for disk in new.shared_disks.iter().flatten() {
            // Like the role's settings, a disk gets a second attempt, because the old VM is gone.
            if unless_lease_lost(self.attach_shared(lease, vm, disk).await)?.is_err()
                && let Err(error) = unless_lease_lost(self.attach_shared(lease, vm, disk).await)?
            {
                adjustments.push(format!(
                    "the disk {} of the replaced VM could not be attached ({error}): attach it \
                     yourself",
                    disk.path
                ));
            }
        }
        adjustments.extend(self.ensure_role(lease, vm, new).await?);
        Ok(adjustments)
    }

    /// The realized VM that has its definition or a disk in this folder.
    pub(crate) async fn realized_vm_in(
        &self,
        folder: &Path,
    ) -> Result<Option<VmGuid>, HypervisorError> {
        let real =
            format!("SELECT * FROM {SETTINGS} WHERE VirtualSystemType={}", literal(REALIZED));
        let is_in = |o: &&Object| {
            o.str("ConfigurationDataRoot").is_some_and(|root| is_within(Path::new(root), folder))
        };
        let defined = self.provider.query("look for VMs in a folder", &real).await?;
        if let Some(vm) = defined.iter().find(is_in).and_then(wql::settings_guid) {
            return Ok(Some(VmGuid(vm)));
        }
        let has_disk = |vm: &&VmSummary| {
            vm.realized && vm.disks.iter().any(|disk| is_within(Path::new(&disk.path), folder))
        };
        Ok(self.list_local().await?.iter().find(has_disk).map(|vm| vm.guid))
    }

    async fn discard_saved_state(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        if self.power(vm).await? == PowerState::Saved {
            self.turn_off(lease, vm).await?;
        }
        Ok(())
    }

    /// Removes planned VMs whose files are in this folder: an attempt that died left them.
    pub(crate) async fn remove_planned_in(
        &self,
        lease: &Lease,
        folder: &Path,
    ) -> Result<(), HypervisorError> {
        for planned in PlannedVm::all(&self.provider, lease).await? {
            if planned.is_in(folder).await? {
                tracing::info!(vm = %planned.guid, "removing a planned VM that an earlier attempt left");
                planned.remove().await?;
            }
        }
        Ok(())
    }

    /// Removes a VM that has no cluster role.
    pub(super) async fn destroy_definition(
        &self,
        lease: &Lease,
        vm: VmGuid,
    ) -> Result<(), HypervisorError> {
        let doing = format!("remove the definition of VM {vm}");
        let path = wql::vm_path(vm);
        if self.provider.get(&doing, &path).await?.is_none() {
            return Ok(());
        }
        let call = Call::management(&doing, "DestroySystem").reference("AffectedSystem", &path);
        let removed = match self.provider.change(lease, call).await {
            Ok(removal) => self.provider.confirm_removed(&removal, &path).await,
            Err(error) => Err(error),
        };
        let Err(error) = removed else { return Ok(()) };

        // Hyper-V may go on with the removal, so the VM must not count as kept before it is idle.
        let may_continue =
            matches!(error, HypervisorError::Timeout { .. }) || error.retry() == RetryHint::Inspect;
        if may_continue && self.await_removal(lease, vm).await? { Ok(()) } else { Err(error) }
    }

    pub(super) async fn destroy_system(
        &self,
        lease: &Lease,
        vm: VmGuid,
    ) -> Result<(), HypervisorError> {
        if self.is_unclustered_standby(vm).await? {
            return self.destroy_definition(lease, vm).await;
        }
        let group = self.cluster.group_of(vm).await?.map(|(_, group)| group);
        if group.is_some() {
            self.cluster.remove(lease, vm).await?;
        }
        let removed = unless_lease_lost(self.destroy_definition(lease, vm).await)?;
        if let (Err(_), Some(group)) = (&removed, &group) {
            let again = self.cluster.make_highly_available(lease, vm, Some(group)).await;
            tracing::warn!(%vm, ?again, "the VM could not be removed and was clustered again");
        }
        removed
    }
}
