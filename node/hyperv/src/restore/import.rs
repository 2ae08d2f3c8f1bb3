//! Defines VMs from restored files: imports a planned VM, adjusts, validates and realizes it,
//! grants access rights, and makes it highly available.

use std::path::Path;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{DefinedVm, HypervisorError, NewVm, PowerState, RetryHint, VmSummary};
use outrider_proto::ids::VmGuid;
use outrider_wmi::{NS_VIRTUALIZATION, Object, Value};

use crate::provider::{Call, provider};
use crate::wql::{PLANNED, REALIZED, SETTINGS, SYSTEM, literal};
use crate::{HyperV, wql};

const SERVICE: &str = "Msvm_VirtualSystemManagementService";
/// Values of RequestStateChange.
pub(crate) const RUN: u32 = 2;
pub(crate) const TURN_OFF: u32 = 3;

impl HyperV {
    pub(crate) async fn import_vm(
        &self,
        lease: &Lease,
        new: &NewVm,
    ) -> Result<DefinedVm, HypervisorError> {
        let planned = self.import_definition(lease, new).await?;
        let finished = self.realize(lease, planned, new).await;
        let (vm, mut adjustments) = match finished {
            Ok(finished) => finished,
            Err(e) => {
                if let Err(left) = self.give_up_planned(lease, planned).await {
                    tracing::warn!(vm = %planned, error = %left, "a planned VM may stay behind");
                }
                return Err(e);
            }
        };
        adjustments.extend(self.finish(lease, vm, new).await?);
        Ok(DefinedVm { vm, adjustments: adjustments })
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
        if let Err(e) = self.grant(vm, new).await {
            adjustments.push(format!(
                "the VM's account could not be given rights on {} ({e}); if it does not start with \"access denied\", grant \
                 them: icacls FOLDER /grant \"NT VIRTUAL MACHINE\\{vm}:(OI)(CI)F\" /T",
                new.folder.display()
            ));
        }
        if new.discard_saved_state {
            match self.discard_saved_state(lease, vm).await {
                Ok(report) => adjustments.extend(report),
                Err(HypervisorError::Lease(lost)) => return Err(lost.into()),
                Err(e) => adjustments.push(format!(
                    "its saved state could not be discarded ({e}): do that before it is started (Remove-VMSavedState)"
                )),
            }
        }
        if new.clustered && !new.exported {
            match self.make_highly_available(lease, vm, new.group.as_ref()).await {
                Ok(notes) => adjustments.extend(notes),
                Err(HypervisorError::Lease(lost)) => return Err(lost.into()),
                Err(e) => adjustments.push(format!("the VM is not highly available: {e}")),
            }
        }
        Ok(adjustments)
    }

    async fn discard_saved_state(
        &self,
        lease: &Lease,
        vm: VmGuid,
    ) -> Result<Option<String>, HypervisorError> {
        if self.vm_state(vm).await?.vm.power != PowerState::Saved {
            return Ok(None);
        }
        self.request_state(lease, vm, TURN_OFF, "discard the saved state of").await?;
        Ok(Some("its saved state was discarded: it starts as after a power cut".into()))
    }

    /// Does everything except realizing the VM, under a separate GUID, and undoes it.
    pub(crate) async fn rehearse(&self, lease: &Lease, new: &NewVm) -> Result<(), HypervisorError> {
        let new = NewVm { keep_guid: false, clustered: false, ..new.clone() };
        let planned = self.import_definition(lease, &new).await?;
        let checked = async {
            self.mend(lease, planned, &new).await?;
            self.validate(lease, planned).await
        };
        let checked = checked.await;
        let given_up = self.give_up_planned(lease, planned).await;
        checked.and(given_up)
    }

    /// Grants the VM's account access to its files, on another thread.
    async fn grant(&self, vm: VmGuid, new: &NewVm) -> std::io::Result<()> {
        let (files, folder) = (self.files.clone(), new.folder.clone());
        tokio::task::spawn_blocking(move || files.grant(vm.0, &folder))
            .await
            .unwrap_or_else(|e| Err(std::io::Error::other(e)))
    }

    /// Removes planned VMs whose files are in this folder: an attempt that died left them.
    pub(crate) async fn forget_planned_in(
        &self,
        lease: &Lease,
        folder: &Path,
    ) -> Result<(), HypervisorError> {
        let doing = "look for VMs in the making";
        for system in self.query(doing, &format!("SELECT * FROM {PLANNED}")).await? {
            let Some(planned) = wql::named_guid(&system) else { continue };
            let settings =
                self.associated(doing, &system.path, "Msvm_SettingsDefineState", SETTINGS).await;
            let settings = match settings {
                Err(e) if e.retry() != RetryHint::Never => return Err(e),
                // A VM that arrives in a migration has no settings here.
                settings => settings.unwrap_or_default(),
            };
            let root = settings.first().and_then(|s| s.str("ConfigurationDataRoot"));
            if root.is_some_and(|root| Path::new(root).starts_with(folder)) {
                tracing::info!(vm = %planned, "removing a VM in the making that an earlier attempt left");
                self.give_up_planned(lease, planned).await?;
            }
        }
        Ok(())
    }

    /// The realized VM that has its definition or a disk in this folder.
    pub(crate) async fn real_vm_in(
        &self,
        folder: &Path,
    ) -> Result<Option<VmGuid>, HypervisorError> {
        let real =
            format!("SELECT * FROM {SETTINGS} WHERE VirtualSystemType={}", literal(REALIZED));
        let is_in = |o: &&Object| {
            o.str("ConfigurationDataRoot").is_some_and(|root| Path::new(root).starts_with(folder))
        };
        let defined = self.query("look for VMs in a folder", &real).await?;
        if let Some(vm) = defined.iter().find(is_in).and_then(wql::settings_guid) {
            return Ok(Some(VmGuid(vm)));
        }
        let has_disk = |vm: &&VmSummary| {
            vm.realized && vm.disks.iter().any(|disk| Path::new(&disk.path).starts_with(folder))
        };
        Ok(self.full_inventory().await?.vms.iter().find(has_disk).map(|vm| vm.guid))
    }

    async fn import_definition(
        &self,
        lease: &Lease,
        new: &NewVm,
    ) -> Result<VmGuid, HypervisorError> {
        let doing = format!("import the definition {}", new.definition.display());
        let call = Call {
            doing: doing.clone(),
            service: SERVICE,
            path: String::new(),
            method: "ImportSystemDefinition",
            args: vec![
                ("SystemDefinitionFile", new.definition.display().to_string().into()),
                ("GenerateNewSystemIdentifier", (!new.keep_guid).into()),
            ]
            .into_iter()
            // Without checkpoints there is no such folder, and an empty text would be a path that
            // does not exist.
            .chain(
                new.checkpoints.iter().map(|f| ("SnapshotFolder", f.display().to_string().into())),
            )
            .collect(),
        };
        let finished = self.change(lease, &call).await?;
        let named = finished.affected(PLANNED).and_then(wql::named_guid);
        let report = || {
            let path = finished.out.str("ImportedSystem")?;
            path.rsplit_once("Name=\"")?.1.trim_end_matches('"').parse().ok()
        };
        named.or_else(report).ok_or_else(|| HypervisorError::UnexpectedResponse {
            doing,
            detail: "it reports success and names no planned VM".into(),
        })
    }

    async fn realize(
        &self,
        lease: &Lease,
        planned: VmGuid,
        new: &NewVm,
    ) -> Result<(VmGuid, Vec<String>), HypervisorError> {
        let adjustments = self.mend(lease, planned, new).await?;
        self.validate(lease, planned).await?;
        let args = vec![("PlannedSystem", Value::Ref(self.planned_path(planned).await?))];
        let realized =
            self.manage(lease, "realize the planned VM", "RealizePlannedSystem", args).await;
        // A planned VM keeps its GUID when it is realized.
        let vm = match realized {
            Ok(finished) => finished.affected(SYSTEM).and_then(wql::named_guid).unwrap_or(planned),
            Err(HypervisorError::Lease(lost)) => return Err(lost.into()),
            // The VM may have been realized nevertheless.
            Err(e) => match self.is_here(planned).await {
                Ok(()) => {
                    tracing::warn!(vm = %planned, error = %e, "the VM exists although the hypervisor reported a failure");
                    planned
                }
                Err(_) => return Err(e),
            },
        };
        Ok((vm, adjustments))
    }

    async fn validate(&self, lease: &Lease, planned: VmGuid) -> Result<(), HypervisorError> {
        let args = vec![("PlannedSystem", Value::Ref(self.planned_path(planned).await?))];
        self.manage(lease, "validate the planned VM", "ValidatePlannedSystem", args).await?;
        Ok(())
    }

    /// Removes a planned VM that cannot be completed.
    async fn give_up_planned(&self, lease: &Lease, planned: VmGuid) -> Result<(), HypervisorError> {
        let args = vec![("AffectedSystem", Value::Ref(self.planned_path(planned).await?))];
        let doing = format!("remove the planned VM {planned}");
        self.manage(lease, &doing, "DestroySystem", args).await?;
        Ok(())
    }

    /// The object path of a planned VM, as the provider writes it: no documentation states its
    /// CreationClassName.
    pub(super) async fn planned_path(&self, planned: VmGuid) -> Result<String, HypervisorError> {
        let doing = "look for the planned VM";
        let name = literal(&wql::guid(planned.0));
        let found =
            self.query(doing, &format!("SELECT * FROM {PLANNED} WHERE Name={name}")).await?;
        found.into_iter().next().map(|o| o.path).ok_or(HypervisorError::NoSuchVm { vm: planned })
    }

    pub(crate) async fn manage(
        &self,
        lease: &Lease,
        doing: &str,
        method: &'static str,
        args: Vec<(&str, Value)>,
    ) -> Result<crate::provider::Finished, HypervisorError> {
        let call =
            Call { doing: doing.to_owned(), service: SERVICE, path: String::new(), method, args };
        self.change(lease, &call).await
    }

    pub(crate) async fn take_out(
        &self,
        lease: &Lease,
        doing: &str,
        parts: &[&Object],
    ) -> Result<(), HypervisorError> {
        if parts.is_empty() {
            return Ok(());
        }
        let paths: Vec<Value> = parts.iter().map(|o| Value::Ref(o.path.clone())).collect();
        let args = vec![("ResourceSettings", Value::Array(paths))];
        self.manage(lease, doing, "RemoveResourceSettings", args).await?;
        Ok(())
    }

    pub(crate) async fn request_state(
        &self,
        lease: &Lease,
        vm: VmGuid,
        wanted: u32,
        verb: &str,
    ) -> Result<(), HypervisorError> {
        let call = Call {
            doing: format!("{verb} VM {vm}"),
            service: SYSTEM,
            path: wql::vm_path(vm),
            method: "RequestStateChange",
            args: vec![("RequestedState", wanted.into())],
        };
        self.change(lease, &call).await?;
        Ok(())
    }

    pub(crate) async fn destroy_system(
        &self,
        lease: &Lease,
        vm: VmGuid,
    ) -> Result<(), HypervisorError> {
        let group = self.group_of(vm).await?.map(|(_, group)| group);
        self.remove_from_cluster(lease, vm).await?;
        let path = wql::vm_path(vm);
        if let Err(outrider_wmi::WmiError::NotFound { .. }) =
            self.wmi.get(NS_VIRTUALIZATION, &path).await
        {
            return Ok(());
        }
        let doing = format!("remove the definition of VM {vm}");
        let args = vec![("AffectedSystem", Value::Ref(path))];
        if let Err(e) = self.manage(lease, &doing, "DestroySystem", args).await {
            if let Some(group) = &group
                && !matches!(e, HypervisorError::Lease(_))
            {
                // The VM is kept, so make it highly available again.
                let again = self.make_highly_available(lease, vm, Some(group)).await;
                tracing::warn!(%vm, ?again, "the VM could not be removed and was clustered again");
            }
            return Err(e);
        }
        // The VM is gone once it can no longer be read.
        match self.wmi.get(NS_VIRTUALIZATION, &wql::vm_path(vm)).await {
            Err(outrider_wmi::WmiError::NotFound { .. }) => Ok(()),
            Ok(_) => Err(unexpected(&doing, "it reports success, but the VM is still there")),
            Err(e) => Err(provider(&doing)(e)),
        }
    }
}

pub(super) fn unexpected(doing: &str, detail: &str) -> HypervisorError {
    HypervisorError::UnexpectedResponse { doing: doing.to_owned(), detail: detail.to_owned() }
}
