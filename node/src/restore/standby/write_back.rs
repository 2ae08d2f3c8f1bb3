//! Writes a recovery point into the disks of an original, with the commit of
//! [`in_place`](crate::restore::in_place). The original holds its earlier data or all of the point's.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use outrider_hypervisor::PowerState;
use outrider_proto::ids::{ChunkId, VmGuid};
use outrider_proto::model::parse;
use outrider_proto::rpc::{StandbyAction, StandbyWork};
use serde::{Deserialize, Serialize};

use super::failback::{DiskPair, FailbackPlan, WAYS_OUT, damaged_original, key_protector};
use super::{Host, plan, support};
use crate::job::{JobError, JobOutcome, record_file};
use crate::pipeline::JobCounters;
use crate::restore::check::inputs;
use crate::restore::files::{Stamp, file_stamp};
use crate::restore::in_place::{
    DiskChange, DiskDifference, KnownContent, Phase, RecordedDisk, VmCommit, WriteRecord,
    damage_at_rest, root_of, when_free,
};
use crate::restore::request::RestoreRequest;
use crate::restore::without_vm::export;
use crate::restore::{RestoreContext, RestoreReader, blocking};

/// A disk file that this failback has written ahead. While this is unchanged, it holds that tree.
#[derive(PartialEq, Serialize, Deserialize)]
struct DiskVersion {
    path: PathBuf,
    stamp: Stamp,
    size: u64,
    chunk_size: u32,
}

/// One step of a failback or an undo on the original's host.
struct WriteBack<'a> {
    host: Host<'a>,
    context: &'a RestoreContext,
    reader: &'a RestoreReader,
    work: &'a StandbyWork,
    vm: VmGuid,
    commit: VmCommit<'a>,
}

impl Host<'_> {
    /// Makes the original's disks whole before they are checked. Each failback and undo compares them
    /// anew: anything may have happened to them since an earlier one has failed.
    pub(super) async fn prepare_original(
        self,
        context: &RestoreContext,
        reader: &RestoreReader,
        work: &StandbyWork,
    ) -> Result<(), JobError> {
        let step = WriteBack::open(self, context, reader, work).await?;
        record_file::remove(step.versions_file()).await;

        let settled = step.settle().await;
        step.close(settled).await
    }

    /// It can be repeated, with any point.
    pub(super) async fn write_back(
        self,
        context: &RestoreContext,
        reader: &RestoreReader,
        work: &StandbyWork,
        outcome: &mut JobOutcome,
    ) -> Result<String, JobError> {
        let step = WriteBack::open(self, context, reader, work).await?;

        let written = Box::pin(step.carry_out(outcome)).await;
        step.close(written).await
    }
}

impl<'a> WriteBack<'a> {
    async fn open(
        host: Host<'a>,
        context: &'a RestoreContext,
        reader: &'a RestoreReader,
        work: &'a StandbyWork,
    ) -> Result<Self, JobError> {
        let vm = parse("StandbyWork", "guid", &work.guid)?;
        let commit = VmCommit::open(&**host.hypervisor, support(host.hypervisor)?, context, vm);
        Ok(Self { host, context, reader, work, vm, commit: commit.await? })
    }

    /// Discards what a failure has left before the commit, and removes a record that is spent.
    async fn close<T>(self, result: Result<T, JobError>) -> Result<T, JobError> {
        let closed = async {
            let record = self.commit.file.read().await?;
            if let Some(mut record) = record.filter(|record| record.phase == Phase::Preparing) {
                Box::pin(self.commit.settle(&mut record)).await?;
            }
            self.commit.file.remove_if_settled().await
        };

        let closed = closed.await;
        result.and_then(|value| closed.map(|()| value))
    }

    /// Finishes what an earlier job has begun.
    async fn settle(&self) -> Result<(), JobError> {
        let Some(mut record) = self.commit.file.read().await? else { return Ok(()) };

        Box::pin(self.commit.settle(&mut record)).await?;
        self.repair(&mut record).await
    }

    /// Compares and writes the disks again if their logs have not made them whole.
    async fn repair(&self, record: &mut WriteRecord) -> Result<(), JobError> {
        if record.phase != Phase::Mixed {
            return Ok(());
        }
        let mixture = record.mixture(&self.work.name);
        if self.work.point_id.is_empty() {
            return Err(JobError::Files(mixture));
        }

        let request = RestoreRequest::of_standby(self.work)?;
        let manifest = inputs::manifest(self.host.hypervisor, self.reader, &request).await?;
        match Box::pin(self.commit.repair(self.context, self.reader, &manifest, record)).await {
            Err(error) if !error.is_superseded() => Err(JobError::Restated {
                code: error.code(),
                message: format!("{error}. {mixture}"),
                retry: error.retry(),
            }),
            repaired => repaired,
        }
    }

    async fn carry_out(&self, outcome: &mut JobOutcome) -> Result<String, JobError> {
        let Self { host, context, reader, work, .. } = *self;
        self.settle().await?;

        let mut plan = host.plan_failback(&context.host, reader, work, Some(host.lease)).await?;
        outcome.warnings = plan::enforce(std::mem::take(&mut plan.items))?;
        Box::pin(self.write_disks(&plan)).await?;

        if work.action() == StandbyAction::WriteAhead {
            self.note_versions(&plan).await?;
        } else {
            self.require_stopped().await?;
            self.write_firmware(&plan).await?;
        }
        Ok(format!("the original now has the data of recovery point {}", plan.manifest.point))
    }

    async fn write_disks(&self, plan: &FailbackPlan) -> Result<(), JobError> {
        let chunk_size = plan.manifest.chunk_size;
        let known_versions: Vec<(DiskVersion, ChunkId)> =
            record_file::read(self.versions_file()).await?.unwrap_or_default();
        self.require_stopped().await?;

        self.context.phase("comparing disks");
        let mut versions = Vec::new();
        let mut changes = Vec::new();
        for pair in &plan.disks {
            self.prepare_disk(pair).await?;

            let version = version_of(pair, chunk_size).await?;
            let held = known_versions.iter().find(|(known, _)| Some(known) == version.as_ref());
            let known = held.map_or(KnownContent::Nothing, |(_, root)| KnownContent::Tree(*root));
            let access = &pair.own.access;
            let find = || {
                DiskDifference::find(self.reader, &pair.wanted, chunk_size, access, known.clone())
            };

            let difference = when_free(self.host.lease, find).await?;
            changes.push(DiskChange::new(difference, access, pair.log.clone()).await?);
            versions.push(version);
        }

        let data_bytes = changes.iter().map(|change| change.difference.data_bytes()).sum();
        JobCounters::set(&self.reader.stats.changed_bytes, data_bytes);

        let recorded = |pair: &DiskPair| RecordedDisk::new(&pair.own, pair.is_device, &pair.wanted);
        let mut record = WriteRecord {
            is_failback: true,
            disks: plan.disks.iter().map(recorded).collect(),
            ..WriteRecord::new(self.host.lease.job(), plan.manifest.point, &self.work.name)
        };
        self.commit.stage(self.context, &mut record, changes, WAYS_OUT).await?;

        for (pair, version) in plan.disks.iter().zip(versions) {
            if version_of(pair, chunk_size).await? != version {
                return Err(JobError::TargetTaken(format!(
                    "the original's disk {} was written to while it was compared: leave the \
                     original off, and repeat the command",
                    pair.own.path.display()
                )));
            }
        }
        record_file::remove(self.versions_file()).await;
        self.commit.commit(&mut record).await?;

        self.context.phase("writing disks");
        self.commit.complete(&mut record).await?;
        self.repair(&mut record).await
    }

    /// Refuses a damaged image, and enlarges a disk that is too small.
    async fn prepare_disk(&self, pair: &DiskPair) -> Result<(), JobError> {
        let Host { hypervisor, lease, .. } = self.host;
        let DiskPair { wanted, own, .. } = pair;

        if let Some(damage) = damage_at_rest(lease, &own.access, &own.path).await? {
            let refusal = damaged_original(own, &damage, &self.context.host);
            return Err(JobError::HostUnsuitable(refusal));
        }
        if own.size < wanted.size {
            support(hypervisor)?.grow_disk(lease, self.vm, own, wanted.size).await?;
        }
        Ok(())
    }

    /// Spares the last step, during the downtime, a read of the disks.
    async fn note_versions(&self, plan: &FailbackPlan) -> Result<(), JobError> {
        let mut versions = Vec::new();
        for pair in &plan.disks {
            if let Some(version) = version_of(pair, plan.manifest.chunk_size).await? {
                versions.push((version, root_of(&pair.wanted)?));
            }
        }

        self.require_stopped().await?;
        record_file::write(self.versions_file(), &versions).await
    }

    async fn write_firmware(&self, plan: &FailbackPlan) -> Result<(), JobError> {
        let Host { hypervisor, lease, .. } = self.host;

        for (file, path) in plan.firmware.clone() {
            let content = export::read_config(self.reader, &file, plan.manifest.chunk_size).await?;
            let write = move || overwrite(&path, &content).map_err(JobError::file("write", &path));
            lease.may_mutate()?;
            self.commit.file.lock.hold_during(write).await?;
        }

        if let Some(protector) = key_protector(&plan.manifest) {
            support(hypervisor)?.adopt_key_protector(lease, self.vm, protector).await?;
        }
        Ok(())
    }

    fn versions_file(&self) -> PathBuf {
        self.host.state_dir.join("failbacks").join(format!("{}.json", self.vm))
    }

    async fn require_stopped(&self) -> Result<(), JobError> {
        match self.host.hypervisor.local_vm(self.vm).await?.power {
            PowerState::Off => Ok(()),
            power => Err(JobError::TargetTaken(format!(
                "the original is {}, so its disks cannot be written: turn it off",
                power.as_str()
            ))),
        }
    }
}

/// `None` for a device, which does not show whether it was written to.
async fn version_of(pair: &DiskPair, chunk_size: u32) -> Result<Option<DiskVersion>, JobError> {
    let path = pair.own.path.clone();
    let stamp = blocking(move || file_stamp(&path)).await?;
    let stamp = stamp.map_err(JobError::file("read", &pair.own.path))?;

    let size = pair.wanted.size;
    Ok(stamp.map(|stamp| DiskVersion { path: pair.own.path.clone(), stamp, size, chunk_size }))
}

/// Keeps the owner and the permissions of an existing file. Blocks.
fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.write(true).create(true).truncate(true).open(path)?;
    file.write_all(content).and_then(|()| file.sync_all())
}
