//! Pairs the VM's disks with those of the recovery point, and refuses what cannot succeed. A dry run and
//! the job use the same code. It holds no lease, so it cannot change a VM.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytesize::ByteSize;
use outrider_hypervisor::paths::is_same;
use outrider_hypervisor::{DiskAtRest, DiskFiles, Hypervisor, PowerState, RetryHint, RollbackHost};
use outrider_proto::ids::{ChunkId, VmGuid};
use outrider_proto::manifest::{DiskManifest, Manifest};
use outrider_proto::model::{parse, vm_key};
use outrider_proto::risk::Risk;
use outrider_proto::rpc::{
    PlannedFile, RestoreEffects, RestorePreview, RestorePreviewRequest, RollbackWork,
};

use super::rollback_host;
use crate::job::JobError;
use crate::restore::check::former_paths::{counterparts, has_become_disk, recorded_path};
use crate::restore::check::inputs;
use crate::restore::in_place::{
    Forecast, PlannedWrite, RecordFile, RecordedDisk, fit, log_path, power_of, root_of,
};
use crate::restore::request::FORCE;
use crate::restore::request::{self, RestoreRequest};
use crate::restore::space::volumes::HostVolumes;
use crate::restore::start::boot;
use crate::restore::write::disk;
use crate::restore::{RestoreReader, fetch_manifest};

pub(super) const WAYS_OUT: &str = "a rollback needs room for the data that differs: free space \
    there, or use `outrider restore --overwrite` with a folder on another volume";
const USE_RESTORE: &str = "use `outrider restore --overwrite`";

/// A rollback and its host.
#[derive(Clone, Copy)]
pub(super) struct RollbackInputs<'a> {
    pub(super) hypervisor: &'a Arc<dyn Hypervisor>,
    pub(super) host: &'a dyn RollbackHost,
    pub(super) reader: &'a RestoreReader,
    pub(super) state_dir: &'a Path,
    pub(super) vm: VmGuid,
    pub(super) work: &'a RollbackWork,
}

pub(super) struct RollbackPlan {
    pub(super) manifest: Manifest,
    pub(super) disks: Vec<DiskPair>,
    pub(super) warnings: Vec<String>,
    remarks: Vec<String>,
    kept_files: Vec<PlannedFile>,
}

/// A disk of the recovery point, and the disk of the VM that gets its data.
pub(super) struct DiskPair {
    pub(super) wanted: DiskManifest,
    pub(super) own: DiskAtRest,
    is_device: bool,
    pub(super) log: PathBuf,
}

/// From the trees of two recovery points, and from the tables of the VM's images.
pub(super) struct Estimate {
    /// The data of the recovery point, which a full comparison reads.
    pub(super) read_bytes: u64,
    write_bytes: Option<u64>,
    /// For each pair of disks.
    forecasts: Vec<Forecast>,
}

/// Fills `preview` as far as the checks pass.
pub(crate) async fn preview(
    hypervisor: &Arc<dyn Hypervisor>,
    state_dir: &Path,
    reader: &RestoreReader,
    question: &RestorePreviewRequest,
    work: &RollbackWork,
    preview: &mut RestorePreview,
) -> Result<(), JobError> {
    let host = rollback_host(&**hypervisor)?;
    let vm = vm_key("RestorePreviewRequest", question.rollback_vm.as_ref())?.guid;
    let inputs = RollbackInputs { hypervisor, host, reader, state_dir, vm, work };

    // Its disks may be hidden, and would count as missing.
    if RecordFile::may_hide_disks(host, state_dir, vm).await? {
        preview.unchecked =
            "an earlier rollback of this VM has not ended, so the job checks its disks".into();
        return Ok(());
    }

    let plan = inputs.plan().await?;
    let used_elsewhere = BTreeMap::from_iter(question.used_files.clone());
    inputs.require_unshared(&plan, &used_elsewhere, &question.unchecked_files).await?;
    let estimate = inputs.estimate(&plan, work.newest_manifest_id.parse().ok()).await?;
    let is_quick = work.quick && question.rollback_binding.is_some();
    preview.expected_write_bytes = estimate.write_bytes;
    preview.expected_read_bytes = if is_quick { 0 } else { estimate.read_bytes };

    let volumes = HostVolumes::new(hypervisor.storage_roots().await?, Vec::new());
    let mut files = Vec::new();
    for (pair, forecast) in plan.disks.iter().zip(&estimate.forecasts) {
        let proof = forecast.describe(&volumes).await?;
        let reason = format!("only what differs from the point is written; {proof}");
        files.push(planned_file(&pair.own.path, "overwrite", &reason));
    }
    files.extend(plan.kept_files);

    preview.effects = Some(RestoreEffects { files, ..RestoreEffects::default() });
    preview.warnings = plan.warnings;
    preview.remarks = plan.remarks;

    estimate.require_space(&volumes).await
}

impl Estimate {
    pub(super) async fn require_space(mut self, volumes: &HostVolumes) -> Result<(), JobError> {
        let spaces = self.forecasts.iter_mut().map(|forecast| &mut forecast.space);
        fit(volumes, &mut Vec::from_iter(spaces), WAYS_OUT).await.map(drop)
    }
}

impl RollbackInputs<'_> {
    pub(super) async fn manifest(self) -> Result<Manifest, JobError> {
        let point = parse("RollbackWork", "point_id", &self.work.point_id)?;
        let manifest_id = parse("RollbackWork", "manifest_id", &self.work.manifest_id)?;
        let request = RestoreRequest::new(point, manifest_id);
        inputs::manifest(self.hypervisor, self.reader, &request).await
    }

    pub(super) async fn plan(self) -> Result<RollbackPlan, JobError> {
        let Self { hypervisor, host, work, vm, .. } = self;
        let manifest = self.manifest().await?;

        let facts = host.rollback_facts(vm).await?;
        if let Some(obstacle) = facts.obstacle {
            return Err(JobError::HostUnsuitable(obstacle));
        }
        if let Some(risk) = facts.risk {
            risk.unless(work.force)?;
        }
        if let Some(check) = work.boot_check.as_ref().map(request::boot_check) {
            boot::check_supported(&**hypervisor, &check)?;
        }

        let mut plan = RollbackPlan {
            manifest,
            disks: Vec::new(),
            warnings: facts.warnings,
            remarks: facts.remarks,
            kept_files: Vec::new(),
        };
        self.pair_disks(&mut plan).await?;

        if let Some(pair) = plan.disks.iter().find(|pair| pair.is_device && !facts.hides_devices) {
            return Err(mismatch(&format!("{} is a device", pair.own.path.display())));
        }
        if self.power().await? == PowerState::Saved {
            plan.warnings.push("the saved state of the VM is discarded".into());
        }
        Ok(plan)
    }

    /// Refuses disks on which another VM builds, such as those of a template. `used_elsewhere` has the
    /// files that other hosts may need, each with the reason; for the `unchecked` ones, a host has not
    /// answered.
    pub(super) async fn require_unshared(
        self,
        plan: &RollbackPlan,
        used_elsewhere: &BTreeMap<String, String>,
        unchecked: &[String],
    ) -> Result<(), JobError> {
        let disks = Vec::from_iter(plan.disks.iter().map(|pair| pair.own.clone()));
        if let Some(file) = self.host.shared_files(self.vm, &disks).await?.first() {
            return Err(mismatch(&format!("another VM also uses {}", file.display())));
        }

        // No VM can build on a file that a guest writes to. Another host may have a definition of this
        // very VM, though.
        if self.power().await? == PowerState::Running {
            return Ok(());
        }
        for disk in &disks {
            let path = disk.path.display().to_string();
            let Some(reason) = used_elsewhere.get(&path) else { continue };
            if !unchecked.contains(&path) {
                return Err(mismatch(&format!("{path} must stay as it is, because {reason}")));
            }

            let harm = format!(
                "a rollback would break each linked clone of {path}, and {reason}: repeat it when \
                 that host answers"
            );
            Risk::new(harm, FORCE).unless(self.work.force)?;
        }
        Ok(())
    }

    pub(super) async fn power(self) -> Result<PowerState, JobError> {
        power_of(&**self.hypervisor, self.vm).await
    }

    async fn pair_disks(self, plan: &mut RollbackPlan) -> Result<(), JobError> {
        let mut own_disks = self.host.disks_at_rest(self.vm).await.map_err(|error| {
            let is_final = error.retry() == RetryHint::Never && !error.is_absent();
            if is_final { mismatch(&error.to_string()) } else { error.into() }
        })?;
        let files = self.hypervisor.vm_files(self.vm).await?.disks;
        let counterparts = counterparts(&plan.manifest, &files);

        for wanted in &plan.manifest.disks {
            if self.work.excluded_disks.contains(&wanted.disk_id.to_string()) {
                continue;
            }

            let missing = || mismatch(&format!("the VM lacks its disk {}", wanted.file_name));
            let present = counterparts.get(wanted.slot.as_str()).ok_or_else(missing)?;
            let position = own_disks.iter().position(|own| own.slot == present.slot);
            let own = own_disks.remove(position.ok_or_else(missing)?);

            plan.warnings.extend(self.check_identity(&plan.manifest, wanted, present).await?);
            plan.disks.push(self.pair(wanted, own).await?);
        }
        if plan.disks.is_empty() {
            return Err(mismatch("the recovery point has none of the VM's disks"));
        }

        for own in own_disks {
            let reason = if self.is_excluded(&plan.manifest, &own) {
                "it is excluded from backups"
            } else {
                plan.warnings.push(format!(
                    "the disk {} is not in the recovery point, and keeps its present data",
                    own.path.display()
                ));
                "it is not in the recovery point"
            };
            plan.kept_files.push(planned_file(&own.path, "keep", reason));
        }
        Ok(())
    }

    fn is_excluded(self, manifest: &Manifest, own: &DiskAtRest) -> bool {
        own.id.is_some_and(|id| {
            self.work.excluded_disks.contains(&id.to_string())
                || manifest.excluded_disks.iter().any(|disk| disk.disk_id == id)
        })
    }

    /// A disk that only has the slot of the one that was backed up may hold data that no backup has.
    /// Returns a warning for one that only has its file name.
    async fn check_identity(
        self,
        manifest: &Manifest,
        wanted: &DiskManifest,
        present: &DiskFiles,
    ) -> Result<Option<String>, JobError> {
        let image = present.image.display();
        let has_ids = self.hypervisor.capabilities().stable_disk_ids;
        if has_ids && present.id == Some(wanted.disk_id) {
            return Ok(None);
        }

        // A restore under a new GUID gives a disk another id, and keeps its name.
        let recorded = recorded_path(manifest, wanted).unwrap_or(wanted.file_name.clone().into());
        let mut chain = std::iter::once(&present.image).chain(&present.backing);
        let is_in_chain = chain.any(|file| is_same(file, &recorded));
        if is_in_chain || has_become_disk(manifest, wanted, &present.image).await? {
            return Ok(None);
        }
        if present.image.file_name() != recorded.file_name() {
            return Err(mismatch(&format!("{image} is in the place of {}", recorded.display())));
        }
        Ok(Some(format!("{image} is taken for {}, whose name it has", recorded.display())))
    }

    async fn pair(self, wanted: &DiskManifest, own: DiskAtRest) -> Result<DiskPair, JobError> {
        let shown = own.path.display();
        if own.size != wanted.size {
            return Err(mismatch(&format!(
                "{shown} has {} ({} bytes), and had {} ({} bytes) at the recovery point",
                ByteSize(own.size),
                own.size,
                ByteSize(wanted.size),
                wanted.size
            )));
        }

        let log = log_path(&**self.hypervisor, self.state_dir, self.vm, &own).await;
        let (log, is_device) = log.map_err(|error| match error {
            JobError::File { .. } => mismatch(&error.to_string()),
            error => error,
        })?;

        Ok(DiskPair { wanted: wanted.clone(), own, is_device, log })
    }

    /// Refuses a damaged image. `newest` is the manifest of the VM's newest backup.
    pub(super) async fn estimate(
        self,
        plan: &RollbackPlan,
        newest: Option<ChunkId>,
    ) -> Result<Estimate, JobError> {
        let chunk_size = plan.manifest.chunk_size;
        let newest = match newest {
            Some(id) => fetch_manifest(self.reader, id).await.ok(),
            None => None,
        };
        let newest = newest.filter(|manifest| manifest.chunk_size == chunk_size);
        let mut estimate = Estimate {
            read_bytes: 0,
            write_bytes: newest.as_ref().map(|_| 0),
            forecasts: Vec::new(),
        };

        for pair in &plan.disks {
            let whole_disk = [(pair.wanted.clone(), None)];
            estimate.read_bytes += disk::data_bytes(self.reader, &whole_disk, chunk_size).await;

            let mut newer_disks = newest.iter().flat_map(|manifest| &manifest.disks);
            let newer = newer_disks.find(|disk| Some(disk.disk_id) == pair.own.id);
            let newer = newer.filter(|disk| disk.size == pair.wanted.size);
            let write = PlannedWrite {
                wanted: &pair.wanted,
                chunk_size,
                access: &pair.own.access,
                newest_root: newer.and_then(|disk| root_of(disk).ok()),
                log: pair.log.clone(),
            };

            let forecast = Box::pin(write.forecast(self.reader)).await;
            let forecast = forecast.map_err(|error| pair.unreadable(error))?;
            let mut forecast = forecast.map_err(|damage| pair.damaged(&damage))?;
            let log_bytes = &mut forecast.space.log_bytes;
            estimate.write_bytes = estimate.write_bytes.map(|bytes| bytes + *log_bytes);

            // Something always differs, so a volume at its reserve is refused while the VM runs.
            *log_bytes = u64::max(*log_bytes, chunk_size.into());
            estimate.forecasts.push(forecast);
        }
        Ok(estimate)
    }
}

impl DiskPair {
    pub(super) fn recorded(&self) -> RecordedDisk {
        RecordedDisk::new(&self.own, self.is_device, &self.wanted)
    }

    /// A write into such an image could be lost, or could change other data.
    pub(super) fn damaged(&self, damage: &str) -> JobError {
        mismatch(&format!("{} is damaged: {damage}", self.own.path.display()))
    }

    /// Names the way out if the comparison has failed because of the disk.
    pub(super) fn unreadable(&self, error: JobError) -> JobError {
        match error {
            JobError::Disk(_) if !error.retry() => {
                mismatch(&format!("cannot read {}: {error}", self.own.path.display()))
            }
            error => error,
        }
    }
}

fn mismatch(reason: &str) -> JobError {
    JobError::HostUnsuitable(format!("the VM cannot be rolled back: {reason}; {USE_RESTORE}"))
}

fn planned_file(path: &Path, action: &str, reason: &str) -> PlannedFile {
    PlannedFile { path: path.display().to_string(), action: action.into(), reason: reason.into() }
}
