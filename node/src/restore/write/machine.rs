//! Makes whole disks or a VM of the point of a machine, by writing each volume back to its place.
//!
//! A guest wrote the point, so nothing in it may name a file, a device or a network of this host.

mod fallback_loader;

use std::path::Path;
use std::sync::Arc;

use outrider_disk::DiskError;
use outrider_hypervisor::NewDisk;
use outrider_hypervisor::layout::{
    CIPHERTEXT_SUFFIX, DiskLayout, LAYOUT_FILE, METADATA_FILE, MachineLayout, SourceMap,
};
use outrider_proto::ids::{ChunkId, DiskId};
use outrider_proto::manifest::{
    CheckpointTree, ConfigFile, DiskManifest, Hardware, ImageFormat, Machine, Manifest, Nic, Switch,
};
use parking_lot::Mutex;

use self::fallback_loader::SystemPartition;
use crate::job::JobError;
use crate::pipeline::PoolError;
use crate::restore::request::RestoreRequest;
use crate::restore::without_vm::export;
use crate::restore::write::disk::{self, PartialFileGuard, WriteOptions};
use crate::restore::{RestoreError, RestoreReader, fetch_manifest};

const MAX_LAYOUT_BYTES: u64 = 1 << 20;
/// A kernel reports a little less memory than its machine has.
const MEMORY_STEP_BYTES: u64 = 256 << 20;
const MAX_MEMORY_BYTES: u64 = 1 << 40;
const MAX_PROCESSORS: u32 = 64;
const BLOCK_BYTES: u32 = 32 << 20;

/// The recovery point of a machine, with the layout of its disks.
pub struct MachinePoint {
    manifest: Manifest,
    layout: MachineLayout,
}

impl MachinePoint {
    pub(crate) async fn open(
        reader: &RestoreReader,
        request: &RestoreRequest,
    ) -> Result<Self, JobError> {
        let manifest = fetch_manifest(reader, request.source.manifest).await?;
        let why = match Self::of(reader, &manifest).await {
            Ok(Some(machine)) => return Ok(machine),
            Ok(None) => {
                "it has no layout of its disks; `outrider export` writes its volumes".into()
            }
            Err(error @ RestoreError::Layout(_)) => error.to_string(),
            Err(error) => return Err(error.into()),
        };
        let point = request.source.point;
        let message = format!("no VM can be created from recovery point {point}: {why}");
        Err(JobError::HostUnsuitable(message))
    }

    /// `None` if the point has no layout.
    ///
    /// # Errors
    /// [`RestoreError`].
    pub async fn of(
        reader: &RestoreReader,
        manifest: &Manifest,
    ) -> Result<Option<Self>, RestoreError> {
        let file = config_file(manifest, LAYOUT_FILE).filter(|file| {
            file.size <= MAX_LAYOUT_BYTES
                && file.chunks.len() as u64 == file.size.div_ceil(manifest.chunk_size.into())
        });
        let Some(file) = file else { return Ok(None) };
        let size_of = |source: Option<&str>| match source {
            Some(slot) => Some(manifest.disks.iter().find(|volume| volume.slot == slot)?.size),
            None => Some(config_file(manifest, METADATA_FILE)?.size),
        };
        let layout =
            MachineLayout::parse(&export::read_config(reader, file, manifest.chunk_size).await?)
                .and_then(|layout| layout.check(size_of).map(|()| layout))
                .map_err(RestoreError::Layout)?;
        Ok(Some(Self { manifest: manifest.clone(), layout }))
    }

    /// The whole disks, which have no layers, and then the volumes that have no place on them.
    #[must_use]
    pub fn disks(&self) -> Vec<DiskManifest> {
        let named = |disk: &DiskLayout| DiskManifest {
            file_name: disk.name.rsplit(['/', '\\']).next().unwrap_or_default().to_owned(),
            ..whole_disk(disk)
        };
        let separate = self.manifest.disks.iter().filter(|volume| !self.is_placed(volume));
        self.layout.disks.iter().map(named).chain(separate.cloned()).collect()
    }

    /// How these disks differ from those that the machine had.
    #[must_use]
    pub fn differences(&self) -> Vec<String> {
        let separate = self.manifest.disks.iter().filter(|volume| !self.is_placed(volume));
        let mut all: Vec<String> = separate
            .map(|volume| {
                format!(
                    "volume {:?} is a disk of its own: mount it by its UUID; on bare metal, \
                     write it to its device with `outrider disk write` before the first boot",
                    volume.slot
                )
            })
            .collect();
        if self.layout.disks.len() > 1 {
            all.push(format!(
                "if any of the disks {:?} share a volume group, restore all of those, also one \
                 that has survived: copy its newer files off it first",
                Vec::from_iter(self.layout.disks.iter().map(|disk| &disk.name))
            ));
        }
        if !self.layout.empty.is_empty() {
            all.push(format!(
                "these come back empty, and the system may wait for them at boot: {:?}",
                self.layout.empty
            ));
        }
        if !self.layout.invalid_volumes.is_empty() {
            all.push(format!(
                "the thin pools and LVM snapshots {:?} lose their content: note their volumes \
                 (`lvs`), remove them with `lvremove -ff`, create pools and thin volumes again, \
                 and fill each volume with `outrider disk write --disk MOUNT_POINT`",
                self.layout.invalid_volumes
            ));
        }
        if !self.layout.missing_mounts.is_empty() {
            all.push(format!(
                "the system stops at boot without {:?}, which the point lacks: mount its root, and \
                 remove those lines from /etc/fstab, or make file systems with their UUIDs \
                 (`mkfs.ext4 -U UUID DEVICE`, `mkfs.xfs -m uuid=UUID DEVICE`)",
                self.layout.missing_mounts
            ));
        }
        for array in &self.layout.arrays {
            let name = &array.device.name;
            let members = &array.geometry.members;
            let mut disks = Vec::from_iter(members.iter().map(|member| &member.disk));
            disks.dedup();
            let has_parity = members.iter().any(|member| member.chunks.contains(&None));
            all.push(format!(
                "RAID {name:?} lies on {disks:?}: restore all, and attach none of its old disks{}",
                if has_parity { "; it rebuilds its parity at the first start" } else { "" }
            ));
        }
        if self.placed_volumes().any(|volume| volume.slot.ends_with(CIPHERTEXT_SUFFIX)) {
            all.push("encrypted volumes need a passphrase from the time of the backup".into());
        }
        if self.layout.is_uefi {
            let lost = "UEFI boot entries are lost: the firmware starts EFI/BOOT/BOOTX64.EFI";
            all.push(format!("{lost}; if that is missing, the installed loader is copied there"));
        }
        all
    }

    /// What is fetched for these disks of a point, as [`disk::counted`] takes it.
    pub(crate) fn sources(
        machine: Option<&Self>,
        disks: &[DiskManifest],
    ) -> Vec<(DiskManifest, Option<ChunkId>)> {
        let mut all = disks.to_vec();
        if let Some(Self { manifest, layout }) = machine {
            for disk in
                layout.disks.iter().filter(|own| disks.iter().any(|disk| disk.slot == own.name))
            {
                let has = |slot: &str| !layout.part_on(&disk.name, Some(slot)).is_empty();
                all.extend(manifest.disks.iter().filter(|volume| has(&volume.slot)).cloned());
            }
        }
        all.into_iter().map(|disk| (disk, None)).collect()
    }

    fn is_placed(&self, volume: &DiskManifest) -> bool {
        self.has_extents(&volume.slot)
            || self.has_extents(&format!("{}{CIPHERTEXT_SUFFIX}", volume.slot))
    }

    fn has_extents(&self, slot: &str) -> bool {
        self.layout.extents_of(Some(slot)).next().is_some()
    }

    pub(crate) fn placed_volumes(&self) -> impl Iterator<Item = &DiskManifest> {
        self.manifest.disks.iter().filter(|volume| self.has_extents(&volume.slot))
    }

    /// The manifest of the new VM. Its disks without layers are those to [assemble](Self::assemble), and
    /// its reasons tell how it differs from the machine.
    pub(crate) fn as_vm(&self, request: &RestoreRequest) -> Result<Manifest, JobError> {
        if request.keeps_guid() || request.replacement.is_some() || request.is_instant() {
            return Err(JobError::HostUnsuitable(
                "a machine is restored only as a new VM, and not instantly".into(),
            ));
        }
        let Self { manifest, layout } = self;
        let separate = manifest.disks.iter().filter(|volume| !self.is_placed(volume));
        let mut reasons = self.differences();
        reasons.extend(layout.is_uefi.then(|| "Secure Boot is off".to_owned()));
        let adapter = |name: String| Nic {
            switch: Some(Switch { id: String::new(), name: name.clone() }),
            name,
            ..Nic::default()
        };
        let mut nics: Vec<Nic> =
            request.networks.choices.iter().map(|(from, _)| adapter(from.clone())).collect();
        if nics.is_empty() {
            nics.push(Nic::default());
            reasons.push(
                "its network adapter is disconnected; `--switch lan=NETWORK` connects one".into(),
            );
        }
        let hardware = Hardware {
            memory_bytes: layout
                .memory_bytes
                .clamp(1, MAX_MEMORY_BYTES)
                .next_multiple_of(MEMORY_STEP_BYTES),
            processors: layout.processors.clamp(1, MAX_PROCESSORS),
            secure_boot: false,
        };
        Ok(Manifest {
            reasons,
            config: Vec::from_iter(config_file(manifest, LAYOUT_FILE).cloned()),
            disks: layout.disks.iter().map(whole_disk).chain(separate.cloned()).collect(),
            machine: Machine {
                generation: 1 + u32::from(layout.is_uefi),
                nics,
                hardware,
                ..Machine::default()
            },
            tree: CheckpointTree::default(),
            excluded_disks: Vec::new(),
            guardian_keys: Vec::new(),
            way_back: None,
            ..manifest.clone()
        })
    }

    /// Writes the disk in this slot to the file that `create` makes. Returns the number of bytes fetched.
    pub(crate) async fn assemble(
        &self,
        reader: &RestoreReader,
        slot: &str,
        path: &Path,
        create: impl FnOnce() -> Result<(Box<dyn NewDisk>, u64), DiskError> + Send + 'static,
    ) -> Result<u64, RestoreError> {
        let (disk, _) = reader.pool.run(create).await??;
        let guard = PartialFileGuard::new(path);
        let fetched = self.fill(reader, slot, path, disk).await?;
        guard.keep();
        Ok(fetched)
    }

    /// Like [`Self::assemble`], for a file or device that stays after a failure.
    pub(crate) async fn fill(
        &self,
        reader: &RestoreReader,
        slot: &str,
        path: &Path,
        disk: Box<dyn NewDisk>,
    ) -> Result<u64, RestoreError> {
        let layout = self.layout.disks.iter().find(|disk| disk.name == slot);
        let layout = layout.ok_or_else(|| RestoreError::NoLayers { slot: slot.to_owned() })?;
        let disk = Arc::new(Mutex::new(disk));
        let chunk_size = self.manifest.chunk_size;
        let mut fetched = 0;
        let writer_of = |source: Option<&str>| ExtentWriter {
            disk: disk.clone(),
            extents: self.layout.part_on(&layout.name, source),
        };
        let metadata =
            config_file(&self.manifest, METADATA_FILE).map_or(&[][..], |file| &file.chunks);
        for (number, id) in (0..).zip(metadata) {
            if !id.is_hole() {
                let bytes = disk::open_chunk(reader, *id).await?;
                let mut writer = writer_of(None);
                reader
                    .pool
                    .run(move || writer.write_at(number * u64::from(chunk_size), &bytes))
                    .await??;
            }
        }
        for volume in &self.manifest.disks {
            let writer = writer_of(Some(&volume.slot));
            if !writer.extents.is_empty() {
                let mut writer: Box<dyn NewDisk> = Box::new(writer);
                if self.layout.is_uefi {
                    writer = SystemPartition::around(volume, writer);
                }
                let begin = || Ok((writer, 0));
                let options = WriteOptions { is_borrowed: true, ..WriteOptions::default() };
                fetched += disk::write_rest(reader, volume, None, chunk_size, path, begin, options)
                    .await?;
            }
        }
        let disk = Arc::into_inner(disk).ok_or(PoolError)?.into_inner();
        reader.pool.run(|| disk.finish()).await??;
        Ok(fetched)
    }
}

fn config_file<'m>(manifest: &'m Manifest, name: &str) -> Option<&'m ConfigFile> {
    manifest.config.iter().find(|file| file.name == name)
}

fn whole_disk(disk: &DiskLayout) -> DiskManifest {
    DiskManifest {
        disk_id: DiskId::random(),
        slot: disk.name.clone(),
        file_name: "disk.vhdx".into(),
        size: disk.size_bytes,
        logical_sector: disk.sector_bytes,
        physical_sector: 4096,
        block_size: BLOCK_BYTES,
        fixed: false,
        layers: Vec::new(),
        excluded: Vec::new(),
        format: ImageFormat::Vhdx,
    }
}

/// Takes the bytes of one source, and writes those that belong on this disk.
struct ExtentWriter {
    disk: Arc<Mutex<Box<dyn NewDisk>>>,
    extents: SourceMap,
}

impl NewDisk for ExtentWriter {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let mut parts = self.extents.place(offset, bytes).into_iter();
        parts.try_for_each(|(at, part)| self.disk.lock().write_at(at, part))
    }

    fn finish(self: Box<Self>) -> Result<(), DiskError> {
        Ok(())
    }
}
