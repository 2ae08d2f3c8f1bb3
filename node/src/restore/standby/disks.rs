//! Fetches what an update changes in a standby's disks: a redo log for a disk that stays, and a new file
//! for any other. The disks that the standby has are not touched.

use std::path::Path;
use std::sync::Arc;

use bytesize::ByteSize;
use outrider_hypervisor::DiskAccess;
use outrider_proto::manifest::DiskManifest;
use outrider_proto::rpc::StandbyAction;

use super::open::OpenStandby;
use super::record::StandbyDisk;
use super::support;
use super::update::{Update, take_same};
use crate::job::JobError;
use crate::restore::in_place::{
    DiskChange, DiskDifference, KnownContent, damage_at_rest, fit, root_of, stage_all, when_free,
};
use crate::restore::space::sizes::{DiskSource, Precision};
use crate::restore::space::volumes::HostVolumes;
use crate::restore::space::{SpaceGuard, SpaceNeed, reserve};
use crate::restore::write::disk::{self, WriteOptions};
use crate::restore::write::old_disk::OldDisk;
use crate::restore::{blocking, encryption};

const WAYS_OUT: &str = "the standby keeps its recovery point: free space there, or choose another \
    folder with `outrider standby edit --volume`, and have the standby built anew there with \
    `outrider standby remove`";

impl OpenStandby<'_> {
    /// `disks` are those of the update's point, each planned as a new file.
    pub(super) async fn stage_disks(
        &mut self,
        update: &Update<'_>,
        disks: &mut [StandbyDisk],
    ) -> Result<(), JobError> {
        let mut earlier_disks = self.record.disks().to_vec();
        let mut kept_disks = Vec::new();
        let mut changes = Vec::new();
        let mut new_disks = Vec::new();

        for (disk, wanted) in disks.iter_mut().zip(&update.manifest.disks) {
            let old = take_same(&mut earlier_disks, wanted, |old| &old.manifest);
            let Some(old) = old.filter(|old| !old.is_released) else {
                new_disks.push((disk, None));
                continue;
            };

            // A comparison is about the disk as it is. The next update encrypts it.
            if update.action == StandbyAction::Verify {
                disk.is_encrypted &= old.is_encrypted;
                disk.has_substitute_key &= disk.is_encrypted;
            }

            let key = update.key_of(disk).filter(|_| old.is_encrypted);
            let access = self.disk_access(&self.record.folder.join(old.file()), key)?;
            match self.compare(update, wanted, disk, &old, &access).await? {
                Some(change) => {
                    let layout = change.difference.layout.as_ref();
                    disk.growth_bytes = layout.map_or(0, |layout| wanted.size - layout.size);
                    disk.file_name = old.file_name;
                    kept_disks.push(disk);
                    changes.push(change);
                }
                None => new_disks.push((disk, Some(access))),
            }
        }

        if update.action == StandbyAction::Verify {
            self.require_equality(update, &changes).await?;
        }
        for (disk, old) in new_disks {
            Box::pin(self.write_whole(update, disk, old)).await?;
        }
        self.write_logs(update, kept_disks, changes).await
    }

    /// `None` if the old file cannot become the new disk.
    async fn compare<'u>(
        &mut self,
        update: &Update<'u>,
        wanted: &'u DiskManifest,
        new: &StandbyDisk,
        old: &StandbyDisk,
        access: &Arc<dyn DiskAccess>,
    ) -> Result<Option<DiskChange<'u>>, JobError> {
        let has_stable_ids = self.host.hypervisor.capabilities().stable_disk_ids;
        let is_alike = (old.manifest.disk_id == wanted.disk_id || !has_stable_ids)
            && old.manifest.logical_sector == wanted.logical_sector
            && old.is_encrypted == new.is_encrypted
            && old.has_substitute_key == new.has_substitute_key;
        if !is_alike || !self.is_sound(old, access).await? {
            return Ok(None);
        }

        let chunk_size = update.manifest.chunk_size;
        let has_tree = update.action == StandbyAction::Update
            && old.manifest.size == wanted.size
            && self.record.contents.as_ref().is_some_and(|held| held.chunk_size == chunk_size);
        let known = match root_of(&old.manifest) {
            Ok(root) if has_tree => KnownContent::Tree(root),
            _ if !self.has_room_for(update, new, access).await? => return Ok(None),
            _ if update.action == StandbyAction::Verify => KnownContent::ExcludedRanges,
            _ => KnownContent::Nothing,
        };

        let find =
            || DiskDifference::find(update.reader, wanted, chunk_size, access, known.clone());
        let difference = when_free(self.host.lease, find).await?;
        // An interrupted update may have enlarged the file beyond what its record says.
        if difference.layout.as_ref().is_some_and(|layout| layout.size > wanted.size) {
            return Ok(None);
        }

        let log_name = format!("outrider-standby-{}-{}.redo", self.record.id, new.file_name);
        let log = self.record.folder.join(update.subfolder()).join(log_name);
        DiskChange::new(difference, access, log).await.map(Some)
    }

    /// A file that is damaged or gone is replaced.
    async fn is_sound(
        &mut self,
        disk: &StandbyDisk,
        access: &Arc<dyn DiskAccess>,
    ) -> Result<bool, JobError> {
        let path = self.record.folder.join(disk.file());

        let fault = match damage_at_rest(self.host.lease, access, &path).await {
            Ok(None) => return Ok(true),
            Ok(Some(damage)) => format!("{} is damaged: {damage}", path.display()),
            Err(JobError::Disk(error)) => error.to_string(),
            Err(error) => return Err(error),
        };
        self.notes.push(format!("a disk of the standby cannot be updated, because {fault}"));
        Ok(false)
    }

    /// Whether the file has the size of the new disk, or can be enlarged to it.
    async fn has_room_for(
        &self,
        update: &Update<'_>,
        new: &StandbyDisk,
        access: &Arc<dyn DiskAccess>,
    ) -> Result<bool, JobError> {
        let access = access.clone();
        let size = blocking(move || access.read().map(|disk| disk.info().size)).await?;

        // What is added to an encrypted file need not read as zeros.
        let may_grow = update.action != StandbyAction::Verify
            && !new.is_encrypted
            && support(self.host.hypervisor)?.can_grow_files();
        Ok(size.is_ok_and(|size| size == new.manifest.size || may_grow && size < new.manifest.size))
    }

    /// Stops the updates of a standby whose disks differ from its point.
    async fn require_equality(
        &mut self,
        update: &Update<'_>,
        changes: &[DiskChange<'_>],
    ) -> Result<(), JobError> {
        let equal_disks = changes.iter().filter(|change| change.difference.is_empty());
        if equal_disks.count() == self.record.own_disks().count() {
            return Ok(());
        }

        let point = update.manifest.point;
        let change = format!("its disks differ from recovery point {point}, and may be damaged");
        self.save(|record| record.change = Some(change)).await?;
        self.require_unchanged().await
    }

    async fn write_whole(
        &self,
        update: &Update<'_>,
        new: &StandbyDisk,
        old: Option<Arc<dyn DiskAccess>>,
    ) -> Result<(), JobError> {
        let Update { context, reader, manifest, .. } = *update;
        let path = self.record.folder.join(new.file());
        let volumes = HostVolumes::of_job(context).await?;
        let space = Box::pin(space_for_file(update, &new.manifest, &path, &volumes)).await?;
        space.claim(context, &volumes).await?;

        let hypervisor = self.host.hypervisor.clone();
        let file = path.clone();
        let like = new.manifest.clone();
        let key = update.key_of(new).cloned();
        let create = move || {
            let disk = encryption::create_disk(&*hypervisor, &file, &like, true, key.as_ref())?;
            Ok((reserve::guard(disk, &file), 0))
        };

        let old = blocking(move || old?.read().ok().map(OldDisk::new)).await?;
        let options = WriteOptions { old, ..WriteOptions::default() };
        let chunk_size = manifest.chunk_size;
        let write =
            disk::write_rest(reader, &new.manifest, None, chunk_size, &path, create, options);
        Ok(space.report_while(context, Box::pin(write)).await.map(drop)?)
    }

    async fn write_logs(
        &mut self,
        update: &Update<'_>,
        disks: Vec<&mut StandbyDisk>,
        mut changes: Vec<DiskChange<'_>>,
    ) -> Result<(), JobError> {
        let volumes = HostVolumes::of_job(update.context).await?;
        let mut spaces = Vec::from_iter(changes.iter_mut().map(|change| &mut change.space));
        let space = fit(&volumes, &mut spaces, WAYS_OUT).await?;

        let planned_files = Vec::from_iter(changes.iter().map(DiskChange::planned_files));
        let files = planned_files.iter().flat_map(|write| write.files().cloned());
        self.save(|record| record.garbage.extend(files)).await?;
        let writes = stage_all(update.context, &space, &changes).await?;

        // A fixed file takes its new size at once.
        let fixed_disks = disks.iter().filter(|disk| disk.manifest.fixed);
        let added_bytes: u64 = fixed_disks.map(|disk| disk.growth_bytes).sum();
        let folder = self.record.folder.clone();
        if added_bytes > 0
            && let Err(shortage) = blocking(move || reserve::check(&folder, added_bytes)).await?
        {
            let volume = reserve::describe(&shortage);
            let added = ByteSize(added_bytes);
            return Err(JobError::LowSpace(format!(
                "disks grow by {added}, and {volume}; {WAYS_OUT}"
            )));
        }

        for (disk, write) in disks.into_iter().zip(writes) {
            disk.write = Some(write);
        }
        Ok(())
    }
}

/// The exact size costs a read of every leaf page, so it is asked for only if the estimate does not fit.
async fn space_for_file(
    update: &Update<'_>,
    disk: &DiskManifest,
    path: &Path,
    volumes: &HostVolumes,
) -> Result<SpaceGuard, JobError> {
    let guard = async |precision| {
        let source = DiskSource { disk, parent: None, machine: None };
        let bytes =
            source.dynamic_bytes(update.reader, update.manifest.chunk_size, precision).await;
        SpaceGuard::new(volumes, vec![SpaceNeed { path: path.into(), bytes }], WAYS_OUT).await
    };

    let estimate = guard(Precision::Estimate).await?;
    if estimate.check(volumes).await.is_ok() {
        return Ok(estimate);
    }
    guard(Precision::Exact).await
}
