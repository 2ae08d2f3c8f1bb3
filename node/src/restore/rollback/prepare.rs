//! Everything up to the commit. None of it changes the data of a disk.

use std::time::Duration;

use bytesize::ByteSize;
use outrider_hypervisor::paths::is_same;
use outrider_hypervisor::{Hypervisor, PowerState, RollbackMark};
use outrider_proto::ids::ChunkId;
use outrider_proto::model::Binding;

use super::Rollback;
use super::plan::{DiskPair, RollbackInputs, RollbackPlan, WAYS_OUT};
use crate::backup::changed_ranges::{self, DiskChanges};
use crate::backup::cleanup;
use crate::job::JobError;
use crate::pipeline::JobCounters;
use crate::restore::blocking;
use crate::restore::files::{Stamp, file_stamp};
use crate::restore::halt::halt;
use crate::restore::in_place::{
    DiskChange, DiskDifference, KnownContent, WriteRecord, damage_at_rest, when_free,
};
use crate::restore::space::volumes::HostVolumes;
use crate::restore::write::takeover;

/// No guest boots and writes in less time.
const POWER_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Rollback<'_> {
    /// Returns the committed record. `was_running`: an earlier attempt has turned the VM off.
    /// `way_back` is from the record of that attempt.
    pub(super) async fn prepare(
        &self,
        was_running: bool,
        way_back: String,
    ) -> Result<WriteRecord, JobError> {
        self.context.phase("planning");
        cleanup::settle_disks(self.context, self.message, self.vm).await?;
        let plan = self.inputs().plan().await?;
        // An earlier attempt has checked that before it turned the VM off.
        if !was_running {
            let files = Vec::from_iter(plan.disks.iter().map(|pair| pair.own.path.clone()));
            let status = takeover::status_with_files(self.context, &files).await?;
            let used_elsewhere = status.used_files.into_iter().collect();
            self.inputs().require_unshared(&plan, &used_elsewhere, &status.unchecked_files).await?;
        }
        let read_bytes = self.prove(&plan, self.work.newest_manifest_id.parse().ok()).await?;

        // That point has the guest's latest writes, which need room in the logs too.
        if let Some(preliminary) = Box::pin(self.store_running_vm(&plan)).await? {
            self.prove(&self.inputs().plan().await?, Some(preliminary)).await?;
        }

        let power = self.inputs().power().await?;
        let job = self.context.lease.job();
        let mut record = WriteRecord {
            was_running: was_running || power == PowerState::Running,
            starts: self.work.power_on || self.work.boot_check.is_some(),
            way_back,
            warnings: plan.warnings.clone(),
            ..WriteRecord::new(job, plan.manifest.point, &self.message.vm_name)
        };
        self.commit.file.write(&record).await?;

        self.context.phase("turning the VM off");
        let way_back = Box::pin(self.store_halted_vm(&plan, &mut record)).await?;
        let changes = self.tracked_changes(&plan, way_back, &mut record.warnings).await?;
        self.host.power_off(&self.context.lease, self.vm).await?;

        // From here on, no guest changes the disks.
        let plan = self.inputs().plan().await?;
        let stamps = self.stamps_while_off(&plan).await?;
        if changes.is_empty() {
            JobCounters::set(&self.reader.stats.changed_bytes, read_bytes);
        }
        Box::pin(self.write_logs(&plan, &changes, &mut record)).await?;
        if self.stamps_while_off(&plan).await? != stamps {
            return Err(self.disturbed());
        }

        self.context.phase("renewing the generation ID");
        self.while_off(Box::pin(self.mark(&mut record))).await?;
        self.require_same_files(&record).await?;
        self.commit.commit(&mut record).await?;
        Ok(record)
    }

    pub(super) fn inputs(&self) -> RollbackInputs<'_> {
        RollbackInputs {
            hypervisor: &self.context.hypervisor,
            host: self.host,
            reader: &self.reader,
            state_dir: &self.context.state_dir,
            vm: self.vm,
            work: self.work,
        }
    }

    /// Refuses damaged images and a lack of space. Returns how much a full comparison reads.
    async fn prove(&self, plan: &RollbackPlan, newest: Option<ChunkId>) -> Result<u64, JobError> {
        let estimate = self.inputs().estimate(plan, newest).await?;
        let read_bytes = estimate.read_bytes;

        estimate.require_space(&HostVolumes::of_job(self.context).await?).await?;
        Ok(read_bytes)
    }

    /// For `--quick`. Empty, with a warning, if change tracking cannot be used.
    async fn tracked_changes(
        &self,
        plan: &RollbackPlan,
        way_back: Option<ChunkId>,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<DiskChanges>, JobError> {
        if !self.work.quick {
            return Ok(Vec::new());
        }
        let Some(binding) = self.message.binding.as_ref().map(Binding::try_from).transpose()?
        else {
            warnings.push(format!("everything was compared: {}", self.message.no_base));
            return Ok(Vec::new());
        };

        let answer = if let Some(way_back) = way_back {
            self.changes_since_way_back(plan, way_back).await
        } else {
            halt(self.context, self.host, self.vm).await?;
            let chunk_size = plan.manifest.chunk_size;
            let query =
                changed_ranges::query(self.context, self.message, self.vm, &binding, chunk_size);
            Box::pin(query).await
        };
        let mut changes = match answer {
            Ok(changes) => changes,
            Err(error) if error.is_superseded() => return Err(error),
            Err(error) => {
                warnings.push(format!("everything was compared: {error}"));
                cleanup::settle_disks(self.context, self.message, self.vm).await?;
                return Ok(Vec::new());
            }
        };
        if self.inputs().power().await? == PowerState::Running {
            return Err(self.disturbed());
        }

        changes.retain(|disk| plan.disks.iter().any(|pair| pair.own.slot == disk.slot));
        for disk in &changes {
            if let Err(reason) = &disk.since_base {
                warnings.push(format!("all of disk {} was compared: {reason}", disk.slot));
            }
        }
        Ok(changes)
    }

    /// Compares the disks, and fetches what differs into a durable log for each.
    async fn write_logs(
        &self,
        plan: &RollbackPlan,
        changes: &[DiskChanges],
        record: &mut WriteRecord,
    ) -> Result<(), JobError> {
        self.context.phase("comparing disks");
        let lease = &self.context.lease;
        let mut disk_changes = Vec::new();

        for pair in &plan.disks {
            let access = &pair.own.access;
            let damage = damage_at_rest(lease, access, &pair.own.path).await;
            if let Some(damage) = damage.map_err(|error| pair.unreadable(error))? {
                return Err(pair.damaged(&damage));
            }

            let find = || {
                let known = known_content(pair, changes);
                let chunk_size = plan.manifest.chunk_size;
                DiskDifference::find(&self.reader, &pair.wanted, chunk_size, access, known)
            };
            let difference =
                when_free(lease, find).await.map_err(|error| pair.unreadable(error))?;
            disk_changes.push(DiskChange::new(difference, access, pair.log.clone()).await?);
        }

        let differences = disk_changes.iter().map(|change| &change.difference);
        let data_bytes = differences.clone().map(DiskDifference::data_bytes).sum();
        let zeroed_bytes = differences.map(DiskDifference::zeroed_bytes).sum();
        let compared_bytes = self.reader.stats.snapshot().read_bytes;
        JobCounters::set(&self.reader.stats.changed_bytes, compared_bytes + data_bytes);

        record.data_bytes = data_bytes;
        record.summary = summary(data_bytes, zeroed_bytes);
        record.disks = plan.disks.iter().map(DiskPair::recorded).collect();
        self.commit.stage(self.context, record, disk_changes, WAYS_OUT).await
    }

    /// Comes before the commit, so that no guest ever sees the new data under the old generation ID.
    async fn mark(&self, record: &mut WriteRecord) -> Result<(), JobError> {
        let mark = RollbackMark {
            name: format!("before-rollback-{}", record.job),
            state_before: self.host.state_before_mark(self.vm).await?,
        };
        record.mark = Some(mark.clone());
        self.commit.file.write(record).await?;

        // Dirty bitmaps record the rollback's writes. Hyper-V's change tracking would miss them.
        if self.context.source.feature(Hypervisor::dirty_bitmaps).is_none()
            && cleanup::end_tracking(self.context, self.message, self.vm).await?
        {
            record.warnings.push(format!(
                "VM {:?} has reference points of another backup product, whose change tracking \
                 has not seen the rollback: make a full backup with that product",
                self.message.vm_name
            ));
        }
        Ok(self.host.mark(&self.context.lease, self.vm, &mark).await?)
    }

    /// A checkpoint that an administrator has made meanwhile gives the VM other files than were proven.
    async fn require_same_files(&self, record: &WriteRecord) -> Result<(), JobError> {
        let present_disks = self.host.disks_at_rest(self.vm).await?;

        for disk in &record.disks {
            let present = present_disks.iter().find(|present| present.slot == disk.slot);
            if !present.is_some_and(|present| is_same(&present.path, &disk.path)) {
                return Err(self.disturbed());
            }
        }
        Ok(())
    }

    /// Runs `work` to its end, and fails if the VM was seen running meanwhile. The hypervisor itself
    /// touches the files during that work, so their stamps would tell nothing.
    async fn while_off(
        &self,
        mut work: impl Future<Output = Result<(), JobError>> + Unpin,
    ) -> Result<(), JobError> {
        let started = async {
            loop {
                tokio::time::sleep(POWER_POLL_INTERVAL).await;
                if matches!(self.inputs().power().await, Ok(PowerState::Running)) {
                    break;
                }
            }
        };

        tokio::select! {
            biased;
            result = &mut work => result,
            () = started => work.await.and(Err(self.disturbed())),
        }
    }

    /// These change if a guest or a program writes to the disks.
    async fn stamps_while_off(&self, plan: &RollbackPlan) -> Result<Vec<Option<Stamp>>, JobError> {
        if self.inputs().power().await? != PowerState::Off {
            return Err(self.disturbed());
        }

        let paths = Vec::from_iter(plan.disks.iter().map(|pair| pair.own.path.clone()));
        blocking(move || {
            paths
                .iter()
                .map(|path| file_stamp(path).map_err(JobError::file("read", path)))
                .collect()
        })
        .await?
    }

    pub(super) fn disturbed(&self) -> JobError {
        JobError::TargetTaken(format!(
            "VM {:?} was started or changed while its disks were compared: leave it alone, and \
             repeat the rollback",
            self.message.vm_name
        ))
    }
}

fn known_content(pair: &DiskPair, changes: &[DiskChanges]) -> KnownContent {
    let disk = changes.iter().find(|disk| disk.slot == pair.own.slot);

    match disk.map(|disk| &disk.since_base) {
        Some(Ok((root, changed))) => KnownContent::ChangedSince(*root, changed.clone()),
        _ => KnownContent::Nothing,
    }
}

fn summary(data_bytes: u64, zeroed_bytes: u64) -> String {
    match (data_bytes, zeroed_bytes) {
        (0, 0) => "the disks already had the data of the recovery point".into(),
        (_, 0) => format!("{} were written back", ByteSize(data_bytes)),
        _ => format!(
            "{} were written back, and {} were erased",
            ByteSize(data_bytes),
            ByteSize(zeroed_bytes)
        ),
    }
}
