//! Writes the disks of a restore. After a crash of the agent, the next attempt continues inside the
//! disk that was being written.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::FutureExt;
use outrider_hypervisor::{Hypervisor, NewDisk, VmDisk};
use outrider_proto::ids::ChunkId;
use tokio::sync::watch;

use crate::job::JobError;
use crate::restore::VmRestore;
use crate::restore::progress::file::PartialDisk;
use crate::restore::write::disk::{self, DurabilityMarks, WriteOptions};
use crate::restore::write::disk_files::DiskFile;
use crate::restore::write::machine::MachinePoint;
use crate::restore::write::old_disk::OldDisk;
use crate::restore::{blocking, remove_file};

/// Time after which a disk that is being written is made durable, so that a restarted agent
/// continues there. Each time, the disk waits for its volume.
const SYNC_INTERVAL: Duration = Duration::from_secs(30);

impl VmRestore<'_> {
    /// Writes all disks except those that an earlier attempt has completed.
    pub(crate) async fn write_disks(&mut self) -> Result<(), JobError> {
        self.context.phase("writing disks");
        let (reader, chunk_size, files) =
            (self.reader, self.manifest.chunk_size, self.files.clone());
        let left = files.iter().filter(|file| !self.progress.disks.contains(&file.name));
        let left = left.map(|file| (file.disk.clone(), below(&files, file)));
        let mut left: Vec<_> = left.collect();
        if self.request.source.is_machine() {
            left.extend(
                MachinePoint::open(reader, self.request)
                    .await?
                    .placed_volumes()
                    .map(|it| (it.clone(), None)),
            );
        }
        let old = self.old_disks().await;
        disk::counted(reader, left, chunk_size, self.write_each(&files, &old)).await
    }

    async fn write_each(&mut self, files: &[DiskFile], old: &[VmDisk]) -> Result<(), JobError> {
        let paths = self.disk_paths();
        for (file, path) in files.iter().zip(&paths) {
            self.context.lease.check()?;
            let (written, there) = (self.progress.disks.contains(&file.name), path.clone());
            if written && blocking(move || there.is_file()).await? {
                tracing::info!(
                    file = file.name,
                    "skipping a disk that an earlier attempt completed"
                );
                continue;
            }
            if let Some(host) = self.pause.next_host() {
                return Err(JobError::VmMoved { host: host.clone() });
            }
            // Not every hypervisor lists the ids. A wrong disk would only cost a needless read.
            let is_it = |old: &&VmDisk| match old.disk_id {
                Some(id) => id == file.disk.disk_id,
                None => old.slot == file.slot,
            };
            let old = old.iter().find(is_it);
            let written = self.write_disk(file, path, &paths, old).await?;
            self.context.metrics.restored_bytes.inc_by(written);
            if let Some((leaf, host)) = self.pause.next_leaf().zip(self.pause.next_host().cloned())
            {
                self.progress.unfinished = Some(PartialDisk::closed(&file.name, leaf));
                self.save_progress().await?;
                return Err(JobError::VmMoved { host });
            }
            self.progress.disks.push(file.name.clone());
            self.progress.unfinished = None;
            self.progress.keep(&self.target.folder).await?;
        }
        Ok(())
    }

    /// The disks of the VM that is replaced. A test restore shows that storage has everything, so it uses
    /// none of them.
    async fn old_disks(&self) -> Vec<VmDisk> {
        let Some(old) = self.target.replaces.filter(|_| !self.request.is_test()) else {
            return Vec::new();
        };
        match self.context.hypervisor.inventory().await {
            Ok(all) => {
                all.vms.into_iter().find(|vm| vm.guid == old).map(|vm| vm.disks).unwrap_or_default()
            }
            Err(error) => {
                tracing::warn!(%error, "cannot list the disks of the old VM; fetching everything from storage");
                Vec::new()
            }
        }
    }

    /// Writes one disk, or the rest of it if the agent died while it wrote the disk. `paths`: of all
    /// disk files.
    async fn write_disk(
        &mut self,
        file: &DiskFile,
        path: &Path,
        paths: &[PathBuf],
        old: Option<&VmDisk>,
    ) -> Result<u64, JobError> {
        let parent = file.over.and_then(|over| paths.get(over).cloned());
        let below = below(&self.files, file);
        let old = match old {
            Some(old) => {
                let (hypervisor, old) = (self.context.hypervisor.clone(), old.clone());
                blocking(move || hypervisor.open_old_disk(&old)).await?.map(OldDisk::new)
            }
            None => None,
        };
        let begun = self.begun_disk(file, path).await?;
        let from = begun.as_ref().map_or(0, |(_, leaf)| *leaf);
        let begin = {
            let (hypervisor, path) = (self.context.hypervisor.clone(), path.to_owned());
            let (like, keep_disk_id) = (file.disk.clone(), self.request.keeps_guid());
            move || {
                if let Some(begun) = begun {
                    return Ok(begun);
                }
                // An earlier attempt may have written only a part of it.
                remove_file(&path);
                // A restore with checkpoints was refused if the hypervisor has none.
                let disk = match parent.zip(hypervisor.checkpoint_trees()) {
                    Some((parent, trees)) => trees.create_child(&path, &parent),
                    None => hypervisor.create_disk(&path, &like, keep_disk_id),
                };
                Ok((disk?, 0))
            }
        };
        if self.request.source.is_machine() && file.disk.layers.is_empty() {
            let machine = MachinePoint::open(self.reader, self.request).await?;
            return Ok(machine.assemble(self.reader, &file.slot, path, begin).boxed().await?);
        }
        let (durable, mut marks) = watch::channel(from);
        let (reader, chunk_size) = (self.reader, self.manifest.chunk_size);
        let more = WriteOptions {
            marks: Some(DurabilityMarks { every: SYNC_INTERVAL, durable }),
            old,
            pause: self.pause.clone(),
            ..WriteOptions::default()
        };
        let mut writing =
            disk::write_rest(reader, &file.disk, below, chunk_size, path, begin, more).boxed();
        loop {
            tokio::select! {
                written = &mut writing => return Ok(written?),
                Ok(()) = marks.changed() => {
                    let leaf = *marks.borrow_and_update();
                    self.progress.unfinished = Some(PartialDisk::by_this_process(&file.name, leaf));
                    self.progress.keep(&self.target.folder).await?;
                }
            }
        }
    }

    /// Opens the disk if another process was writing it when it died, with the number of its leaf
    /// pages that are durable.
    async fn begun_disk(
        &mut self,
        file: &DiskFile,
        path: &Path,
    ) -> Result<Option<(Box<dyn NewDisk>, u64)>, JobError> {
        let Some(unfinished) = self.progress.unfinished.take() else { return Ok(None) };
        let from = unfinished.leaf_for_another_process(&file.name);
        // Before the file is touched: what was durable must not be claimed for a file that is written
        // anew, and no later attempt of this process may open the file beside this one.
        self.progress.unfinished = from.map(|leaf| PartialDisk::by_this_process(&file.name, leaf));
        self.progress.keep(&self.target.folder).await?;
        let Some(leaf) = from else { return Ok(None) };
        let (hypervisor, there) = (self.context.hypervisor.clone(), path.to_owned());
        let opened = blocking(move || reopen(hypervisor.as_ref(), &there)).await?;
        if opened.is_none() {
            self.progress.unfinished = None;
            self.progress.keep(&self.target.folder).await?;
        }
        tracing::info!(path = %path.display(), leaf, found = opened.is_some(), "resuming a partly written disk");
        Ok(opened.map(|disk| (disk, leaf)))
    }
}

/// Root of the tree of the file's parent.
fn below(files: &[DiskFile], file: &DiskFile) -> Option<ChunkId> {
    let parent = files.get(file.over?)?;
    parent.disk.layers.last().map(|layer| layer.root)
}

/// The disk that an agent was writing when it died. `None` if it is not there, or has to be written
/// from its start. Blocks.
fn reopen(hypervisor: &dyn Hypervisor, path: &Path) -> Option<Box<dyn NewDisk>> {
    if !path.is_file() {
        return None;
    }
    hypervisor.continue_disk(path).unwrap_or_else(|error| {
        tracing::warn!(path = %path.display(), %error, "cannot resume a partly written disk; writing it from the start");
        None
    })
}
