//! Writes the disks of a restore. After a crash or restart of the agent, the next attempt continues
//! inside the disk that was being written.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use outrider_disk::DiskError;
use outrider_hypervisor::{DiskKey, Hypervisor, NewDisk, VmDisk};
use outrider_proto::manifest::DiskManifest;
use tokio::sync::watch;

use super::disk::{self, DurabilityMarks, WriteOptions};
use super::disk_files::{DiskFile, parent_root};
use super::machine::MachinePoint;
use super::old_disk::OldDisk;
use crate::job::JobError;
use crate::restore::progress::file::PartialDisk;
use crate::restore::space::reserve;
use crate::restore::{VmRestore, blocking, encryption, remove_file};

/// Time after which a disk that is being written is made durable, so that a restarted agent
/// continues there. Each time, the disk waits for its volume.
const SYNC_INTERVAL: Duration = Duration::from_secs(30);

/// An open disk file, with the number of its leaf pages that are already durable.
type OpenDisk = (Box<dyn NewDisk>, u64);

impl VmRestore<'_> {
    /// Writes all disks except those that an earlier attempt has completed.
    pub(crate) async fn write_disks(&mut self) -> Result<(), JobError> {
        let context = self.context;
        let reader = self.reader;
        let chunk_size = self.manifest.chunk_size;
        context.phase("writing disks");

        let unwritten_files =
            self.files.iter().filter(|file| !self.progress.disks.contains(&file.name));
        let mut trees: Vec<_> = unwritten_files
            .map(|file| (file.disk.clone(), parent_root(&self.files, file)))
            .collect();
        if self.request.source.is_machine() {
            let machine = MachinePoint::open(reader, self.request).await?;
            trees.extend(machine.placed_volumes().map(|volume| (volume.clone(), None)));
        }

        let space = self.space.clone();
        let writing = disk::counted(reader, trees, chunk_size, self.write_each().boxed());
        space.report_while(context, writing).await
    }

    async fn write_each(&mut self) -> Result<(), JobError> {
        let old_disks = self.old_disks().await;
        let files = self.files.clone();

        for (file, path) in files.iter().zip(self.disk_paths()) {
            self.context.lease.check()?;
            if self.is_complete(file, &path).await? {
                tracing::info!(
                    file = file.name,
                    "skipping a disk that an earlier attempt completed"
                );
                continue;
            }

            if let Some(host) = self.pause.next_host() {
                return Err(JobError::VmMoved { host: host.clone() });
            }

            let old_disk = self.open_old_disk(file, &old_disks).await?;
            let written_bytes = self.write_disk(file, &path, old_disk).await?;
            self.context.metrics.restored_bytes.inc_by(written_bytes);

            // The writer has stopped early, so that the VM's new host continues inside this disk.
            if let Some((leaf, host)) = self.pause.next_leaf().zip(self.pause.next_host().cloned())
            {
                self.progress.unfinished = Some(PartialDisk::closed(&file.name, leaf));
                self.save_progress().await?;
                return Err(JobError::VmMoved { host });
            }

            self.progress.disks.push(file.name.clone());
            self.progress.unfinished = None;
            self.save_progress().await?;
        }
        Ok(())
    }

    async fn is_complete(&self, file: &DiskFile, path: &Path) -> Result<bool, JobError> {
        let path = path.to_owned();
        Ok(self.progress.disks.contains(&file.name) && blocking(move || path.is_file()).await?)
    }

    /// The disks of the VM that is replaced. A test restore shows that storage has everything, so it uses
    /// none of them.
    async fn old_disks(&self) -> Vec<VmDisk> {
        let Some(old_vm) = self.target.replaces.filter(|_| !self.request.is_test()) else {
            return Vec::new();
        };

        match self.context.hypervisor.inventory().await {
            Ok(inventory) => {
                let old_vm = inventory.vms.into_iter().find(|vm| vm.guid == old_vm);
                old_vm.map(|vm| vm.disks).unwrap_or_default()
            }
            Err(error) => {
                tracing::warn!(%error, "cannot list the disks of the old VM; fetching everything from storage");
                Vec::new()
            }
        }
    }

    async fn open_old_disk(
        &self,
        file: &DiskFile,
        old_disks: &[VmDisk],
    ) -> Result<Option<OldDisk>, JobError> {
        // Not every hypervisor lists the ids. A wrong disk would only cost a needless read.
        let old_disk = old_disks.iter().find(|disk| match disk.disk_id {
            Some(id) => id == file.disk.disk_id,
            None => disk.slot == file.slot,
        });
        let Some(old_disk) = old_disk.cloned() else { return Ok(None) };

        let hypervisor = self.context.hypervisor.clone();
        Ok(blocking(move || hypervisor.open_old_disk(&old_disk)).await?.map(OldDisk::new))
    }

    /// Writes one disk, or the rest of it if the agent died while it wrote the disk. Returns the
    /// number of bytes written.
    async fn write_disk(
        &mut self,
        file: &DiskFile,
        path: &Path,
        old_disk: Option<OldDisk>,
    ) -> Result<u64, JobError> {
        let reader = self.reader;
        let begun_disk = self.begun_disk(file, path).await?;
        let first_leaf = begun_disk.as_ref().map_or(0, |(_, leaf)| *leaf);

        let new_file = NewFile {
            hypervisor: self.context.hypervisor.clone(),
            path: path.to_owned(),
            parent: file.over.and_then(|parent| self.disk_paths().get(parent).cloned()),
            like: file.disk.clone(),
            keeps_disk_id: self.request.keeps_guid(),
            key: self.new.disk_keys.get(&file.slot).cloned(),
        };
        let open = move || new_file.open(begun_disk);

        if self.request.source.is_machine() && file.disk.layers.is_empty() {
            let machine = MachinePoint::open(reader, self.request).await?;
            return Ok(machine.assemble(reader, &file.slot, path, open).boxed().await?);
        }

        let (durable, mut durable_leaves) = watch::channel(first_leaf);
        let options = WriteOptions {
            marks: Some(DurabilityMarks { every: SYNC_INTERVAL, durable }),
            old: old_disk,
            pause: self.pause.clone(),
            ..WriteOptions::default()
        };
        let parent = parent_root(&self.files, file);
        let chunk_size = self.manifest.chunk_size;
        let mut writing =
            disk::write_rest(reader, &file.disk, parent, chunk_size, path, open, options).boxed();

        loop {
            tokio::select! {
                written_bytes = &mut writing => return Ok(written_bytes?),
                Ok(()) = durable_leaves.changed() => {
                    let leaf = *durable_leaves.borrow_and_update();
                    self.progress.unfinished = Some(PartialDisk::by_this_process(&file.name, leaf));
                    self.save_progress().await?;
                }
            }
        }
    }

    /// Opens the disk if another process was writing it when it died.
    async fn begun_disk(
        &mut self,
        file: &DiskFile,
        path: &Path,
    ) -> Result<Option<OpenDisk>, JobError> {
        let Some(unfinished) = self.progress.unfinished.take() else { return Ok(None) };
        let leaf = unfinished.leaf_for_another_process(&file.name);

        // Before the file is touched: what was durable must not be claimed for a file that is written
        // anew, and no later attempt of this process may open the file beside this one.
        self.progress.unfinished = leaf.map(|leaf| PartialDisk::by_this_process(&file.name, leaf));
        self.save_progress().await?;
        let Some(leaf) = leaf else { return Ok(None) };

        let hypervisor = self.context.hypervisor.clone();
        let begun_path = path.to_owned();
        let disk = blocking(move || reopen(hypervisor.as_ref(), &begun_path)).await?;
        if disk.is_none() {
            self.progress.unfinished = None;
            self.save_progress().await?;
        }

        tracing::info!(
            path = %path.display(),
            leaf,
            found = disk.is_some(),
            "resuming a partly written disk"
        );
        Ok(disk.map(|disk| (disk, leaf)))
    }
}

/// What a worker thread needs to create a disk file.
struct NewFile {
    hypervisor: Arc<dyn Hypervisor>,
    path: PathBuf,
    parent: Option<PathBuf>,
    like: DiskManifest,
    keeps_disk_id: bool,
    key: Option<DiskKey>,
}

impl NewFile {
    /// Continues a disk that was begun, or else creates the file. Blocks.
    fn open(self, begun_disk: Option<OpenDisk>) -> Result<OpenDisk, DiskError> {
        let (disk, first_leaf) = match begun_disk {
            Some(begun_disk) => begun_disk,
            None => (self.create()?, 0),
        };
        Ok((reserve::guard(disk, &self.path), first_leaf))
    }

    fn create(&self) -> Result<Box<dyn NewDisk>, DiskError> {
        // An earlier attempt may have written only a part of it.
        remove_file(&self.path);

        // A restore with checkpoints was refused if the hypervisor has none.
        match self.parent.as_ref().zip(self.hypervisor.checkpoint_trees()) {
            Some((parent, trees)) => trees.create_child(&self.path, parent),
            None => encryption::create_disk(
                &*self.hypervisor,
                &self.path,
                &self.like,
                self.keeps_disk_id,
                self.key.as_ref(),
            ),
        }
    }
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
