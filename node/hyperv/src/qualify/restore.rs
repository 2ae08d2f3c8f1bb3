//! Tests of restores: the definition of a backup checkpoint is imported, with new disks.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_disk::{DiskError, DiskInfo, RangeSet, ReadDisk};
use outrider_export::hydration::HydrationSource;
use outrider_export::iscsi::LogicalUnit;
use outrider_hypervisor::config::HyperVConfig;
use outrider_hypervisor::{
    BackupSource, Checkpoint, HostInventory, InstantRecovery, NetworkMapping, NewVm, OriginalVm,
    PlannedVms, RestoreTarget, RestoredCheckpoint, TrialDepth, new_child,
};
use outrider_proto::ids::{DiskId, VmGuid};
use outrider_proto::manifest::{DiskManifest, ImageFormat, Machine};

use super::guest;
use super::security::STATIC_ADDRESS;
use super::{Answer, Failure, QUALIFICATION_PREFIX, Qualification, blocking};
use crate::HyperV;
use crate::backup::user_checkpoints::USER_CHECKPOINT;
use crate::instant_recovery::DiskToServe;
use crate::provider::poll;

const DEFINITION: &str = "Virtual Machines";
const CHECKPOINTS: &str = "Snapshots";

/// What a backup keeps of a VM besides its disks.
pub(super) struct Definition {
    vm: VmGuid,
    /// Copies of its files.
    folder: PathBuf,
    /// Name of the `.vmcx` file.
    file: String,
    pub(super) machine: Machine,
    slots: Vec<String>,
    checkpoints: Vec<Checkpoint>,
}

impl Qualification {
    /// Removes the VM.
    pub(super) async fn test_restores(&self, vm: VmGuid) {
        let definition = self.capture(&self.hyperv, vm, "10").await;
        let captured = || definition.as_ref().map_err(Failure::clone);
        self.test("restore", async { self.restore_copy(captured()?).await }).await;
        self.test("restore-checkpoints", async { self.restore_checkpoints(captured()?).await })
            .await;
        self.test(
            "instant-recovery",
            self.observed_as("instant-recovery", async {
                self.instant_recovery(captured()?).await
            }),
        )
        .await;
        let exporting = self.hyperv.clone().with_config(HyperVConfig { export_definition: true });
        let exported = self.step("export", self.capture(&exporting, vm, "11")).await;
        let keep_guid = async {
            self.remove_vm(vm).await?;
            self.restore_guid(captured()?, "6").await
        };
        self.test("keep-guid", keep_guid).await;
        let exported =
            exported.as_ref().ok_or_else(|| Failure::not_tested("no definition was exported"));
        self.test("keep-guid-export", async { self.restore_guid(exported?, "7").await }).await;
    }

    /// Copies the definition of a new checkpoint into the folder `name`.
    pub(super) async fn capture(
        &self,
        hyperv: &HyperV,
        vm: VmGuid,
        name: &str,
    ) -> Answer<Definition> {
        let checkpoint = self.checkpoint(hyperv, vm).await?;
        let folder = self.folder.join(name);
        let captured = async {
            let checkpoints = hyperv
                .tree_at(vm, &checkpoint)
                .await?
                .all
                .into_iter()
                .map(|own| own.checkpoint)
                .collect::<Vec<_>>();
            let file =
                self.observed(copy_definitions(hyperv, &checkpoint, &checkpoints, &folder)).await?;
            let slots = self.disks(&checkpoint).await?.into_iter().map(|disk| disk.slot).collect();
            Ok(Definition {
                vm,
                folder,
                file,
                machine: hyperv.machine(&checkpoint).await?,
                slots,
                checkpoints,
            })
        };
        let captured = captured.await;
        self.discard(vm, &checkpoint).await?;
        captured
    }

    /// Writes the files of a restore into the folder `name`.
    pub(super) async fn prepare(&self, definition: &Definition, name: &str) -> Answer<NewVm> {
        let folder = self.folder.join(name);
        let (from, to) = (definition.folder.clone(), folder.clone());
        self.local(move || {
            guest::create_disks(&to, &[])?;
            for part in [DEFINITION, CHECKPOINTS] {
                let files = std::fs::read_dir(from.join(part))?.map(|entry| Ok(entry?.path()));
                copy_files(&files.collect::<Answer<Vec<_>>>()?, &to.join(part))?;
            }
            Ok(())
        })
        .await?;
        Ok(NewVm {
            definition: folder.join(DEFINITION).join(&definition.file),
            machine: definition.machine.clone(),
            name: format!("{QUALIFICATION_PREFIX} {name}"),
            original: Some(OriginalVm {
                guid: definition.vm,
                ran_here: true,
                is_running: false,
                is_duplicated: false,
            }),
            disks: definition.slots.iter().cloned().zip(guest::disk_paths(&folder)).collect(),
            networks: NetworkMapping::default(),
            folder,
            ..NewVm::default()
        })
    }

    /// The steps of a restore job.
    pub(super) async fn restore(&self, new: &NewVm) -> Answer<VmGuid> {
        self.hyperv.validate_hardware(&self.lease, new, TrialDepth::Validate).await?;
        self.hyperv.check_definition(&self.lease, new).await?;
        self.hyperv.rehearse_vm(&self.lease, new).await?;
        self.define_restored(new).await
    }

    async fn define_restored(&self, new: &NewVm) -> Answer<VmGuid> {
        let defined = self.hyperv.define_vm(&self.lease, new).await?;

        // The tests leave a checkpoint out, and copy a static address, on purpose.
        let is_intended = |text: &str| {
            text.contains("was not restored: the VM has") || text.contains(STATIC_ADDRESS)
        };
        self.warn(defined.adjustments.into_iter().filter(|text| !is_intended(text)));
        Ok(defined.vm)
    }

    async fn restore_copy(&self, definition: &Definition) -> Answer {
        let copy = self.restore(&self.prepare(definition, "3").await?).await?;
        self.hyperv.start(&self.lease, copy).await?;
        self.snapshot_after(copy, 0).await?;
        self.remove_vm(copy).await.map(|()| String::new())
    }

    async fn restore_checkpoints(&self, definition: &Definition) -> Answer {
        let [own] = definition.checkpoints.as_slice() else {
            return Err(Failure::not_tested("the test VM has no checkpoint of its own"));
        };
        let mut new = self.prepare(definition, "4").await?;
        new.checkpoints = Some(new.folder.join(CHECKPOINTS));
        new.restored_checkpoints = vec![RestoredCheckpoint {
            id: own.id.0,
            name: own.name.clone(),
            disks: new.disks.clone(),
        }];
        for (_, path) in &mut new.disks {
            let (parent, child) = (path.clone(), path.with_extension("avhdx"));
            *path = child.clone();
            self.local(move || Ok(new_child(&child, &parent)?.finish()?)).await?;
        }
        let copy = self.restore(&new).await?;
        let count = self.hyperv.settings_by_type(copy, USER_CHECKPOINT).await?.len();
        self.remove_vm(copy).await?;
        match count {
            1 => Ok(String::new()),
            _ => Err(Failure::DataLoss(format!(
                "the restore succeeded, and the VM has {count} checkpoints instead of 1"
            ))),
        }
    }

    async fn restore_guid(&self, definition: &Definition, name: &str) -> Answer {
        let restored = self
            .restore(&NewVm { keep_guid: true, ..self.prepare(definition, name).await? })
            .await?;
        self.remove_vm(restored).await?;
        match restored == definition.vm {
            true => Ok(String::new()),
            false => Err(Failure::Differs(format!("the VM got the new GUID {restored}"))),
        }
    }

    async fn instant_recovery(&self, definition: &Definition) -> Answer {
        let (hyperv, lease) = (&self.hyperv, &self.lease);
        let mut new = NewVm { exported: true, ..self.prepare(definition, "5").await? };
        let mut served = Vec::new();
        for (slot, path) in &mut new.disks {
            let source = path.clone();
            let source = blocking(move || Ok(outrider_disk::open_disk(source)?)).await?;
            *path = path.with_extension("1.vhdx");
            served.push(DiskToServe {
                image: path.clone(),
                create: Some((manifest(slot), false)),
                source: Arc::new(FileSource(source)),
            });
        }
        hyperv.serve(lease, &new.folder, served).await?;
        let vm = self.define_restored(&new).await?;
        hyperv.attach(lease, vm).await?;
        hyperv.start(lease, vm).await?;
        let disk = hyperv.served_disks(lease).await?.swap_remove(0);
        let boots = || {
            let disk = disk.clone();
            blocking(move || {
                // Sector 1 counts the boots.
                let mut sector = [0; 512];
                disk.read(512, &mut sector)?;
                Ok((sector[0] > 0).then_some(()))
            })
        };
        poll(self.patience(), boots)
            .await?
            .ok_or_else(|| Failure::error("the guest's write did not arrive"))?;
        hyperv.turn_off(lease, vm).await?;
        hyperv.hydrate(lease, vm, &|_| {}).await?;
        hyperv.end_export(lease).await?;
        let snapshot = self.snapshot(vm).await?;
        let has_files =
            hyperv.vm(vm).await?.vm.disks.iter().all(|disk| disk.uncapturable.is_none());
        self.remove_vm(vm).await?;
        match has_files && snapshot.content.boots() > 0 {
            true => Ok(String::new()),
            false => Err(Failure::DataLoss("the VM's disk files lack the guest's write".into())),
        }
    }
}

/// Returns the name of the VM's definition file.
async fn copy_definitions(
    hyperv: &HyperV,
    checkpoint: &Checkpoint,
    own: &[Checkpoint],
    folder: &Path,
) -> Answer {
    let files = hyperv.checkpoint_config(checkpoint).await?;
    let definition = files
        .iter()
        .find(|file| hyperv.is_definition(file))
        .ok_or_else(|| Failure::error("the checkpoint has no definition file"))?;
    let is_exported =
        definition.ancestors().any(|folder| folder.ends_with(checkpoint.id.to_string()));
    if hyperv.config.export_definition && !is_exported {
        return Err(Failure::error(
            "the export failed, or left no definition; the log has the reason",
        ));
    }
    let name = definition.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut of_own = Vec::new();
    for checkpoint in own {
        of_own.extend(hyperv.checkpoint_config(checkpoint).await?);
    }
    let folder = folder.to_owned();
    blocking(move || {
        copy_files(&files, &folder.join(DEFINITION))?;
        copy_files(&of_own, &folder.join(CHECKPOINTS))?;
        Ok(name)
    })
    .await
}

fn copy_files(files: &[PathBuf], folder: &Path) -> Answer<()> {
    std::fs::create_dir_all(folder)?;
    for file in files {
        std::fs::copy(file, folder.join(file.file_name().unwrap_or_default()))
            .map_err(|error| Failure::error(format!("{}: {error}", file.display())))?;
    }
    Ok(())
}

fn manifest(slot: &str) -> DiskManifest {
    DiskManifest {
        disk_id: DiskId(uuid::Uuid::nil()),
        slot: slot.into(),
        file_name: String::new(),
        size: guest::DISK_SIZE,
        logical_sector: 512,
        physical_sector: 512,
        block_size: guest::BLOCK_SIZE,
        fixed: false,
        layers: Vec::new(),
        excluded: Vec::new(),
        format: ImageFormat::Vhdx,
    }
}

/// A disk file in the place of a recovery point.
struct FileSource(Box<dyn ReadDisk>);

impl ReadDisk for FileSource {
    fn info(&self) -> &DiskInfo {
        self.0.info()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.0.read_at(offset, buf)
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        self.0.allocated()
    }
}

impl HydrationSource for FileSource {
    fn is_hole(&self, _range: std::ops::Range<u64>) -> bool {
        false
    }
}
