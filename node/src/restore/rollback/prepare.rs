//! Everything up to the commit. None of it changes the data of a disk.

use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use outrider_hypervisor::{Hypervisor, PowerState, RollbackMark};
use outrider_proto::model::Binding;

use super::Rollback;
use super::plan::{DiskPair, RollbackInputs, RollbackPlan, WAYS_OUT};
use super::record::{Phase, RecordedDisk, RollbackRecord};
use crate::backup::changed_ranges::{self, DiskChanges};
use crate::backup::cleanup;
use crate::job::JobError;
use crate::pipeline::JobCounters;
use crate::restore::difference::{DiskDifference, KnownContent};
use crate::restore::files::{Stamp, file_stamp};
use crate::restore::redo::{RedoChecksum, RedoWriter};
use crate::restore::space::{SpaceGuard, SpaceNeed, reserve};
use crate::restore::write::takeover;
use crate::restore::{RestoreError, blocking};

/// No guest boots and writes in less time.
const POWER_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Rollback<'_> {
    /// Returns the committed record. `was_running`: an earlier attempt has turned the VM off.
    pub(super) async fn prepare(&self, was_running: bool) -> Result<RollbackRecord, JobError> {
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
        let estimate = self.inputs().estimate(&plan).await;
        self.admit(estimate.space_needs).await?;

        let power = self.inputs().power().await?;
        let mut record = RollbackRecord {
            job: self.context.lease.job(),
            point: plan.manifest.point,
            phase: Phase::Preparing,
            was_running: was_running || power == PowerState::Running,
            starts: self.work.power_on || self.work.boot_check.is_some(),
            disks: Vec::new(),
            mark: None,
            data_bytes: 0,
            summary: String::new(),
            warnings: plan.warnings.clone(),
        };
        self.file.write(&record).await?;

        self.context.phase("turning the VM off");
        let changes = self.tracked_changes(&plan, &mut record.warnings).await?;
        self.host.power_off(&self.context.lease, self.vm).await?;

        // From here on, no guest changes the disks.
        let plan = self.inputs().plan().await?;
        let stamps = self.stamps_while_off(&plan).await?;
        if changes.is_empty() {
            JobCounters::set(&self.reader.stats.changed_bytes, estimate.read_bytes);
        }
        Box::pin(self.write_logs(&plan, &changes, &mut record)).await?;
        if self.stamps_while_off(&plan).await? != stamps {
            return Err(self.disturbed());
        }

        self.context.phase("renewing the generation ID");
        self.while_off(Box::pin(self.mark(&plan, &mut record))).await?;
        self.commit(&mut record).await?;
        Ok(record)
    }

    fn inputs(&self) -> RollbackInputs<'_> {
        RollbackInputs {
            hypervisor: &self.context.hypervisor,
            host: self.host,
            reader: &self.reader,
            state_dir: &self.context.state_dir,
            vm: self.vm,
            work: self.work,
        }
    }

    /// For `--quick`. Empty, with a warning, if change tracking cannot be used.
    async fn tracked_changes(
        &self,
        plan: &RollbackPlan,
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

        self.host.halt(&self.context.lease, self.vm).await?;
        let chunk_size = plan.manifest.chunk_size;
        let query =
            changed_ranges::query(self.context, self.message, self.vm, &binding, chunk_size);
        let mut changes = match Box::pin(query).await {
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
        record: &mut RollbackRecord,
    ) -> Result<(), JobError> {
        self.context.phase("comparing disks");
        let mut differences = Vec::new();
        let mut needs = Vec::new();

        for pair in &plan.disks {
            let known = known_content(pair, changes);
            let chunk_size = plan.manifest.chunk_size;
            let found =
                DiskDifference::find(&self.reader, &pair.wanted, chunk_size, &pair.own, known);
            let difference = found.await.map_err(|error| pair.unreadable(error))?;

            let copies_on_write = pair.own.copies_on_write || self.work.keep_replaced;
            let growth_bytes = difference.growth_bytes(copies_on_write);
            needs.push(pair.space_need(difference.data_bytes(), growth_bytes));
            differences.push(difference);
        }
        let space = self.admit(needs).await?;

        let data_bytes = differences.iter().map(DiskDifference::data_bytes).sum();
        let zeroed_bytes: u64 = differences.iter().map(DiskDifference::zeroed_bytes).sum();
        let compared_bytes = self.reader.stats.snapshot().read_bytes;
        JobCounters::set(&self.reader.stats.changed_bytes, compared_bytes + data_bytes);
        record.data_bytes = data_bytes;
        record.summary = summary(data_bytes, zeroed_bytes);
        record.disks = plan.disks.iter().map(DiskPair::recorded).collect();
        self.file.write(record).await?;

        self.context.phase("fetching the changes");
        for (disk, difference) in record.disks.iter_mut().zip(&differences) {
            let log = disk.log.clone();
            let checksum = RedoChecksum::default();
            let hasher = checksum.clone();
            let create = move || {
                let writer = RedoWriter::create(log.clone())?.with_checksum(hasher);
                Ok(reserve::guard(Box::new(writer), &log))
            };

            space.report_while(self.context, Box::pin(difference.write(&disk.log, create))).await?;
            disk.log_checksum = checksum.text();
            disk.log_bytes = durable_length(disk.log.clone()).await?;
        }
        Ok(())
    }

    /// Comes before the commit, so that no guest ever sees the new data under the old generation ID.
    async fn mark(&self, plan: &RollbackPlan, record: &mut RollbackRecord) -> Result<(), JobError> {
        let kept_disks = plan.disks.iter().filter(|_| self.work.keep_replaced);
        let mark = RollbackMark {
            name: format!("before-rollback-{}", record.job),
            kept_slots: kept_disks.map(|pair| pair.own.slot.clone()).collect(),
            state_before: self.host.state_before_mark(self.vm).await?,
        };
        record.mark = Some(mark.clone());
        self.file.write(record).await?;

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
        self.host.mark(&self.context.lease, self.vm, &mark).await?;

        if self.work.keep_replaced {
            record.summary =
                format!("{}; the replaced state is kept as {:?}", record.summary, mark.name);
        }
        Ok(())
    }

    async fn commit(&self, record: &mut RollbackRecord) -> Result<(), JobError> {
        // A checkpoint that is kept has given the VM other files.
        let present_disks = self.host.disks_at_rest(self.vm).await?;
        for disk in &mut record.disks {
            let present = present_disks.iter().find(|present| present.slot == disk.slot);
            disk.path.clone_from(&present.ok_or_else(|| self.disturbed())?.path);
        }
        self.file.write(record).await?;

        for disk in &record.disks {
            self.hide(disk).await?;
        }
        if self.inputs().power().await? != PowerState::Off {
            return Err(self.disturbed());
        }
        for disk in &record.disks {
            self.require_writable(disk).await?;
        }

        self.context.lease.may_mutate()?;
        record.phase = Phase::Committed;
        self.file.write(record).await
    }

    async fn require_writable(&self, disk: &RecordedDisk) -> Result<(), JobError> {
        let access = self.host.hidden_disk(self.vm, &disk.slot, &disk.hidden_path()).await?;
        let open_and_close = move || {
            let closed = access.write().and_then(outrider_hypervisor::NewDisk::finish);
            Ok(closed.map_err(RestoreError::Disk)?)
        };
        self.file.lock.hold_during(open_and_close).await
    }

    async fn admit(&self, needs: Vec<SpaceNeed>) -> Result<SpaceGuard, JobError> {
        SpaceGuard::admit(self.context, needs, WAYS_OUT).await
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

    fn disturbed(&self) -> JobError {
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

/// Makes the name of a log durable, too.
async fn durable_length(log: PathBuf) -> Result<u64, JobError> {
    blocking(move || {
        let synced = log.parent().map_or(Ok(()), outrider_process::io::fs::sync_dir);
        let metadata = synced.map_err(std::io::Error::other).and_then(|()| log.metadata());
        Ok(metadata.map_err(JobError::file("sync", &log))?.len())
    })
    .await?
}
