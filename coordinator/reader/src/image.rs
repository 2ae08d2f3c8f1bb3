//! Presents a disk image as a recovery point under keys of its own, so that it is imported like any other.
//! The image is read once to build the tree, and again when its chunks are asked for.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use async_trait::async_trait;
use outrider_disk::{DiskError, DiskFormat, DiskKind, RawDisk, ReadDisk, open_disk};
use outrider_process::runtime::blocking;
use outrider_process::secret::Secret;
use outrider_proto::frame::Presence;
use outrider_proto::ids::{
    ChunkId, DiskId, DomainId, FabricId, JobId, KeyEpoch, PointId, VmGuid, VmKey, VmRole, WriterId,
};
use outrider_proto::manifest::{DiskManifest, ImageFormat, Layer, Manifest, ManifestError};
use outrider_proto::page::{FANOUT, chunks_of, root_level};
use outrider_proto::record::{Kind, Record};
use outrider_proto::rpc;
use outrider_proto::seal::{DomainKeys, Key32, SealError, Sealer, is_zero};
use outrider_proto::source::derived_id;
use outrider_proto::workload::PointContent;
use outrider_repository::{BackendError, ReadBackend};

/// That of backups, so that they share chunks with the image.
const CHUNK_BYTES: u32 = 256 << 10;
const REALM: &str = "images";
/// How qcow2, VMDK and VDI begin.
const FOREIGN_FORMATS: [&[u8]; 4] = [b"QFI\xfb", b"KDMV", b"# Disk DescriptorFile", b"<<< "];

/// Why an image cannot be imported.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ImageError {
    #[error("{0}")]
    Disk(#[from] DiskError),
    #[error("{} is not the raw image of a disk; convert it with `qemu-img convert -O vhdx`", .0.display())]
    NotRaw(PathBuf),
    #[error("{} changed while it was read; stop what writes to it", .0.display())]
    Changed(PathBuf),
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error(transparent)]
    Manifest(#[from] ManifestError),
}

/// An image whose chunks are known.
pub struct ImagePoint {
    /// Dated by the last change of the file.
    pub point: rpc::Point,
    /// They exist only in memory.
    pub keys: Arc<DomainKeys>,
    path: PathBuf,
    disk: Arc<dyn ReadDisk>,
    sealer: Sealer,
    pages: HashMap<ChunkId, Record>,
    /// The number of each chunk on the disk.
    chunks: HashMap<ChunkId, u64>,
}

impl ImagePoint {
    /// Reads a VHDX, VHD or raw image as a point of the VM `name`. Blocks.
    pub fn read(path: &Path, name: &str, fabric: FabricId) -> Result<Self, ImageError> {
        let modified = || {
            let time = path.metadata().and_then(|file| file.modified());
            time.map_err(|source| DiskError::Io { path: path.to_owned(), op: "open", source })
        };
        let before = modified()?;
        let disk = Arc::<dyn ReadDisk>::from(open_disk(path).map_err(|error| {
            let start = RawDisk::open(path).ok().and_then(|raw| read_chunk(&raw, 0).ok());
            match start.is_some_and(|it| FOREIGN_FORMATS.iter().any(|magic| it.starts_with(magic)))
            {
                true => ImageError::NotRaw(path.to_owned()),
                false => error.into(),
            }
        })?);
        let (info, start) = (disk.info().clone(), read_chunk(&*disk, 0)?);
        let is_container = [&b"vhdxfile"[..], b"conectix"]
            .into_iter()
            .chain(FOREIGN_FORMATS)
            .any(|magic| start.starts_with(magic));
        if info.size == 0
            || !info.size.is_multiple_of(512)
            || info.format == DiskFormat::Raw && is_container
        {
            return Err(ImageError::NotRaw(path.to_owned()));
        }
        let key = || Key32(*Secret::<32>::random().expose());
        let keys = Arc::new(DomainKeys {
            domain: DomainId::random(),
            id_key: key(),
            data_keys: [(KeyEpoch(1), key())].into(),
            current: KeyEpoch(1),
        });
        let sealer = Sealer::new(keys.clone(), WriterId::of(fabric, REALM));
        let mut image = Self {
            point: rpc::Point::default(),
            keys,
            path: path.to_owned(),
            disk,
            sealer,
            pages: HashMap::new(),
            chunks: HashMap::new(),
        };
        let (layer, digest) = image.build_tree()?;
        if modified()? != before {
            return Err(ImageError::Changed(path.to_owned()));
        }
        // An import is recognized by its VM and its date, which two different images may share.
        let guid = VmGuid(derived_id(derived_id(fabric.0, name.as_bytes()), digest.as_bytes()));
        let vm = VmKey { realm: REALM.to_owned(), guid, role: VmRole::Primary };
        let taken =
            before.min(std::time::SystemTime::now()).duration_since(UNIX_EPOCH).unwrap_or_default();
        let file_name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let disk = DiskManifest {
            disk_id: DiskId(if info.disk_id.is_nil() { guid.0 } else { info.disk_id }),
            slot: file_name.clone(),
            file_name,
            size: info.size,
            logical_sector: info.logical_sector,
            physical_sector: info.physical_sector,
            block_size: info.block_size,
            fixed: info.kind == DiskKind::Fixed && info.format != DiskFormat::Raw,
            layers: vec![layer],
            excluded: Vec::new(),
            format: if info.format == DiskFormat::Vhd {
                ImageFormat::Vhd
            } else {
                ImageFormat::Vhdx
            },
        };
        let manifest = Manifest {
            taken_unix_ms: taken.as_millis() as u64,
            disks: vec![disk],
            content: PointContent::Disks("it was imported from a disk image".to_owned()),
            ..Manifest::empty(PointId(guid.0), JobId::random(), vm, name.to_owned(), CHUNK_BYTES)
        };
        let record = manifest.seal(&image.sealer)?;
        image.point = rpc::Point {
            point_id: manifest.point.to_string(),
            vm: Some((&manifest.vm).into()),
            vm_name: manifest.vm_name,
            manifest_id: record.id().to_string(),
            taken_unix_ms: manifest.taken_unix_ms,
            kind: rpc::BackupKind::Full.into(),
            ..rpc::Point::default()
        };
        image.pages.insert(record.id(), record);
        Ok(image)
    }

    /// The size of the distinct chunks that an import may have to send, before compression.
    #[must_use]
    pub fn data_bytes(&self) -> u64 {
        self.chunks.len() as u64 * u64::from(CHUNK_BYTES)
    }

    /// Also returns a hash of the content.
    fn build_tree(&mut self) -> Result<(Layer, blake3::Hash), ImageError> {
        let (size, mut digest) = (self.disk.info().size, blake3::Hasher::new());
        let mut ids = vec![ChunkId::HOLE; chunks_of(size, CHUNK_BYTES) as usize];
        let mut next = 0;
        for range in self.disk.allocated()?.iter() {
            let numbers = (range.start / u64::from(CHUNK_BYTES)).max(next)
                ..chunks_of(range.start + range.len, CHUNK_BYTES);
            next = numbers.end;
            for number in numbers {
                let chunk = read_chunk(&*self.disk, number)?;
                if !is_zero(&chunk) {
                    digest.update(&number.to_le_bytes()).update(blake3::hash(&chunk).as_bytes());
                    ids[number as usize] = self.sealer.chunk_id(&chunk);
                    self.chunks.insert(ids[number as usize], number);
                }
            }
        }
        let root_level = root_level(size, CHUNK_BYTES);
        for level in 1..=root_level {
            ids = ids
                .chunks(FANOUT)
                .map(|children| self.add_page(level, children))
                .collect::<Result<_, _>>()?;
        }
        Ok((Layer { root_level, root: ids[0] }, digest.update(&size.to_le_bytes()).finalize()))
    }

    fn add_page(&mut self, level: u8, children: &[ChunkId]) -> Result<ChunkId, SealError> {
        if children.iter().all(ChunkId::is_hole) {
            return Ok(ChunkId::HOLE);
        }
        let page = self.sealer.seal_page(level, children.to_vec())?;
        Ok(self.pages.entry(page.id()).or_insert(page).id())
    }

    async fn record(&self, id: ChunkId) -> Result<Record, BackendError> {
        let Some(&number) = self.chunks.get(&id) else {
            return self.pages.get(&id).cloned().ok_or(BackendError::Missing { id });
        };
        let (disk, sealer, path) = (self.disk.clone(), self.sealer.clone(), self.path.clone());
        let sealed = blocking::spawn(move || match read_chunk(&*disk, number)? {
            chunk if sealer.chunk_id(&chunk) == id => {
                Ok(sealer.seal(Kind::Data, id, &[], &chunk)?)
            }
            _ => Err(ImageError::Changed(path)),
        });
        let refused = |reason| BackendError::Refused { reason };
        sealed
            .await
            .map_err(|error| refused(error.to_string()))?
            .map_err(|error| refused(error.to_string()))
    }
}

fn read_chunk(disk: &dyn ReadDisk, number: u64) -> Result<Vec<u8>, DiskError> {
    let offset = number * u64::from(CHUNK_BYTES);
    let mut chunk = vec![0; (disk.info().size - offset).min(CHUNK_BYTES.into()) as usize];
    disk.read_at(offset, &mut chunk).map(|()| chunk)
}

#[async_trait]
impl ReadBackend for ImagePoint {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        let has = |id| self.chunks.contains_key(id) || self.pages.contains_key(id);
        Ok(ids.iter().map(|id| if has(id) { Presence::Yes } else { Presence::No }).collect())
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        futures::future::try_join_all(ids.iter().map(|id| self.record(*id))).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_of_an_image_excludes_zeros_and_repeated_chunks() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("server.raw");
        let chunks = [1, 0, 2, 1].map(|byte| vec![byte; CHUNK_BYTES as usize]);
        std::fs::write(&path, chunks.concat()).unwrap();

        let image = ImagePoint::read(&path, "server", FabricId::random()).unwrap();

        assert_eq!(image.data_bytes(), 2 * u64::from(CHUNK_BYTES));
    }
}
