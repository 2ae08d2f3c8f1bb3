//! The disks of VMs that are off, into which rollbacks and failbacks write.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_disk::{DiskError, DiskInfo, RangeSet, ReadDisk};
use outrider_hypervisor::{
    DiskAccess, DiskAtRest, FileGrowth, HypervisorError, InPlaceHost, NewDisk, Soundness,
};
use outrider_proto::ids::VmGuid;
use tokio::time::sleep;

use super::disk::{OpenDisk, offset_of, size};
use super::standby::KEPT;
use super::{Host, MAX_CALL_DELAY_MS, SLOT};
use crate::storage::backup::{CHUNK_SIZE, content_of};
use crate::world::recorder::Recorder;
use crate::world::vms::{Image, Instance, Side, Vms};

#[async_trait]
impl InPlaceHost for Host {
    async fn shared_files(
        &self,
        _vm: VmGuid,
        _disks: &[DiskAtRest],
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        Ok(Vec::new())
    }

    async fn disks_at_rest(&self, vm: VmGuid) -> Result<Vec<DiskAtRest>, HypervisorError> {
        let place = self.place_of(vm)?;
        let (vm, vms, recorder) = (self.vms.get(place), self.vms.clone(), self.recorder.clone());
        vm.flush();
        Ok(vec![DiskAtRest {
            slot: SLOT.to_owned(),
            id: Some(vm.definition.disk_id),
            size: size(vm.disk.len()),
            path: vm.attached_file().to_owned(),
            can_grow: false,
            keeps_tracking: true,
            access: Arc::new(VmDisk { vms, recorder, place, path: vm.attached_file().to_owned() }),
        }])
    }

    async fn travelling_folder(&self, vm: VmGuid) -> Result<Option<PathBuf>, HypervisorError> {
        Ok(Some(self.instance(vm)?.folder().to_owned()))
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
        Ok(Arc::new(VmDisk { vms, recorder, place, path: path.to_owned() }))
    }
}

/// The file that a VM writes to. Change tracking does not see what is written to it at rest.
#[derive(Clone)]
struct VmDisk {
    vms: Arc<Vms>,
    recorder: Arc<Recorder>,
    place: usize,
    path: PathBuf,
}

impl VmDisk {
    fn failure(&self, source: io::Error) -> DiskError {
        DiskError::Io { path: self.path.clone(), op: "write", source }
    }

    /// An original whose standby has taken over is written only by a failback or an undo.
    fn judge_failback(&self) {
        let vm = self.vms.get(self.place);
        let has_taken_over = |other: &Instance| {
            other.side == Side::Active
                && other.host.is_some()
                && other.definition.identity == vm.definition.identity
        };
        if vm.side != Side::Original || !self.vms.instances.lock().iter().any(has_taken_over) {
            return;
        }

        let is_saved = self.vms.checkpoints.lock().values().any(|saved| saved.disk == vm.disk);
        if self.vms.facts().overwritten.insert(self.place) && !is_saved {
            self.recorder.fail(KEPT, format!("{} is overwritten with {:?}", vm.name, vm.disk));
        }
    }

    fn write_block(&self, block: usize, content: u64) -> io::Result<()> {
        if self.vms.refuses_call() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.vms.count_call();

        let vm = &mut self.vms.instances.lock()[self.place];
        if vm.is_running || vm.start_obstacle().is_none() {
            self.recorder.fail("no VM can start while its disk is written", vm.name.clone());
        }
        vm.disk[block] = content;

        // The file of a checkpoint has no content.
        let image = Image { layout: vm.layout, blocks: vm.disk.clone() };
        if vm.checkpoint_file.is_none() { image.write(&self.path) } else { Ok(()) }
    }
}

impl DiskAccess for VmDisk {
    fn read(&self) -> Result<Box<dyn ReadDisk>, DiskError> {
        let blocks = self.vms.get(self.place).disk;
        let info = DiskInfo::raw(size(blocks.len()));
        Ok(Box::new(OpenDisk::new(self.path.clone(), info, blocks)))
    }

    fn write(&self) -> Result<Box<dyn NewDisk>, DiskError> {
        self.path.metadata().map_err(|error| self.failure(error))?;
        self.judge_failback();
        Ok(Box::new(self.clone()))
    }

    fn check(&self) -> Result<Soundness, DiskError> {
        Ok(Soundness::Sound)
    }

    fn growth(&self, _: &RangeSet, _: &RangeSet) -> Result<FileGrowth, DiskError> {
        Ok(FileGrowth { file: self.path.clone(), bytes: 0 })
    }
}

impl NewDisk for VmDisk {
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
