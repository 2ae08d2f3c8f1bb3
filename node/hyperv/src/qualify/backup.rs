//! Tests of checkpoints and change tracking. The disk's content is the truth that they are held against.

use std::path::PathBuf;

use outrider_disk::{ByteRange, RangeSet};
use outrider_hypervisor::history::{DiskHistory, TrackingContinuity};
use outrider_hypervisor::paths::is_within;
use outrider_hypervisor::{
    BackupSource, Checkpoint, CheckpointRequest, FrozenDisk, HostInventory, HypervisorError,
    ReferencePoint, RollbackHost, RollbackMark,
};
use outrider_proto::ids::VmGuid;
use outrider_wmi::Object;

use super::guest::{DISK_SIZE, DiskContent};
use super::{Answer, Failure, QUALIFICATION_PREFIX, Qualification};
use crate::HyperV;
use crate::backup::attached::AttachedDisk;
use crate::backup::checkpoint::{SERVICE, is_virtual_disk};
use crate::backup::user_checkpoints::USER_CHECKPOINT;
use crate::provider::{Call, is_same_path};
use crate::source_files::open_chain;
use crate::wql::{self, SETTINGS};

/// Values of UserSnapshotType.
const CHECKPOINTS_DISABLED: u16 = 2;
const STANDARD_CHECKPOINTS: u16 = 5;
/// Values of SnapshotType and MigrationType.
const FULL_SNAPSHOT: u16 = 2;
const STORAGE_MIGRATION: u16 = 32769;

/// A backup checkpoint, and what its boot disk holds.
pub(super) struct Snapshot {
    pub(super) checkpoint: Checkpoint,
    disk: FrozenDisk,
    pub(super) content: DiskContent,
    history: DiskHistory,
}

/// What the next incremental backup builds on.
pub(super) struct Base {
    point: ReferencePoint,
    pub(super) snapshot: Snapshot,
}

impl Base {
    fn tracking_id(&self) -> Answer<&str> {
        let slot = &self.snapshot.disk.slot;
        self.point.tracking_of(slot).ok_or_else(|| {
            Failure::Differs(format!(
                "the reference point does not name the disk {slot}, so every backup is a full one"
            ))
        })
    }

    /// Fails unless `reported` covers all that changed since this base.
    fn check(&self, now: &Snapshot, reported: &RangeSet) -> Answer {
        match now.content.unreported_since(&self.snapshot.content, reported).as_slice() {
            [] => Ok(String::new()),
            missed => Err(Failure::DataLoss(format!(
                "the sectors at {missed:?} changed, and were not reported"
            ))),
        }
    }
}

impl Qualification {
    pub(super) async fn checkpoint(&self, hyperv: &HyperV, vm: VmGuid) -> Answer<Checkpoint> {
        let request = CheckpointRequest { quiesce: false, truncate_logs: false };
        // Not a name of the agent's, which would remove the checkpoint as a leftover.
        Ok(hyperv.create_checkpoint(&self.lease, vm, "qualification", request).await?)
    }

    pub(super) async fn discard(&self, vm: VmGuid, checkpoint: &Checkpoint) -> Answer<()> {
        self.hyperv.destroy_checkpoint(&self.lease, vm, checkpoint).await?;
        Ok(self.hyperv.until_merged(&self.lease, vm).await.map(drop)?)
    }

    /// The disks of a checkpoint of the test VM, the boot disk first.
    pub(super) async fn disks(&self, checkpoint: &Checkpoint) -> Answer<Vec<FrozenDisk>> {
        let mut disks = self.hyperv.checkpoint_disks(checkpoint).await?;
        disks.sort_by_key(|disk| disk.path.file_name().map(std::ffi::OsStr::to_ascii_lowercase));
        Ok(disks)
    }

    pub(super) async fn snapshot(&self, vm: VmGuid) -> Answer<Snapshot> {
        self.read(vm, self.checkpoint(&self.hyperv, vm).await?).await
    }

    pub(super) async fn read(&self, vm: VmGuid, checkpoint: Checkpoint) -> Answer<Snapshot> {
        let [disk, _] =
            <[FrozenDisk; 2]>::try_from(self.disks(&checkpoint).await?).map_err(|disks| {
                Failure::error(format!(
                    "the checkpoint has {} disks, and the VM has 2",
                    disks.len()
                ))
            })?;
        let history = self.hyperv.history_at(vm, &checkpoint).await?;
        let (hyperv, path, mut read) = (self.hyperv.clone(), disk.path.clone(), history);
        let (content, history) = self
            .local(move || {
                let source = hyperv.open_disk(&path)?;
                read.read_files(source.stamps(), |count| source.decided(count))?;
                Ok((DiskContent::read(&*source)?, read))
            })
            .await?;
        Ok(Snapshot { checkpoint, disk, content, history: DiskHistory::HyperV(history) })
    }

    pub(super) async fn test_first_backup(&self, vm: VmGuid) -> Option<Base> {
        let snapshot = self.step("checkpoint", self.snapshot_after(vm, 0)).await?;
        let (files, path) = (self.hyperv.files.clone(), snapshot.disk.path.clone());
        self.test(
            "file-reader",
            self.local(move || Ok(open_chain(&files, &path).map(|_| String::new())?)),
        )
        .await;
        self.test("attached-reader", self.attached_reader(&snapshot)).await;
        self.test("active-disk", self.active_disk(vm, &snapshot)).await;

        let began = self.begin("reference-point");
        let base = Box::pin(self.convert(vm, snapshot)).await;
        self.note(
            "reference-point",
            began,
            base.as_ref()
                .map_err(Failure::clone)
                .and_then(|base| base.tracking_id().map(|_| String::new())),
        );
        base.ok()
    }

    async fn attached_reader(&self, snapshot: &Snapshot) -> Answer {
        let (files, path) = (self.hyperv.files.clone(), snapshot.disk.path.clone());
        let read = self.local(move || {
            let attached = files
                .attach(&path)?
                .ok_or_else(|| Failure::not_tested("this system attaches no disks"))?;
            DiskContent::read(&AttachedDisk::new(&path, attached))
        });
        match read.await? == snapshot.content {
            true => Ok(String::new()),
            false => Err(Failure::DataLoss("the attached disk differs from its files".into())),
        }
    }

    async fn active_disk(&self, vm: VmGuid, snapshot: &Snapshot) -> Answer {
        let disks = self.hyperv.vm(vm).await?.vm.disks;
        let active = disks.iter().find(|disk| disk.slot == snapshot.disk.slot);
        let active = active
            .ok_or_else(|| Failure::error("the VM and its checkpoint name the disk differently"))?;
        let settings = self.hyperv.disk_settings(&active.path).await?;
        match settings.str("ParentPath").unwrap_or_default() {
            parent if is_same_path(parent, &snapshot.disk.path.to_string_lossy()) => {
                Ok(String::new())
            }
            parent => Err(Failure::error(format!("it names the parent {parent:?}"))),
        }
    }

    async fn convert(&self, vm: VmGuid, snapshot: Snapshot) -> Answer<Base> {
        let point = self.hyperv.convert(&self.lease, vm, &snapshot.checkpoint).await?;
        self.hyperv.until_merged(&self.lease, vm).await?;
        Ok(Base { point, snapshot })
    }

    /// Ends a backup: its checkpoint becomes the base.
    pub(super) async fn advance(
        &self,
        vm: VmGuid,
        base: &mut Base,
        snapshot: Snapshot,
    ) -> Answer<()> {
        let old = std::mem::replace(base, self.convert(vm, snapshot).await?);
        Ok(self.hyperv.destroy_reference_point(&self.lease, vm, &old.point).await?)
    }

    /// Whether an incremental backup of this checkpoint would read all that changed.
    pub(super) async fn tracking(&self, base: &Base, now: &Snapshot) -> Answer {
        let merged = match now.history.since(Some(&base.snapshot.history), "") {
            TrackingContinuity::Broken(why) => return Err(Failure::Differs(why)),
            TrackingContinuity::Merged(ranges) => ranges,
            TrackingContinuity::Intact | TrackingContinuity::Overlays(_) => RangeSet::default(),
        };
        match self.hyperv.changes(&now.disk.path, DISK_SIZE, base.tracking_id()?).await {
            Ok(reported) => base.check(now, &reported.iter().chain(merged.iter()).collect()),
            Err(lost @ HypervisorError::TrackingLost { .. }) => {
                Err(Failure::Differs(lost.to_string()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// An incremental backup.
    pub(super) async fn incremental(&self, vm: VmGuid, base: &mut Base) -> Answer {
        let snapshot = self.snapshot(vm).await?;
        let answer = self.tracking(base, &snapshot).await;
        let advanced = self.advance(vm, base, snapshot).await;
        answer.and_then(|detail| advanced.map(|()| detail))
    }

    pub(super) async fn test_changes(&self, vm: VmGuid, base: &mut Base) {
        let test = async {
            self.guest_write(vm, base.snapshot.content.boots()).await?;
            let snapshot = self.snapshot(vm).await?;
            let answer = self.tracking(base, &snapshot).await;
            self.test("changes-of-windows", self.changes_of_windows(base, &snapshot)).await;
            self.advance(vm, base, snapshot).await?;
            answer
        };
        self.test("changes", test).await;
    }

    async fn changes_of_windows(&self, base: &Base, now: &Snapshot) -> Answer {
        let (files, path, id) =
            (self.hyperv.files.clone(), now.disk.path.clone(), base.tracking_id()?.to_owned());
        let ranges = self.local(move || Ok(files.changes(&path, &id, DISK_SIZE)?)).await?;
        let ranges =
            ranges.ok_or_else(|| Failure::not_tested("this system has no such function"))?;
        base.check(
            now,
            &ranges.into_iter().map(|(start, length)| ByteRange::new(start, length)).collect(),
        )
    }

    pub(super) async fn storage_move(&self, vm: VmGuid, base: &mut Base) -> Answer {
        self.guest_write(vm, base.snapshot.content.boots()).await?;
        let target = self.folder.join("2");
        let created = target.clone();
        self.local(move || Ok(std::fs::create_dir_all(created)?)).await?;
        let (root, settings) = (target.display().to_string(), self.settings(vm).await?);
        let moved = |disk: Object| {
            let path = PathBuf::from(disk.array("HostResource").first()?.as_str()?);
            let path = target.join(path.file_name()?).display().to_string();
            Some(disk.with("HostResource", vec![path]))
        };
        let disks: Vec<Object> = self
            .hyperv
            .components(&settings)
            .await?
            .into_iter()
            .filter(is_virtual_disk)
            .filter_map(moved)
            .collect();
        let mut roots = Object::new(SETTINGS, "");
        for name in ["ConfigurationDataRoot", "SnapshotDataRoot", "SwapFileDataRoot"] {
            roots.set(name, root.as_str());
        }
        let kind = Object::new("Msvm_VirtualSystemMigrationSettingData", "")
            .with("MigrationType", STORAGE_MIGRATION);
        let call = Call::service(
            "move the files of the test VM",
            "Msvm_VirtualSystemMigrationService",
            "MigrateVirtualSystemToHost",
        )
        .reference("ComputerSystem", &wql::vm_path(vm))
        .arg("MigrationSettingData", kind)
        .arg("NewSystemSettingData", roots)
        .arg("NewResourceSettingData", disks);
        let has_moved = || async {
            Ok(self
                .hyperv
                .vm(vm)
                .await?
                .vm
                .disks
                .iter()
                .all(|disk| is_within(disk.path.as_ref(), &target)))
        };
        let moved = async {
            self.hyperv
                .provider
                .change(&self.lease, call)
                .await?
                .confirm("its disks did not move", has_moved)
                .await
        };
        moved.await.map_err(|error| Failure::NotTested(error.to_string()))?;
        self.incremental(vm, base).await
    }

    pub(super) async fn checkpoints_disabled(&self, vm: VmGuid) -> Answer {
        self.set(vm, "UserSnapshotType", CHECKPOINTS_DISABLED).await?;
        let checkpoint = self.checkpoint(&self.hyperv, vm).await;
        if let Ok(checkpoint) = &checkpoint {
            self.discard(vm, checkpoint).await?;
        }
        self.set(vm, "UserSnapshotType", STANDARD_CHECKPOINTS).await?;
        checkpoint.map(|_| String::new())
    }

    /// The VM is off.
    pub(super) async fn rollback_mark(&self, vm: VmGuid) -> Answer {
        let before = self.snapshot(vm).await?;
        self.discard(vm, &before.checkpoint).await?;

        let mark = RollbackMark {
            name: "qualification".into(),
            state_before: self.hyperv.state_before_mark(vm).await?,
        };
        self.hyperv.mark(&self.lease, vm, &mark).await?;

        let after = self.snapshot(vm).await?;
        self.discard(vm, &after.checkpoint).await?;
        if after.content.boots() != before.content.boots() {
            return Err(Failure::error("the disk has other data afterwards"));
        }
        Ok(String::new())
    }

    /// Leaves the VM off, with one checkpoint of its own.
    pub(super) async fn applied_checkpoint(&self, vm: VmGuid, base: &mut Base) -> Answer {
        let (provider, lease) = (&self.hyperv.provider, &self.lease);
        self.hyperv.turn_off(lease, vm).await?;
        let call = Call::service(
            format!("create a checkpoint of {QUALIFICATION_PREFIX}"),
            SERVICE,
            "CreateSnapshot",
        )
        .reference("AffectedSystem", &wql::vm_path(vm))
        .arg("SnapshotType", FULL_SNAPSHOT);
        let created =
            || async { Ok(self.hyperv.settings_by_type(vm, USER_CHECKPOINT).await?.pop()) };
        let own =
            provider.change(lease, call).await?.read_back("it does not exist", created).await?;
        let before = self.snapshot(vm).await?;
        let boots = before.content.boots();
        self.discard(vm, &before.checkpoint).await?;
        self.guest_write(vm, boots).await?;
        self.advance(vm, base, self.snapshot(vm).await?).await?;
        self.hyperv.turn_off(lease, vm).await?;
        let call = Call::service("apply a checkpoint", SERVICE, "ApplySnapshot")
            .reference("Snapshot", &own.path);
        // The disk's content is read back below.
        drop(provider.change(lease, call).await?.reported()?);
        self.hyperv.until_merged(lease, vm).await?;
        let snapshot = self.snapshot(vm).await?;
        let answer = match self.tracking(base, &snapshot).await {
            _ if snapshot.content.boots() != boots => {
                Err(Failure::error("the disk did not return to the checkpoint"))
            }
            Err(Failure::Differs(why)) => Ok(format!("the disk is read in full: {why}")),
            answer => answer,
        };
        self.discard(vm, &snapshot.checkpoint).await?;
        answer
    }
}
