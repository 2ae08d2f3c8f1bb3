//! Writes the disks of a recovery point into a folder, for users and tools. No VM is made of them.

use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use outrider_disk::DiskError;
use outrider_disk::merge::set_parent;
use outrider_hypervisor::{CreateImage, ImageKind, NewDisk, image_extension, new_child, new_image};
use outrider_process::io::partial::PartialFile;
use outrider_process::io::private;
use outrider_proto::ids::CheckpointId;
use outrider_proto::manifest::{ConfigFile, DiskManifest, Manifest, StreamManifest};
use outrider_repository::read_stream;

use crate::restore::space::reserve;
use crate::restore::space::sizes::{DiskSource, Precision};
use crate::restore::write::{disk, disk_files};
use crate::restore::{
    DISKS_FOLDER, MachinePoint, RestoreError, RestoreReader, blocking, remove_file, safe_name,
};

/// Writes the disks of a recovery point into a folder, in manifest order, and then the files that define
/// a libvirt domain. Fails if a file exists. Removes what it has written when it fails.
/// `machine` assembles the disks without layers.
///
/// # Errors
/// [`RestoreError`].
pub async fn export_disks(
    reader: &RestoreReader,
    manifest: &Manifest,
    machine: Option<&MachinePoint>,
    kind: ImageKind,
    foreign: CreateImage,
    dir: &Path,
) -> Result<Vec<PathBuf>, RestoreError> {
    if let Some(stream) = &manifest.stream {
        return write_stream(reader, stream, dir).await;
    }

    let sources: Vec<DiskSource<'_>> =
        manifest.disks.iter().map(|disk| DiskSource { disk, parent: None, machine }).collect();
    Box::pin(check_space(reader, &sources, manifest.chunk_size, dir)).await?;

    let disks = MachinePoint::sources(machine, &manifest.disks);
    let work = write_disks(reader, manifest, machine, kind, foreign, dir);
    disk::counted(reader, disks, manifest.chunk_size, work).await
}

/// Refuses disks that do not fit beside the reserve of their volume.
async fn check_space(
    reader: &RestoreReader,
    sources: &[DiskSource<'_>],
    chunk_size: u32,
    dir: &Path,
) -> Result<(), RestoreError> {
    // Measuring costs requests at a provider, which a roomy volume does not need.
    let full_bytes = sources.iter().map(|source| source.disk.size).fold(0, u64::saturating_add);
    if check_bytes(dir, full_bytes).await.is_ok() {
        return Ok(());
    }

    let mut needed_bytes = 0;
    for source in sources {
        let is_preallocated = cfg!(windows) && source.disk.fixed && source.parent.is_none();
        needed_bytes += if is_preallocated {
            source.disk.size
        } else {
            source.dynamic_bytes(reader, chunk_size, Precision::Exact).await
        };
    }
    check_bytes(dir, needed_bytes).await
}

async fn check_bytes(dir: &Path, bytes: u64) -> Result<(), RestoreError> {
    let folder = dir.to_owned();
    let Err(shortage) = blocking(move || reserve::check(&folder, bytes)).await? else {
        return Ok(());
    };

    let refusal = format!("{shortage}; free space there, or name a folder on another volume");
    let source = io::Error::new(ErrorKind::StorageFull, refusal);
    Err(DiskError::Io { path: dir.to_owned(), op: "write to", source }.into())
}

async fn write_stream(
    reader: &RestoreReader,
    stream: &StreamManifest,
    dir: &Path,
) -> Result<Vec<PathBuf>, RestoreError> {
    check_bytes(dir, stream.size).await?;

    let mut files = ExportedFiles::default();
    let path = files.add(dir, safe_name(&stream.file_name, "stream"))?;
    let failed = |source| DiskError::Io { path: path.clone(), op: "write", source };
    let mut file = tokio::fs::File::from_std(private::create_file(&path).map_err(failed)?);

    let volumes = [dir.to_owned()];
    tokio::select! {
        biased;
        read = read_stream(&*reader.store, &reader.sealer, stream, &mut file) => {
            read?;
        }
        shortage = reserve::reached(&volumes) => {
            return Err(reserve::write_error(&path, &shortage).into());
        }
    }

    file.sync_all().await.map_err(failed)?;
    drop(file);
    files.finish(dir).await
}

/// The files of an export. They get their names when all are complete.
#[derive(Default)]
struct ExportedFiles {
    names: Vec<String>,
    partial: Vec<PartialFile>,
}

impl ExportedFiles {
    /// Returns where to write the file meanwhile.
    fn add(&mut self, dir: &Path, name: String) -> Result<PathBuf, DiskError> {
        let name = disk_files::unlike(&self.names, name);
        let path = dir.join(&name);
        let partial = match path.symlink_metadata() {
            Ok(_) => Err(io::Error::new(ErrorKind::AlreadyExists, "it exists; use another folder")),
            Err(_) => PartialFile::beside(&path),
        };
        let partial = partial.map_err(|source| DiskError::Io { path, op: "create", source })?;
        let path = partial.path();
        self.names.push(name);
        self.partial.push(partial);
        Ok(path)
    }

    async fn finish(self, dir: &Path) -> Result<Vec<PathBuf>, RestoreError> {
        let mut paths = Vec::new();
        for (name, partial) in self.names.iter().zip(self.partial) {
            let path = dir.join(name);
            if let Err(source) = blocking(move || partial.finish(false)).await? {
                remove_files(paths).await;
                return Err(DiskError::Io { path, op: "create", source }.into());
            }
            paths.push(path);
        }
        Ok(paths)
    }
}

async fn write_disks(
    reader: &RestoreReader,
    manifest: &Manifest,
    machine: Option<&MachinePoint>,
    kind: ImageKind,
    foreign: CreateImage,
    dir: &Path,
) -> Result<Vec<PathBuf>, RestoreError> {
    let mut files = ExportedFiles::default();
    for (index, disk) in manifest.disks.iter().enumerate() {
        let name = safe_name(&disk.file_name, &format!("disk{index}"));
        let path = files.add(dir, named_as(&name, kind.extension(disk)))?;
        let create = move |path: &Path, disk: &DiskManifest| {
            kind.create(path, disk, foreign).map(|disk| reserve::guard(disk, path))
        };
        match machine.filter(|_| disk.layers.is_empty()) {
            Some(machine) => {
                let file = path.clone();
                let like = disk.clone();
                let create = move || Ok((create(&file, &like)?, 0));
                Box::pin(machine.assemble(reader, &disk.slot, &path, create)).await?
            }
            None => write(reader, disk, manifest.chunk_size, create, &path).await?,
        };
    }
    // Only this kind of definition is of use without Outrider.
    let is_domain = manifest.config.iter().any(|file| file.name.ends_with(".xml"));
    for file in manifest.config.iter().filter(|_| is_domain) {
        let path = files.add(dir, safe_name(&file.name, "configuration"))?;
        write_config(reader, file, manifest.chunk_size, path).await?;
    }
    files.finish(dir).await
}

/// Writes a small configuration file. Only its owner may read it, because it may hold keys.
async fn write_config(
    reader: &RestoreReader,
    file: &ConfigFile,
    chunk_size: u32,
    path: PathBuf,
) -> Result<(), RestoreError> {
    let content = read_config(reader, file, chunk_size).await?;
    let write = move || {
        let written = private::create_file(&path)
            .and_then(|mut file| file.write_all(&content).and_then(|()| file.sync_all()));
        written.map_err(|source| DiskError::Io { path, op: "write", source })
    };
    Ok(blocking(write).await??)
}

/// Reads a small configuration file.
pub(crate) async fn read_config(
    reader: &RestoreReader,
    file: &ConfigFile,
    chunk_size: u32,
) -> Result<Vec<u8>, RestoreError> {
    let mut content = Vec::new();
    for id in &file.chunks {
        if id.is_hole() {
            content.resize(file.size.min(content.len() as u64 + u64::from(chunk_size)) as usize, 0);
        } else {
            content.extend_from_slice(&disk::open_chunk(reader, *id).await?);
        }
    }
    if content.len() as u64 != file.size {
        return Err(RestoreError::Configuration { name: file.name.clone() });
    }
    Ok(content)
}

/// A disk file of [`export_tree`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TreeFile {
    /// Path of the file.
    pub path: PathBuf,
    /// The checkpoint that the disk belongs to; `None` for the disk at the point itself.
    pub checkpoint: Option<CheckpointId>,
    /// Slot of the disk.
    pub slot: String,
}

/// Like [`export_disks`], but also writes a differencing disk for each checkpoint, over the disk of
/// its parent; parents first. The files go into the folder `Virtual Hard Disks` of `dir`.
///
/// # Errors
/// [`RestoreError`].
pub async fn export_tree(
    reader: &RestoreReader,
    manifest: &Manifest,
    dir: &Path,
) -> Result<Vec<TreeFile>, RestoreError> {
    let files =
        disk_files::with_checkpoints(manifest, disk_files::DiskNames::Numbered, image_extension);
    let sources: Vec<DiskSource<'_>> = files
        .iter()
        .map(|file| DiskSource {
            disk: &file.disk,
            parent: disk_files::parent_root(&files, file),
            machine: None,
        })
        .collect();
    Box::pin(check_space(reader, &sources, manifest.chunk_size, dir)).await?;

    let folder = dir.join(DISKS_FOLDER);
    let made = |source| DiskError::Io { path: dir.to_owned(), op: "make the folder", source };
    private::ensure_folder(&folder).map_err(made)?;
    let mut exported = ExportedFiles::default();
    let paths = files.iter().map(|file| exported.add(&folder, file.name.clone()));
    let paths = paths.collect::<Result<Vec<_>, _>>()?;
    for (file, path) in files.iter().zip(&paths) {
        let parent = file.over.map(|over| paths[over].clone());
        let below = disk_files::parent_root(&files, file);
        let create = {
            let path = path.clone();
            let like = file.disk.clone();
            move || {
                let disk = match parent {
                    Some(parent) => new_child(&path, &parent),
                    None => new_image(&path, &like, true),
                };
                disk.map(|disk| reserve::guard(disk, &path))
            }
        };
        disk::write(reader, &file.disk, below, manifest.chunk_size, path, create).await?;
    }
    let paths = exported.finish(&folder).await?;
    // Until now, each child names the temporary path of its parent.
    for (file, child) in files.iter().zip(paths.clone()) {
        let Some(parent) = file.over.map(|over| paths[over].clone()) else { continue };
        if let Err(error) = blocking(move || set_parent(child, parent)).await? {
            remove_files(paths).await;
            return Err(error.into());
        }
    }
    let of = |(file, path): (&disk_files::DiskFile, PathBuf)| TreeFile {
        path,
        checkpoint: file.checkpoint,
        slot: file.slot.clone(),
    };
    Ok(files.iter().zip(paths).map(of).collect())
}

/// Writes one disk of a recovery point to a new file with the original's format, block size and
/// sectors. Returns the number of bytes written. A half-written file is removed.
///
/// # Errors
/// [`RestoreError`].
pub async fn export_disk(
    reader: &RestoreReader,
    disk: &DiskManifest,
    chunk_size: u32,
    path: &Path,
) -> Result<u64, RestoreError> {
    write(reader, disk, chunk_size, |path, disk| new_image(path, disk, true), path).await
}

async fn write(
    reader: &RestoreReader,
    disk: &DiskManifest,
    chunk_size: u32,
    create: impl FnOnce(&Path, &DiskManifest) -> Result<Box<dyn NewDisk>, DiskError> + Send + 'static,
    path: &Path,
) -> Result<u64, RestoreError> {
    let file = path.to_owned();
    let like = disk.clone();
    let create = move || create(&file, &like);
    disk::write(reader, disk, None, chunk_size, path, create).await
}

/// The disk's file name, with the extension of the new format instead of the original's.
pub(crate) fn named_as(name: &str, extension: &str) -> String {
    let images = ["vhdx", "avhdx", "vhd", "avhd", "raw", "img", "qcow2", "vmdk"];
    let stem = name
        .rsplit_once('.')
        .filter(|(_, old)| images.iter().any(|image| old.eq_ignore_ascii_case(image)))
        .map_or(name, |(stem, _)| stem);
    format!("{stem}.{extension}")
}

/// Removes all files, and continues after failures.
async fn remove_files(files: Vec<PathBuf>) {
    let remove = move || {
        for file in &files {
            remove_file(file);
        }
    };
    if let Err(e) = blocking(remove).await {
        tracing::error!(error = %e, "cannot remove the files of a failed export");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_that_cannot_be_removed_keeps_no_other_one() {
        let dir = tempfile::tempdir().expect("a folder");
        let [stays, goes] = ["stays.vhdx", "goes.vhdx"].map(|name| dir.path().join(name));
        std::fs::create_dir(&stays).expect("a folder is not a file");
        std::fs::write(&goes, b"half").expect("written");
        remove_files(vec![stays.clone(), goes.clone()]).await;
        assert!(stays.exists() && !goes.exists());
    }
}
