//! Manifests: the description of a recovery point.
//!
//! A manifest is a record of kind page. Its clear bytes are [`Links::Manifest`], so that trees can
//! be walked without a key. Its sealed bytes are a version (16 bits), the [`Manifest`] in postcard
//! encoding and, from version 2 on, numbered sections. Readers skip sections that they do not know
//! (docs/internals/formats/records.md lists them).

mod at_checkpoint;
mod checkpoints;
mod format;
mod machine;
mod sections;
mod stream;

pub use at_checkpoint::CheckpointLookupError;
pub use checkpoints::{CheckpointFacts, CheckpointTree, FormerDisk, FrozenLayer, SavedCheckpoint};
pub use format::{ImageFormat, UnknownFormat};
pub use machine::{
    ClusterGroup, Guardian, GuardianKeys, Hardware, Image, Machine, MountedData, Nic,
    RecordedMount, Security, Switch,
};

use serde::{Deserialize, Serialize};

use crate::ids::{CheckpointId, ChunkId, DiskId, JobId, PointId, VmIncarnation, VmKey};
use crate::model::OmittedDisk;
use crate::page::{Link, Links, root_level};
use crate::record::{Kind, Record};
use crate::rpc::DiskIdentity;
use crate::seal::{SealError, Sealer};
use crate::wire::{DecodeError, Put, Reader};
use crate::workload::PointContent;
pub use stream::{StreamManifest, StreamTreeBuilder};

/// Version of the sealed body, unless the manifest needs a later one.
pub const MANIFEST_VERSION: u16 = 2;
/// The version without sections.
const FIRST_VERSION: u16 = 1;
/// The version with [`CheckpointTree::former`] disks. The trees of these disks are among the clear links, so
/// a release that skipped their section would report the manifest as damaged.
const VERSION_WITH_FORMER: u16 = 3;
/// The version with a [`Manifest::stream`], for the same reason.
const VERSION_WITH_STREAM: u16 = 4;
/// The version with [`StreamManifest::earlier`] files, for the same reason.
const VERSION_WITH_FILES: u16 = 5;
/// The version with a configuration file that is a [tree](ConfigFile::tree), for the same reason.
const VERSION_WITH_CONFIG_TREES: u16 = 6;

/// The content of a recovery point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The point.
    pub point: PointId,
    /// The job that made it.
    pub job: JobId,
    /// The VM.
    pub vm: VmKey,
    /// Name of the VM at that time, for display only.
    pub vm_name: String,
    /// Incarnation of the VM's disks.
    pub incarnation: VmIncarnation,
    /// The checkpoint that was read.
    pub checkpoint: CheckpointId,
    /// When the checkpoint was made, milliseconds since the Unix epoch.
    pub taken_unix_ms: u64,
    /// Chunk size of all trees, bytes.
    pub chunk_size: u32,
    /// Consistency that the backup reached (text form of the RPC enum, e.g. `APPLICATION`).
    pub consistency: String,
    /// Reasons shown with the point.
    pub reasons: Vec<String>,
    /// The backup relied on change tracking after a host crash, and this has not been verified yet.
    pub tracking_unproven: bool,
    /// Configuration files of the VM at the checkpoint.
    pub config: Vec<ConfigFile>,
    /// The disks, in slot order.
    pub disks: Vec<DiskManifest>,
    /// The VM's settings other than its disks (section 1).
    #[serde(skip)]
    pub machine: Machine,
    /// The user checkpoints of the VM (section 2).
    #[serde(skip)]
    pub tree: CheckpointTree,
    /// Disks of the VM that the point lacks (section 6). Manifests of 0.1.0 name them only in
    /// the reasons: see [`OmittedDisk::resolve`].
    #[serde(skip)]
    pub omitted: Vec<OmittedDisk>,
    /// What the point holds (section 7).
    #[serde(skip)]
    pub content: PointContent,
    /// For each disk, the agent's record of its history and of the rolling comparison, as JSON
    /// (section 8). Only the next backup reads it.
    #[serde(skip)]
    pub tracking: Vec<(DiskId, String)>,
    /// Disks that an operator leaves out of the VM's backups (section 10).
    #[serde(skip)]
    pub excluded_disks: Vec<ExcludedDisk>,
    /// The private keys of guardians of the VM's virtual TPM, if its group keeps them (section 11).
    #[serde(skip)]
    pub guardian_keys: Vec<GuardianKeys>,
    /// What the point of a stream has instead of disks (section 12).
    #[serde(skip)]
    pub stream: Option<StreamManifest>,
    /// Set if the point is no backup, but the state that a restore has discarded (section 23).
    #[serde(skip)]
    pub way_back: Option<WayBackMark>,
}

/// Marks a point as the way back from a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WayBackMark {
    /// The job of the restore.
    pub restore: JobId,
    /// Whether the guest was halted. Otherwise it has written more before the restore.
    pub is_halted: bool,
    /// Whether the operator has asked to hold the point.
    pub is_held: bool,
}

/// A disk that a recovery point leaves out on purpose.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExcludedDisk {
    /// The disk's VirtualDiskId.
    pub disk_id: DiskId,
    /// Where it was attached.
    pub slot: String,
    /// Guest-visible size, bytes.
    pub size: u64,
}

/// A file of the VM's configuration (`.vmcx`, `.vmrs`, `.vmgs`), stored as chunks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigFile {
    /// File name without folders.
    pub name: String,
    /// Length, bytes.
    pub size: u64,
    /// Its chunks in order: `chunk_size` bytes each, except for a shorter last one. A file with
    /// more chunks than a manifest can list has only the root of its [tree](Self::tree) here.
    pub chunks: Vec<ChunkId>,
}

impl ConfigFile {
    /// The tree of a file that is stored like a disk: it has several chunks, but a single id.
    #[must_use]
    pub fn tree(&self, chunk_size: u32) -> Option<Layer> {
        match self.chunks[..] {
            [root] if self.size > chunk_size.into() => {
                Some(Layer { root_level: root_level(self.size, chunk_size), root })
            }
            _ => None,
        }
    }

    /// The level of the records that [`Self::chunks`] names.
    fn link_level(&self, chunk_size: u32) -> u8 {
        self.tree(chunk_size).map_or(0, |tree| tree.root_level)
    }
}

/// A disk of a recovery point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskManifest {
    /// The disk's VirtualDiskId.
    pub disk_id: DiskId,
    /// Stable suffix of the settings' InstanceID (controller/location).
    pub slot: String,
    /// File name of the disk at that time: the name of the base image, without folders.
    pub file_name: String,
    /// Guest-visible size, bytes.
    pub size: u64,
    /// Logical sector size, bytes: 512 or 4096.
    pub logical_sector: u32,
    /// Physical sector size, bytes: 512 or 4096.
    pub physical_sector: u32,
    /// Block size of the image, bytes. A restore uses the same size.
    pub block_size: u32,
    /// Whether the image had a fixed size.
    pub fixed: bool,
    /// The disk at each checkpoint of [`Manifest::tree`] that has it, ancestors first, followed by
    /// the disk at the point itself. Each layer is the whole disk at that moment. Layers share
    /// unchanged pages, so each one takes up only the space of its differences.
    pub layers: Vec<Layer>,
    /// Ranges that the policy excludes, as (offset, length). They are restored as zeros and ignored
    /// in comparisons.
    pub excluded: Vec<(u64, u64)>,
    /// Format of the image, which a restore uses again (section 3).
    #[serde(skip)]
    pub format: ImageFormat,
}

/// The chunk tree of one layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    /// Level of the root page.
    pub root_level: u8,
    /// Id of the root page; [`ChunkId::HOLE`] if the layer is all zeros.
    pub root: ChunkId,
}

/// Bytes that are not a valid manifest.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// The record could not be opened.
    #[error("manifest {0:?} cannot be opened")]
    Seal(ChunkId, #[source] SealError),
    /// Its clear links are malformed.
    #[error("manifest has malformed links")]
    Links(#[source] DecodeError),
    /// The sealed body is malformed.
    #[error("manifest {id:?} has a malformed body: {detail}")]
    Body {
        /// Id of the manifest.
        id: ChunkId,
        /// Description of the problem.
        detail: String,
    },
}

impl Manifest {
    /// The manifest of a point that has no content yet, and no definition of a VM.
    #[must_use]
    pub fn empty(point: PointId, job: JobId, vm: VmKey, vm_name: String, chunk_size: u32) -> Self {
        Self {
            point,
            job,
            vm,
            vm_name,
            incarnation: VmIncarnation(1),
            checkpoint: CheckpointId::from_bytes([0; 16]),
            taken_unix_ms: 0,
            chunk_size,
            consistency: String::new(),
            reasons: Vec::new(),
            tracking_unproven: false,
            config: Vec::new(),
            disks: Vec::new(),
            machine: Machine::default(),
            tree: CheckpointTree::default(),
            omitted: Vec::new(),
            content: Default::default(),
            tracking: Vec::new(),
            excluded_disks: Vec::new(),
            guardian_keys: Vec::new(),
            way_back: None,
            stream: None,
        }
    }

    /// The disks as the catalogue lists them. A stream counts as one.
    pub fn listed_disks(&self) -> impl Iterator<Item = DiskIdentity> {
        let disks = self.disks.iter().map(|disk| (disk.disk_id, disk.size, &disk.slot));
        let all = disks
            .chain(self.stream.iter().map(|stream| (stream.id, stream.size, &stream.file_name)));
        all.map(|(id, size_bytes, slot)| DiskIdentity {
            disk_id: id.to_string(),
            size_bytes,
            slot: slot.clone(),
        })
    }

    /// The configuration files of the VM and of its checkpoints.
    fn config_files(&self) -> impl Iterator<Item = &ConfigFile> {
        let of_checkpoints = self.tree.checkpoints.iter().flat_map(|checkpoint| &checkpoint.config);
        self.config.iter().chain(of_checkpoints)
    }

    /// The links that storage nodes can read.
    #[must_use]
    pub fn links(&self) -> Links {
        let former = self.tree.former.iter().map(|f| &f.disk);
        let config = self.config_files().flat_map(|file| {
            let level = file.link_level(self.chunk_size);
            file.chunks.iter().map(move |&id| Link { level, id })
        });
        let trees = self
            .disks
            .iter()
            .chain(former)
            .flat_map(|d| &d.layers)
            .copied()
            .chain(self.stream.iter().flat_map(StreamManifest::files).map(|file| file.tree))
            .map(|l| Link { level: l.root_level, id: l.root });
        Links::Manifest(config.chain(trees).filter(|l| !l.id.is_hole()).collect())
    }

    /// The ids of [`Self::links`] with their levels, and holes, for a copy under other keys.
    pub fn links_mut(&mut self) -> impl Iterator<Item = (u8, &mut ChunkId)> {
        let of_checkpoints = self.tree.checkpoints.iter_mut().flat_map(|c| &mut c.config);
        let chunk_size = self.chunk_size;
        let config = self.config.iter_mut().chain(of_checkpoints).flat_map(move |file| {
            let level = file.link_level(chunk_size);
            file.chunks.iter_mut().map(move |id| (level, id))
        });
        let former = self.tree.former.iter_mut().map(|f| &mut f.disk);
        let layers = self.disks.iter_mut().chain(former).flat_map(|d| &mut d.layers);
        let layers = layers.chain(self.stream.iter_mut().flat_map(|stream| {
            stream.earlier.iter_mut().map(|file| &mut file.tree).chain([&mut stream.tree])
        }));
        config.chain(layers.map(|l| (l.root_level, &mut l.root)))
    }

    /// Seals the manifest. The record's id is the manifest's id.
    ///
    /// # Errors
    /// [`ManifestError`] when it is too large or cannot be sealed.
    pub fn seal(&self, sealer: &Sealer) -> Result<Record, ManifestError> {
        let clear = self.links().encode();
        let has_config_tree = self.config_files().any(|file| file.tree(self.chunk_size).is_some());
        let mut body = Vec::new();
        body.put_u16(match &self.stream {
            _ if has_config_tree => VERSION_WITH_CONFIG_TREES,
            Some(stream) if !stream.earlier.is_empty() => VERSION_WITH_FILES,
            Some(_) => VERSION_WITH_STREAM,
            None if self.tree.former.is_empty() => MANIFEST_VERSION,
            None => VERSION_WITH_FORMER,
        });
        let failed = |e: sections::EncodeError| ManifestError::Body {
            id: ChunkId::HOLE,
            detail: e.to_string(),
        };
        postcard::to_extend(self, &mut body).map_err(failed)?;
        let sections = sections::of(self).map_err(failed)?;
        postcard::to_extend(&sections, &mut body).map_err(failed)?;
        let id = sealer.id_of(Kind::Page, &clear, &body);
        sealer.seal(Kind::Page, id, &clear, &body).map_err(|e| ManifestError::Seal(id, e))
    }

    /// Opens a manifest record and checks its sizes, its levels, and that its content matches its
    /// clear links.
    ///
    /// # Errors
    /// [`ManifestError`].
    pub fn open(sealer: &Sealer, record: &Record) -> Result<Self, ManifestError> {
        let id = record.id();
        let plain = sealer.open(record).map_err(|e| ManifestError::Seal(id, e))?;
        let body = |detail: String| ManifestError::Body { id, detail };
        let mut r = Reader::new("manifest body", &plain);
        let version = r.u16().map_err(|e| body(e.to_string()))?;
        if !(FIRST_VERSION..=VERSION_WITH_CONFIG_TREES).contains(&version) {
            return Err(body(format!(
                "version {version}, this release reads 1 to {VERSION_WITH_CONFIG_TREES}: upgrade"
            )));
        }
        let (mut manifest, rest): (Self, &[u8]) =
            postcard::take_from_bytes(r.rest()).map_err(|e| body(e.to_string()))?;
        if version > FIRST_VERSION {
            sections::read(&mut manifest, rest).map_err(|e| body(e.to_string()))?;
        }
        if !manifest.chunk_size.is_power_of_two()
            || !(64 << 10..=4 << 20).contains(&manifest.chunk_size)
        {
            return Err(body(format!("chunk size {}", manifest.chunk_size)));
        }
        let former = manifest.tree.former.iter().map(|f| &f.disk);
        for disk in manifest.disks.iter().chain(former) {
            let expected = root_level(disk.size, manifest.chunk_size);
            if disk.size > 64 << 40 || disk.layers.is_empty() {
                return Err(body(format!("disk {} of {} bytes", disk.slot, disk.size)));
            }
            if disk.layers.iter().any(|l| l.root_level != expected) {
                return Err(body(format!("disk {} has a tree of the wrong height", disk.slot)));
            }
        }
        if let Some(file) = manifest.config_files().find(|file| file.size > 64 << 40) {
            return Err(body(format!("file {} of {} bytes", file.name, file.size)));
        }
        manifest.tree.check(&manifest.disks).map_err(|e| body(e.to_string()))?;
        let links = Links::decode(record.clear()).map_err(ManifestError::Links)?;
        if links != manifest.links() {
            return Err(body("links in clear differ from the sealed trees".into()));
        }
        Ok(manifest)
    }
}
