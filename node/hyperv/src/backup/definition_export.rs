//! Has Hyper-V export the definition of a checkpoint under the VM's GUID (`[hyperv] export_definition`).
//!
//! An export without disks pauses the VM's merges until they are resumed. Its folder is made first and
//! removed last, so whoever removes the checkpoint knows that they may be paused.

use std::path::{Path, PathBuf};

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{Checkpoint, HypervisorError};
use outrider_proto::ids::VmGuid;
use outrider_wmi::{Object, Value};

use crate::error::{unexpected, unless_lease_lost};
use crate::provider::{Call, Unconfirmed};
use crate::{HyperV, wql};

/// CopySnapshotConfiguration: one checkpoint, for a backup.
const FOR_BACKUP: u16 = 3;

/// The folder of a VM's exports, from its settings or those of a checkpoint.
fn exports_of(settings: &Object) -> PathBuf {
    let text = |name| settings.str(name).unwrap_or_default();
    Path::new(text("ConfigurationDataRoot"))
        .join(format!("Outrider export {}", text("VirtualSystemIdentifier")))
}

/// Settings that name the files of a checkpoint's complete export.
pub(super) fn exported_settings(settings: &Object, checkpoint: &Checkpoint) -> Object {
    let definition = format!(
        "Virtual Machines/{}.vmcx",
        settings.str("VirtualSystemIdentifier").unwrap_or_default()
    );
    let root = exports_of(settings).join(checkpoint.id.to_string());
    Object::default()
        .with("ConfigurationDataRoot", root.display().to_string())
        .with("ConfigurationFile", definition)
}

impl HyperV {
    pub(crate) async fn export_definition(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<(), HypervisorError> {
        let doing = format!("export the definition of VM {vm}");
        // First, so that a host that cannot resume merges never pauses them.
        self.resume_merges(lease, vm).await?;
        let exports = exports_of(&self.settings_of(checkpoint).await?);
        let (partial, complete) = (
            exports.join(format!("{}.partial", checkpoint.id)),
            exports.join(checkpoint.id.to_string()),
        );
        let failed =
            |error: std::io::Error| unexpected(&doing, format!("{}: {error}", partial.display()));
        tokio::fs::create_dir_all(&partial).await.map_err(failed)?;
        let settings = Object::new("Msvm_VirtualSystemExportSettingData", "")
            .with("CopySnapshotConfiguration", FOR_BACKUP)
            .with("SnapshotVirtualSystem", Value::Ref(checkpoint.path.clone()))
            .with("CopyVmStorage", false)
            .with("CopyVmRuntimeInformation", true)
            .with("CreateVmExportSubdirectory", false);
        let call = Call::management(&doing, "ExportSystemDefinition")
            .reference("ComputerSystem", &wql::vm_path(vm))
            .arg("ExportDirectory", partial.display().to_string())
            .arg("ExportSettingData", settings);
        // Its files are read back when the backup stores them.
        let exported = self.provider.change(lease, call).await;
        let exported = exported.and_then(Unconfirmed::reported).map(drop);
        exported.and(self.resume_merges(lease, vm).await)?;
        tokio::fs::rename(&partial, complete).await.map_err(failed)
    }

    /// Undoes what an export left, before the checkpoint is removed or converted.
    pub(super) async fn remove_exported_definition(
        &self,
        lease: &Lease,
        vm: VmGuid,
    ) -> Result<(), HypervisorError> {
        let Some(exports) = self.active_settings(vm).await?.as_ref().map(exports_of) else {
            return Ok(());
        };
        if matches!(tokio::fs::try_exists(&exports).await, Ok(false)) {
            return Ok(());
        }
        if let Err(error) = unless_lease_lost(self.resume_merges(lease, vm).await)? {
            tracing::warn!(%vm, %error, "the VM's merges may be paused until it is restarted");
            return Ok(());
        }

        let folder = exports.clone();
        let remove = move || outrider_process::io::fs::remove_tree(&folder);
        if let Ok(Err(error)) = outrider_process::runtime::blocking::spawn(remove).await {
            tracing::warn!(folder = %exports.display(), %error, "an exported definition stays behind");
        }
        Ok(())
    }

    /// No class shows whether merges are paused; a backup waits for the merge itself.
    async fn resume_merges(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        let settings = Object::new("Msvm_DiskMergeSettingData", "")
            .with("InstanceID", format!("Microsoft:{}", wql::guid(vm.0)))
            .with("EnabledState", 1_u32);
        let call =
            Call::management(format!("resume the merges of VM {vm}"), "ModifyDiskMergeSettings")
                .arg("SettingData", settings);
        self.provider.change(lease, call).await?.reported().map(drop)
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;
    use std::time::Duration;

    use outrider_hypervisor::config::JobTimes;
    use outrider_lab::{
        CheckpointOnMigration, CreateVm, CsvConfig, Delays, Fault, FaultKind, LabConfig,
        LabControl, TruthConfig,
    };
    use outrider_process::runtime::clock::{Clock, SystemClock};
    use outrider_proto::ids::{JobId, LeaseEpoch};
    use outrider_wmi::lab::{LabFiles, LabWmi};
    use tokio_util::sync::CancellationToken;

    use super::*;

    /// The return code for an invalid parameter.
    const REFUSED: u32 = 32773;

    async fn start_lab(root: &Path) -> SocketAddr {
        let config = LabConfig {
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            address_file: None,
            strict: false,
            realm: "cluster".into(),
            hosts: vec!["alpha".into()],
            csvs: vec![CsvConfig { name: "Volume1".into(), path: root.join("Volume1") }],
            seed: 1,
            delays: Delays { job_ms: 1, migration_ms: 1, merge_ms: 1, job_retention_ms: 300_000 },
            checkpoint_on_migration: CheckpointOnMigration::Travels,
            truth: TruthConfig { dir: root.join("truth"), keep: 1, disabled: false },
        };
        let (sender, ready) = tokio::sync::oneshot::channel();
        tokio::spawn(outrider_lab::run(config, CancellationToken::new(), Some(sender)));
        ready.await.expect("the lab listens")
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_folder_of_an_export_goes_only_after_the_merges_were_resumed() {
        let root = tempfile::tempdir().expect("a folder");
        let address = start_lab(root.path()).await;
        let lab = LabControl::connect(address).await.expect("the lab answers");
        let created = lab.create_vm(CreateVm::new("db", "alpha", "Volume1", Vec::new())).await;
        let vm = VmGuid(created.expect("a VM").id);

        let wmi = Arc::new(LabWmi::connect(address, "alpha").await.expect("the host answers"));
        let host = HyperV::new(wmi, Arc::new(LabFiles::new(address, "alpha")), JobTimes::default());
        let clock = Arc::new(SystemClock::new());
        let hour = Duration::from_secs(3600);
        let lease = Lease::granted(JobId::random(), LeaseEpoch(1), hour, false, clock.clone());
        lease.renew(clock.monotonic());
        let settings = host.active_settings(vm).await.expect("asked").expect("the VM is there");
        let exports = exports_of(&settings);

        std::fs::create_dir_all(exports.join("1.partial")).expect("made");
        let method = "ModifyDiskMergeSettings".to_owned();
        let refusal = Fault::new(FaultKind::MethodReturns { method, code: REFUSED }).times(1);
        lab.set_fault(refusal).await.expect("a known fault");
        host.remove_exported_definition(&lease, vm).await.expect("the cleanup goes on");
        assert!(exports.exists(), "only this folder shows that the merges may be paused");

        host.remove_exported_definition(&lease, vm).await.expect("removed");
        assert!(!exports.exists());

        // A link to itself gives no answer to the question whether the folder exists.
        std::os::unix::fs::symlink(&exports, &exports).expect("linked");
        let earlier_calls = lab.call_log(None).await.expect("the lab answers").len();
        host.remove_exported_definition(&lease, vm).await.expect("the cleanup goes on");

        let calls = lab.call_log(None).await.expect("the lab answers").split_off(earlier_calls);
        let has_resumed = calls.iter().any(|call| call.method == "ModifyDiskMergeSettings");
        assert!(has_resumed, "it was taken for absent");
        assert!(exports.is_symlink(), "no link is removed");
    }
}
