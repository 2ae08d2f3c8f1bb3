//! The virtual disk service of Windows: a second way to read a disk and to list its changes.

use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_disk::{DiskChain, DiskFormat, DiskKind, ReadDisk};
use outrider_wmi::files::DiskFacts;
use outrider_wmi::lab::wire::{Answer, Refusal};

use crate::cluster::Cluster;
use crate::control::FaultKind;
use crate::error::LabError;
use crate::wmi::methods::{image, invalid};

const COPY_SIZE: u64 = 1 << 20;

/// Writes the guest's bytes to a raw file for the client.
pub(crate) async fn attach(
    cluster: &Arc<Cluster>,
    host: &str,
    path: PathBuf,
) -> Result<Answer, Refusal> {
    let number = cluster.change(|s| {
        let vm = s.vm_of_file(&path);
        let is_busy = s
            .has_fault(vm.map(|vm| vm.id), Some(host), |k| matches!(k, FaultKind::FileBusy { .. }));
        (!is_busy && !vm.is_some_and(|vm| vm.writes(&path) || !vm.merges.is_empty()))
            .then(|| s.next())
    });
    let number = number.ok_or_else(|| Refusal::Sharing { path: path.display().to_string() })?;
    let raw = cluster.config.truth.dir.join(format!("attached-{number}.raw"));
    let copied = cluster.blocking(move || flatten(&path, &raw).map(|facts| (raw, facts))).await;
    let copied = copied.flatten().map_err(|e| invalid("AttachVirtualDisk", &e.to_string()))?;
    Ok(Answer::Value(serde_json::json!(copied)))
}

fn flatten(path: &Path, raw: &Path) -> Result<DiskFacts, LabError> {
    let disk = DiskChain::open(path)?;
    let info = disk.info();
    let mut file = std::fs::File::create(raw).map_err(LabError::io("create", raw))?;
    file.set_len(info.size).map_err(LabError::io("write", raw))?;
    for range in &disk.allocated()? {
        file.seek(SeekFrom::Start(range.start)).map_err(LabError::io("write", raw))?;
        for offset in (range.start..range.end()).step_by(COPY_SIZE as usize) {
            let mut part = vec![0; COPY_SIZE.min(range.end() - offset) as usize];
            disk.read_at(offset, &mut part)?;
            file.write_all(&part).map_err(LabError::io("write", raw))?;
        }
    }
    Ok(DiskFacts {
        size: info.size,
        block_size: info.block_size,
        logical_sector: info.logical_sector,
        physical_sector: info.physical_sector,
        disk_id: info.disk_id.to_bytes_le(),
        fixed: info.kind == DiskKind::Fixed,
        vhdx: info.format == DiskFormat::Vhdx,
    })
}

pub(crate) async fn changes(
    cluster: &Arc<Cluster>,
    host: &str,
    path: &Path,
    id: &str,
) -> Result<Answer, Refusal> {
    let failed = |code: u32| invalid("QueryChangesVirtualDisk", &format!("status 0x{code:08X}"));
    let frozen = cluster.read(|s| image::tracked_disk(s, host, path)).map_err(failed)?;
    let changed = image::tracked(cluster, &frozen, id)
        .await?
        .ok_or_else(|| failed(image::INVALID_TRACKING_ID))?;
    Ok(Answer::Value(serde_json::json!(
        changed.iter().map(|r| (r.start, r.len)).collect::<Vec<_>>()
    )))
}
