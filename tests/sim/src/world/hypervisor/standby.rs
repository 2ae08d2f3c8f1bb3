//! Standby VMs, judged by what the agents do to them and not by what they report.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_disk::{DiskError, DiskInfo, RangeSet, ReadDisk};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    BootCheck, BootEvidence, BootReport, BootTest, DefinedVm, DiskAccess, FileGrowth,
    HypervisorError, NewDisk, RestoreTarget, Soundness, StandbyHost,
};
use outrider_proto::ids::VmGuid;
use outrider_proto::rpc::StandbyOperation;

use super::disk::{OpenDisk, missing, offset_of, size};
use super::{Host, refusal};
use crate::storage::backup::{CHUNK_SIZE, content_of};
use crate::world::recorder::Recorder;
use crate::world::vms::{Image, Instance, Side, Vms};

pub(super) const KEPT: &str = "what a guest wrote is overwritten only after a backup or a resync";

impl Host {
    fn is_backed_up(&self, vm: &Instance) -> bool {
        self.vms
            .checkpoints
            .lock()
            .values()
            .any(|it| it.instance == vm.definition.identity && it.disk == vm.disk)
    }

    pub(super) fn define_standby(&self, mut vm: Instance, takes_over: bool) -> DefinedVm {
        if !self.is_backed_up(&vm) && !self.vms.facts().unsaved.contains_key(&vm.image) {
            self.recorder.fail(
                "a standby holds the old point or the new one",
                format!("{} has {:?}", vm.name, vm.disk),
            );
        }
        let guid = VmGuid::random();
        (vm.definition.guid, vm.side) = (guid, if takes_over { Side::Active } else { Side::Idle });
        vm.save_definition();
        let place = self.vms.instances.lock().len();
        self.vms.instances.lock().push(vm);
        self.vms.place(place, Some(&self.name));
        DefinedVm { vm: guid, adjustments: Vec::new() }
    }

    pub(super) fn admit_start(&self, place: usize) -> Result<(), HypervisorError> {
        let vm = self.vms.get(place);
        let is_switch = self.vms.standbys.is_some() && vm.side != Side::Idle && !vm.is_running;
        if !is_switch || !std::mem::take(&mut self.vms.facts().refuses_start) {
            return Ok(());
        }

        Err(refusal("start a VM", "not enough memory".to_owned()))
    }

    pub(super) fn judge_start(&self, place: usize) {
        let vm = self.vms.get(place);
        if self.vms.standbys.is_none()
            || vm.side == Side::Idle
            || vm.is_running
            || self.vms.facts().is_replacing
        {
            return;
        }
        let is_other = |it: &&Instance| {
            it.definition.identity == vm.definition.identity
                && ![vm.side, Side::Idle].contains(&it.side)
        };
        let Some(other) = self.vms.instances.lock().iter().rfind(is_other).cloned() else { return };
        let mut facts = self.vms.facts();
        let last = facts.last_started.insert(vm.definition.identity, vm.side);
        if facts.overwritten.contains(&place) && !self.is_backed_up(&vm) {
            self.recorder.fail("no half-written original is started", vm.name.clone());
        }
        facts.overwritten.remove(&place);
        let ordered = |operation| facts.may_have_ordered(vm.definition.identity, operation);
        if ordered(StandbyOperation::UnplannedFailover) {
            return self.recorder.reach("an unplanned failover");
        }
        if other.is_running && other.host.is_some() {
            self.recorder.fail("Outrider never starts both sides", vm.name.clone());
        }
        if ordered(StandbyOperation::Undo) {
            return self.recorder.reach("a failover was undone");
        }
        if last.unwrap_or(Side::Original) == vm.side {
            return self.recorder.reach("a failed switch started the old side again");
        }
        self.recorder.reach(if vm.side == Side::Active {
            "a planned failover"
        } else {
            "a failback"
        });
        if vm.disk != other.disk
            && !facts.unsaved.contains_key(&other.image)
            && !facts.unsaved.contains_key(&vm.image)
        {
            self.recorder.fail(
                "planned failovers and failbacks lose nothing",
                format!("{:?} follows {:?}", vm.disk, other.disk),
            );
        }
    }

    pub(super) fn judge_removal(&self, vm: &Instance) {
        if self.vms.year.is_none()
            && self.vms.standbys.as_ref().is_some_and(|facts| !facts.lock().is_replacing)
            && vm.side != Side::Idle
            && !self.is_backed_up(vm)
            && !self.vms.facts().unsaved.contains_key(&vm.image)
        {
            self.recorder.fail(KEPT, format!("{} is removed with {:?}", vm.name, vm.disk));
        }
    }
}

#[async_trait]
impl StandbyHost for Host {
    fn standby_disk(&self, path: &Path) -> Arc<dyn DiskAccess> {
        let vms = Arc::clone(&self.vms);
        let recorder = Arc::clone(&self.recorder);
        Arc::new(StandbyFile { vms, recorder, path: path.to_owned() })
    }

    fn create_overlay(&self, stem: &Path, parent: &Path) -> Result<PathBuf, DiskError> {
        std::fs::copy(parent, stem).expect("copied");
        Ok(stem.to_owned())
    }

    async fn hardware_fingerprint(&self, _vm: VmGuid) -> Result<String, HypervisorError> {
        Ok(String::new())
    }

    async fn request_shutdown(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        if self.vms.year.is_some() {
            self.vms.let_guest_write(self.place_of(vm)?);
        } else {
            self.instance(vm)?.write();
        }
        self.stop_vm(lease, vm).await
    }

    async fn autostart(&self, _vm: VmGuid) -> Result<Option<u16>, HypervisorError> {
        Ok(None)
    }

    async fn set_autostart(
        &self,
        lease: &Lease,
        vm: VmGuid,
        _action: Option<u16>,
    ) -> Result<(), HypervisorError> {
        self.mutate(lease, || self.place_of(vm).map(drop)).await
    }
}

#[async_trait]
impl BootTest for Host {
    fn boot_obstacle(&self, _check: &BootCheck) -> Option<&'static str> {
        None
    }

    async fn boot_vm(
        &self,
        lease: &Lease,
        vm: VmGuid,
        _check: &BootCheck,
    ) -> Result<BootReport, HypervisorError> {
        self.start_vm(lease, vm).await?;
        if self.vms.year.is_none() {
            self.instance(vm)?.write();
            self.recorder.reach("a standby was tested");
        }

        let evidence = self.vms.boots_in_time().then_some(BootEvidence::Heartbeat);
        Ok(BootReport { evidence, ..BootReport::default() })
    }

    async fn save_screenshot(&self, _vm: VmGuid, _stem: &Path) -> Option<PathBuf> {
        None
    }
}

struct StandbyFile {
    vms: Arc<Vms>,
    recorder: Arc<Recorder>,
    path: PathBuf,
}

impl DiskAccess for StandbyFile {
    fn read(&self) -> Result<Box<dyn ReadDisk>, DiskError> {
        let blocks = Image::read(&self.path).map_err(|_| missing(&self.path))?.blocks;
        let info = DiskInfo::raw(size(blocks.len()));
        Ok(Box::new(OpenDisk::new(self.path.clone(), info, blocks)))
    }

    fn write(&self) -> Result<Box<dyn NewDisk>, DiskError> {
        let path = self.path.as_path();
        if self.vms.instances.lock().iter().any(|it| it.image == path && it.host.is_some()) {
            self.recorder.fail(
                "a standby holds the old point or the new one",
                "it is updated while it can be started".into(),
            );
        }
        let mut facts = self.vms.facts();
        let image = Image::read(path).expect("a standby has its disk");
        let is_saved = self.vms.checkpoints.lock().values().any(|it| it.disk == image.blocks);
        match facts.unsaved.remove(path).filter(|_| !is_saved) {
            Some(vm) if facts.may_have_ordered(vm, StandbyOperation::Resync) => {
                self.recorder.reach("a changed standby was resynced");
            }
            Some(_) => self.recorder.fail(KEPT, format!("{} is updated", path.display())),
            None => {}
        }
        Ok(Box::new(UpdatedDisk {
            path: path.to_owned(),
            image,
            tears: std::mem::take(&mut facts.tears).then(|| self.recorder.clone()),
        }))
    }

    fn check(&self) -> Result<Soundness, DiskError> {
        self.read().map(|_| Soundness::Sound)
    }

    fn growth(&self, _data: &RangeSet, _zeros: &RangeSet) -> Result<FileGrowth, DiskError> {
        Ok(FileGrowth { file: self.path.clone(), bytes: 0 })
    }
}

struct UpdatedDisk {
    path: PathBuf,
    image: Image,
    tears: Option<Arc<Recorder>>,
}

impl NewDisk for UpdatedDisk {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let first =
            (0..self.image.blocks.len()).find(|it| offset_of(*it) == offset).expect("a block");
        for (block, chunk) in (first..).zip(bytes.chunks(CHUNK_SIZE as usize)) {
            self.image.blocks[block] = content_of(chunk);
            self.image.write(&self.path).expect("written");
            if let Some(recorder) = &self.tears {
                recorder.reach("an update was torn");
                return Err(DiskError::Io {
                    path: self.path.clone(),
                    op: "write",
                    source: io::ErrorKind::StorageFull.into(),
                });
            }
        }
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), DiskError> {
        Ok(())
    }
}
