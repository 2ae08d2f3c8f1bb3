//! Writes the configuration files of a recovery point.

use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_proto::manifest::ConfigFile;
use outrider_proto::page::FANOUT;

use super::disk;
use crate::job::JobError;
use crate::pipeline::TreeReader;
use crate::restore::space::reserve;
use crate::restore::{RestoreError, RestoreReader, blocking, safe_name};

/// Path of a configuration file, relative to the VM's folder.
pub(crate) fn config_path(file: &ConfigFile, subfolder: &str) -> PathBuf {
    Path::new(subfolder).join(safe_name(&file.name, "configuration"))
}

/// Writes a configuration file chunk by chunk: with a saved state, it is as large as the VM's
/// memory.
pub(crate) async fn write_config_file(
    reader: &RestoreReader,
    file: &ConfigFile,
    chunk_size: u32,
    path: &Path,
) -> Result<(), JobError> {
    let incomplete = || RestoreError::Configuration { name: file.name.clone() };

    // A large file has a tree of chunks, and a small one lists them in the manifest.
    let chunk_count = file.size.div_ceil(chunk_size.into());
    let mut tree = file.tree(chunk_size).map(|tree| {
        TreeReader::new(reader.store.clone(), reader.sealer.clone(), tree.root, tree.root_level)
    });
    if tree.is_none() && file.chunks.len() as u64 != chunk_count {
        return Err(incomplete().into());
    }

    // A small file is written in any case: a restore that has stopped the old VM has to go on.
    let size = file.size;
    if tree.is_some() {
        let new_path = path.to_owned();
        let checked = blocking(move || reserve::check(&new_path, size)).await?;
        checked.map_err(|shortage| reserve::stopped(&shortage))?;
    }

    let new_path = path.to_owned();
    let output = Arc::new(blocking(move || create_private(&new_path, size)).await??);

    let mut leaf = Vec::new();
    for index in 0..chunk_count {
        let id = match &mut tree {
            Some(tree) => {
                let slot = (index % FANOUT as u64) as usize;
                if slot == 0 {
                    leaf = tree.leaf(index / FANOUT as u64, FANOUT).await?;
                }
                leaf[slot]
            }
            None => file.chunks[index as usize],
        };

        // The new file already reads as zeros here.
        if id.is_hole() {
            continue;
        }

        let offset = index * u64::from(chunk_size);
        let bytes = disk::open_chunk(reader, id).await?;
        if bytes.len() as u64 != (size - offset).min(chunk_size.into()) {
            return Err(incomplete().into());
        }

        let output = output.clone();
        let written = reader.pool.run(move || write_at(&output, offset, &bytes)).await?;
        written.map_err(JobError::file("write", path))?;
    }

    // The VM is defined from this file, which may be the only copy by then.
    reader.pool.run(move || output.sync_all()).await?.map_err(JobError::file("sync", path))
}

/// Only the owner may read the file, because it may hold keys. Blocks.
fn create_private(path: &Path, size: u64) -> Result<File, JobError> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);

    let file = options.open(path).map_err(JobError::file("create", path))?;
    file.set_len(size).map_err(JobError::file("write", path))?;
    Ok(file)
}

/// Blocks.
fn write_at(mut file: &File, offset: u64, bytes: &[u8]) -> std::io::Result<()> {
    file.seek(SeekFrom::Start(offset))?;
    file.write_all(bytes)
}
