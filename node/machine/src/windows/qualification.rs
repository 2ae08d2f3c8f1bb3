//! Tests shadow copies on this machine: a file is overwritten after the snapshot, and is then read from
//! the blocks that a backup would store.

use std::error::Error;
use std::io::{self, Seek, Write};
use std::sync::Arc;

use outrider_disk::ReadDisk;
use outrider_disk::guest::path;
use outrider_hypervisor::HypervisorError;
use outrider_hypervisor::config::MachineConfig;
use tempfile::NamedTempFile;

use super::error::MachineError;
use super::volume::{self, Volume};
use super::{free_space, freeze_volumes};
use crate::frozen::{FrozenVolume, Settings};

const FILE_NAME: &str = "outrider-qualify.txt";
const LINES: u32 = 200_000;

/// For `outrider node qualify`. Returns what was seen. Blocks.
///
/// # Errors
/// If there is no shadow copy, or it has other data than its volume had.
pub fn qualify(config: MachineConfig) -> Result<String, HypervisorError> {
    let volumes = volume::to_back_up(&config)?;
    let content: String = (1..=LINES).map(|line| line.to_string() + "\n").collect();
    let failed = |volume: &Volume, why: &dyn Error| MachineError::Qualification {
        volume: volume.name.clone(),
        why: why.to_string(),
    };
    let create = |it: &Volume| {
        it.is_ntfs().then(|| write(it, &content).map_err(|why| failed(it, &why))).transpose()
    };
    let files = volumes.iter().map(create).collect::<Result<Vec<_>, _>>()?;
    let frozen = freeze_volumes(&Settings::for_trial(config, "".as_ref()), &volumes, true)?;
    let mut seen = Vec::new();
    for ((volume, copy), file) in volumes.iter().zip(&frozen.volumes).zip(files) {
        seen.push(compare(copy, file, &content).map_err(|why| failed(volume, &*why))?);
    }
    Ok(format!("{}; writers: {:?}", seen.join("; "), frozen.shadow_copies.content.writers))
}

fn write(volume: &Volume, content: &str) -> io::Result<NamedTempFile> {
    let mut file = tempfile::Builder::new()
        .prefix(FILE_NAME)
        .rand_bytes(0)
        .tempfile_in(format!("{}\\", volume.name.display()))?;
    file.write_all(content.as_bytes())?;
    file.as_file().sync_all().map(|()| file)
}

fn compare(
    copy: &FrozenVolume,
    file: Option<NamedTempFile>,
    content: &str,
) -> Result<String, Box<dyn Error>> {
    let (name, size) = (copy.name.display(), copy.info.size);
    copy.read_at(size.saturating_sub(1), &mut [0])?;
    let Some(mut file) = file else {
        return Ok(format!("{name} can be read, but only NTFS is compared"));
    };
    let mut bytes = vec![0; content.len()];
    file.rewind()?;
    file.write_all(&bytes)?;
    file.as_file().sync_all()?;
    let ntfs = free_space::file_system(Arc::new(copy.clone()))?;
    ntfs.read(path::find(&*ntfs, FILE_NAME.as_bytes())?, 0, &mut bytes)?;
    if bytes != content.as_bytes() {
        return Err(format!("its shadow copy has other data in {FILE_NAME}").into());
    }
    Ok(format!(
        "{name} is exact, and a backup reads {} of {} MiB",
        copy.allocated()?.total_len() >> 20,
        size >> 20
    ))
}
