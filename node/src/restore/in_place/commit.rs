//! Stages and commits a write into the disks of a VM that stays registered, as rollbacks and failbacks do.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{DiskAccess, DiskAtRest, Hypervisor, InPlaceHost, NewDisk, PowerState};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::{DiskManifest, Manifest};

use super::busy::when_free;
use super::difference::{DiskDifference, KnownContent};
use super::hiding::Whereabouts;
use super::proof::{damage_at_rest, fit};
use super::record::{Phase, RecordFile, RecordedDisk, WriteRecord};
use super::settle::remove_staged_files;
use super::staging::{DiskChange, StagedWrite, stage_all};
use crate::job::{JobContext, JobError};
use crate::restore::check::location::roomiest_root;
use crate::restore::files::file_stamp;
use crate::restore::space::volumes::HostVolumes;
use crate::restore::{RestoreError, RestoreReader, blocking};

const REPAIR_WAYS_OUT: &str = "free space there";

/// A VM whose record is locked.
pub(crate) struct VmCommit<'a> {
    pub(super) hypervisor: &'a dyn Hypervisor,
    pub(super) host: &'a dyn InPlaceHost,
    pub(super) lease: &'a Lease,
    pub(super) state_dir: &'a Path,
    pub(super) vm: VmGuid,
    pub(crate) file: RecordFile,
}

impl<'a> VmCommit<'a> {
    /// Waits for whatever works on the VM's record.
    pub(crate) async fn open(
        hypervisor: &'a dyn Hypervisor,
        host: &'a dyn InPlaceHost,
        context: &'a JobContext,
        vm: VmGuid,
    ) -> Result<Self, JobError> {
        let JobContext { lease, state_dir, .. } = context;
        let path = RecordFile::locate(host, state_dir, vm).await?;
        let file = RecordFile::lock(path, lease).await?;
        Ok(Self { hypervisor, host, lease, state_dir, vm, file })
    }

    /// Claims the space, and fetches the change of each recorded disk into its log.
    pub(crate) async fn stage(
        &self,
        context: &JobContext,
        record: &mut WriteRecord,
        mut changes: Vec<DiskChange<'_>>,
        ways_out: &'static str,
    ) -> Result<(), JobError> {
        let volumes = HostVolumes::of_job(context).await?;
        let mut spaces = Vec::from_iter(changes.iter_mut().map(|change| &mut change.space));
        let space = fit(&volumes, &mut spaces, ways_out).await?;

        for (disk, change) in record.disks.iter_mut().zip(&changes) {
            disk.write = change.planned_files();
        }
        self.file.write(record).await?;

        context.phase("fetching the changes");
        let writes = stage_all(context, &space, &changes).await?;
        for (disk, write) in record.disks.iter_mut().zip(writes) {
            disk.write = write;
        }
        Ok(())
    }

    /// Hides the disks, and decides for the new data with one write of the record.
    pub(crate) async fn commit(&self, record: &mut WriteRecord) -> Result<(), JobError> {
        for disk in &record.disks {
            self.hide(disk).await?;
        }
        if power_of(self.hypervisor, self.vm).await? != PowerState::Off {
            return Err(JobError::TargetTaken(format!(
                "VM {:?} was started before its disks were written: leave it off, and repeat \
                 the {}",
                record.vm_name,
                record.kind()
            )));
        }

        for disk in record.disks.iter().filter(|disk| disk.write.log_bytes > 0) {
            self.require_writable(disk).await?;
        }
        self.decide(record).await
    }

    /// Makes disks whole that are `Mixed`, with the data of any recovery point of the VM.
    pub(crate) async fn repair(
        &self,
        context: &JobContext,
        reader: &RestoreReader,
        manifest: &Manifest,
        record: &mut WriteRecord,
    ) -> Result<(), JobError> {
        context.phase("comparing disks");
        remove_staged_files(&record.disks).await?;

        let is_same_point = manifest.point == record.point;
        let mut changes = Vec::new();

        for disk in &mut record.disks {
            if disk.whereabouts().await? == Whereabouts::Visible {
                self.hide(disk).await?;
            }
            let access = self.hidden_disk(disk).await?;
            let path = disk.hidden_path();
            if let Some(damage) = damage_at_rest(self.lease, &access, &path).await? {
                return Err(JobError::Files(format!("{} is damaged: {damage}", path.display())));
            }

            let unfit = || {
                let point = manifest.point;
                JobError::Files(format!(
                    "recovery point {point} has no disk for {}",
                    path.display()
                ))
            };
            let wanted = source_of(disk, manifest, is_same_point).ok_or_else(unfit)?;
            let find = || {
                let chunk_size = manifest.chunk_size;
                DiskDifference::find(reader, wanted, chunk_size, &access, KnownContent::Nothing)
            };
            let difference = when_free(self.lease, find).await?;
            if difference.layout.as_ref().is_some_and(|layout| layout.size < wanted.size) {
                return Err(unfit());
            }

            disk.source_slot = Some(wanted.slot.clone());
            changes.push(DiskChange::new(difference, &access, disk.write.log.clone()).await?);
        }

        record.point = manifest.point;
        self.stage(context, record, changes, REPAIR_WAYS_OUT).await?;
        self.decide(record).await?;

        context.phase("writing disks");
        self.complete(record).await?;
        if record.phase == Phase::Mixed {
            return Err(JobError::Files("a second attempt has failed in the same way".into()));
        }
        Ok(())
    }

    async fn decide(&self, record: &mut WriteRecord) -> Result<(), JobError> {
        self.lease.may_mutate()?;
        record.phase = Phase::Committed;
        self.file.write(record).await
    }

    pub(super) async fn hidden_disk(
        &self,
        disk: &RecordedDisk,
    ) -> Result<Arc<dyn DiskAccess>, JobError> {
        Ok(self.host.hidden_disk(self.vm, &disk.slot, &disk.hidden_path()).await?)
    }

    async fn require_writable(&self, disk: &RecordedDisk) -> Result<(), JobError> {
        let access = self.hidden_disk(disk).await?;

        when_free(self.lease, || {
            let access = access.clone();
            self.file.lock.hold_during(move || {
                Ok(access.write().and_then(NewDisk::finish).map_err(RestoreError::Disk)?)
            })
        })
        .await
    }
}

impl RecordedDisk {
    /// A disk that is to get the data of `source`. Its files follow when it is staged.
    pub(crate) fn new(own: &DiskAtRest, is_device: bool, source: &DiskManifest) -> Self {
        Self {
            slot: own.slot.clone(),
            id: own.id,
            source_slot: Some(source.slot.clone()),
            path: own.path.clone(),
            is_device,
            write: StagedWrite::default(),
        }
    }
}

/// The disk of the recovery point whose data a mixed disk gets.
fn source_of<'m>(
    disk: &RecordedDisk,
    manifest: &'m Manifest,
    is_same_point: bool,
) -> Option<&'m DiskManifest> {
    let in_slot = |slot: &String| manifest.disks.iter().find(|source| source.slot == *slot);
    let recorded = disk.source_slot.as_ref().and_then(in_slot);

    let mut same_ids = manifest.disks.iter().filter(|source| Some(source.disk_id) == disk.id);
    let same_disk = same_ids.clone().find(|source| source.slot == disk.slot).or(same_ids.next());
    recorded.filter(|_| is_same_point).or(same_disk).or(recorded).or_else(|| in_slot(&disk.slot))
}

/// Where the log of a disk lies if there is room, and whether the disk is a device.
pub(crate) async fn log_path(
    hypervisor: &dyn Hypervisor,
    state_dir: &Path,
    vm: VmGuid,
    disk: &DiskAtRest,
) -> Result<(PathBuf, bool), JobError> {
    let path = disk.path.clone();
    let stamp = blocking(move || file_stamp(&path)).await?;
    let is_device = stamp.map_err(JobError::file("read", &disk.path))?.is_none();

    let folder = match disk.path.parent().filter(|_| !is_device) {
        Some(folder) => folder.to_owned(),
        None => roomiest_root(&hypervisor.storage_roots().await?).unwrap_or(state_dir.to_owned()),
    };
    let slot_hash = blake3::hash(disk.slot.as_bytes()).to_hex();
    Ok((folder.join(format!("outrider-rollback-{vm}-{slot_hash:.8}.redo")), is_device))
}

/// Plain QEMU has no state for a VM that is off.
pub(crate) async fn power_of(
    hypervisor: &dyn Hypervisor,
    vm: VmGuid,
) -> Result<PowerState, JobError> {
    match hypervisor.local_vm(vm).await {
        Ok(summary) => Ok(summary.power),
        Err(error) if error.is_absent() && !hypervisor.capabilities().lists_stopped_vms => {
            Ok(PowerState::Off)
        }
        Err(error) => Err(error.into()),
    }
}
