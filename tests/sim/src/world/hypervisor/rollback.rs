//! The calls of a rollback. As on Hyper-V, only a checkpoint that is applied gives a new generation ID,
//! and change tracking does not see what is written to a disk at rest.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_disk::{DiskError, DiskInfo, RangeSet, ReadDisk};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    DiskAccess, FileGrowth, HypervisorError, NewDisk, ReplicaRole, RollbackFacts, RollbackHost,
    RollbackMark, Soundness,
};
use outrider_proto::ids::VmGuid;
use tokio::time::sleep;

use super::disk::{self, OpenDisk, offset_of};
use super::{Host, MAX_CALL_DELAY_MS};
use crate::storage::backup::{CHUNK_SIZE, content_of};
use crate::world::recorder::Recorder;
use crate::world::vms::{Image, Instance, Vms};

const NO_CHECKPOINT: &str = "Hyper-V cannot make a checkpoint with a shared or pass-through disk";

impl Host {
    /// A VM that is to migrate during its rollback does so before one of these calls.
    fn migrate_by_chance(&self) {
        if rand::random_ratio(1, 3) {
            self.vms.migrate_during_restore();
        }
    }

    async fn edit_vm(
        &self,
        lease: &Lease,
        vm: VmGuid,
        change: impl FnOnce(&mut Instance),
    ) -> Result<(), HypervisorError> {
        self.migrate_by_chance();
        self.mutate(lease, || self.place_of(vm).map(|place| self.vms.edit(place, change))).await
    }
}

#[async_trait]
impl RollbackHost for Host {
    async fn rollback_facts(&self, vm: VmGuid) -> Result<RollbackFacts, HypervisorError> {
        let vm = self.instance(vm)?;
        let mut facts = RollbackFacts::default();

        if vm.is_replicated || vm.replica != ReplicaRole::None {
            facts.obstacle = Some(format!("VM {:?} takes part in Hyper-V Replica", vm.name));
        }
        if !vm.definition.shared_disks.is_empty() {
            facts.warnings.push(format!("the guest gets no new VM generation ID: {NO_CHECKPOINT}"));
            facts.keep_obstacle = Some(NO_CHECKPOINT.to_owned());
        } else if vm.checkpoint_file.is_some() {
            facts.keep_obstacle = Some("a simulated VM has at most one checkpoint".to_owned());
        }
        Ok(facts)
    }

    async fn travelling_folder(&self, vm: VmGuid) -> Result<Option<PathBuf>, HypervisorError> {
        Ok(Some(self.instance(vm)?.folder().to_owned()))
    }

    async fn mark(
        &self,
        lease: &Lease,
        vm: VmGuid,
        mark: &RollbackMark,
    ) -> Result<(), HypervisorError> {
        if !self.instance(vm)?.definition.shared_disks.is_empty() {
            return Ok(());
        }

        self.edit_vm(lease, vm, |vm| create_checkpoint(vm, mark)).await?;
        self.edit_vm(lease, vm, |vm| vm.generation_id += 1).await?;
        if mark.kept_slots.is_empty() { self.remove_mark(lease, vm, mark).await } else { Ok(()) }
    }

    async fn remove_mark(
        &self,
        lease: &Lease,
        vm: VmGuid,
        mark: &RollbackMark,
    ) -> Result<(), HypervisorError> {
        let remove = |vm: &mut Instance| {
            vm.rollback_checkpoint.take_if(|name| *name == mark.name);
            if vm.checkpoint_file == Some(kept_file(vm, mark)) {
                vm.merge_checkpoint();
            }
        };
        self.edit_vm(lease, vm, remove).await
    }

    /// This takes time and counts as a call, so that faults can come right after the commit.
    async fn hidden_disk(
        &self,
        vm: VmGuid,
        _slot: &str,
        path: &Path,
    ) -> Result<Arc<dyn DiskAccess>, HypervisorError> {
        let place = self.place_of(vm)?;
        self.migrate_by_chance();
        self.vms.count_call();
        sleep(Duration::from_millis(MAX_CALL_DELAY_MS)).await;

        let vms = Arc::clone(&self.vms);
        let recorder = Arc::clone(&self.recorder);
        Ok(Arc::new(HiddenDisk { vms, recorder, place, path: path.to_owned() }))
    }
}

fn create_checkpoint(vm: &mut Instance, mark: &RollbackMark) {
    if mark.kept_slots.is_empty() {
        vm.rollback_checkpoint = Some(mark.name.clone());
        return;
    }

    let file = kept_file(vm, mark);
    std::fs::write(&file, "").expect("a disk has its folder");
    vm.checkpoint_file = Some(file);
    vm.kept_disk = Some(vm.disk.clone());
}

fn kept_file(vm: &Instance, mark: &RollbackMark) -> PathBuf {
    vm.image.with_file_name(format!("{}.avhdx", mark.name))
}

/// The file that a VM writes to, under another name.
#[derive(Clone)]
struct HiddenDisk {
    vms: Arc<Vms>,
    recorder: Arc<Recorder>,
    place: usize,
    path: PathBuf,
}

impl HiddenDisk {
    fn failure(&self, source: io::Error) -> DiskError {
        DiskError::Io { path: self.path.clone(), op: "write", source }
    }

    fn write_block(&self, block: usize, content: u64) -> io::Result<()> {
        if self.vms.refuses_call() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.vms.count_call();

        let vm = &mut self.vms.instances.lock()[self.place];
        if vm.is_running || vm.start_obstacle().is_none() {
            self.recorder.fail("no VM can start while a rollback writes to it", vm.name.clone());
        }
        vm.disk[block] = content;

        // The file of a checkpoint has no content.
        let image = Image { layout: vm.layout, blocks: vm.disk.clone() };
        if vm.checkpoint_file.is_none() { image.write(&self.path) } else { Ok(()) }
    }
}

impl DiskAccess for HiddenDisk {
    fn read(&self) -> Result<Box<dyn ReadDisk>, DiskError> {
        let blocks = self.vms.get(self.place).disk;
        let info = DiskInfo::raw(disk::size(blocks.len()));
        Ok(Box::new(OpenDisk::new(self.path.clone(), info, blocks)))
    }

    fn write(&self) -> Result<Box<dyn NewDisk>, DiskError> {
        self.path.metadata().map_err(|error| self.failure(error))?;
        Ok(Box::new(self.clone()))
    }

    fn check(&self) -> Result<Soundness, DiskError> {
        Ok(Soundness::Sound)
    }

    fn growth(&self, _: &RangeSet, _: &RangeSet) -> Result<FileGrowth, DiskError> {
        Ok(FileGrowth { file: self.path.clone(), bytes: 0 })
    }
}

impl NewDisk for HiddenDisk {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let blocks = self.vms.get(self.place).disk.len();
        let first = (0..blocks).find(|block| offset_of(*block) == offset).expect("a block");

        for (block, chunk) in (first..).zip(bytes.chunks(CHUNK_SIZE as usize)) {
            self.write_block(block, content_of(chunk)).map_err(|error| self.failure(error))?;
        }
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), DiskError> {
        Ok(())
    }
}
