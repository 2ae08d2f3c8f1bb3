//! Opens the disks of a checkpoint and reads the facts in their files.

use std::path::Path;
use std::sync::Arc;

use outrider_disk::{DiskFormat, DiskKind, ReadDisk};
use outrider_hypervisor::FrozenDisk;
use outrider_proto::ids::{CheckpointId, DiskId};
use outrider_proto::journal::{FileStamp, JournalLayer};
use outrider_proto::manifest::ImageFormat;

use crate::backup::base::DiskFacts;
use crate::backup::confirm::{is_same_content, shows_writes};
use crate::job::sources::SourceDisk;
use crate::job::{JobContext, JobError};
use crate::pipeline::journal::JournalledCheckpoint;

/// An open disk with its facts.
pub(in crate::backup) struct SourceFacts {
    pub(in crate::backup) facts: DiskFacts,
    pub(in crate::backup) file_name: String,
    pub(in crate::backup) logical_sector: u32,
    pub(in crate::backup) physical_sector: u32,
    pub(in crate::backup) block_size: u32,
    pub(in crate::backup) fixed: bool,
    pub(in crate::backup) format: ImageFormat,
    pub(in crate::backup) path: std::path::PathBuf,
    /// The stamps of its files when it was opened.
    pub(in crate::backup) stamps: Vec<FileStamp>,
    pub(in crate::backup) disk: Arc<SourceDisk>,
}

pub(in crate::backup) async fn open_disks(
    context: &JobContext,
    frozen: Vec<FrozenDisk>,
) -> Result<Vec<SourceFacts>, JobError> {
    let mut disks = Vec::with_capacity(frozen.len());
    for disk in frozen {
        let (sources, path) = (context.sources.clone(), disk.path.clone());
        let source = context.pool.read(0, move || sources.open(&path)).await?.0?;
        let info = source.info().clone();
        let (own_file, own_info) =
            source.own_file().unwrap_or_else(|| (disk.path.clone(), info.clone()));
        disks.push(SourceFacts {
            facts: DiskFacts { disk: DiskId(info.disk_id), size: info.size, slot: disk.slot },
            file_name: file_name(&own_file),
            logical_sector: info.logical_sector,
            physical_sector: info.physical_sector,
            block_size: own_info.block_size,
            fixed: own_info.kind == DiskKind::Fixed,
            format: match info.format {
                DiskFormat::Vhdx => ImageFormat::Vhdx,
                DiskFormat::Vhd => ImageFormat::Vhd,
                DiskFormat::Raw => ImageFormat::Raw,
            },
            path: disk.path,
            stamps: source.stamps(),
            disk: Arc::new(source),
        });
    }
    Ok(disks)
}

fn file_name(path: &Path) -> String {
    path.file_name().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default()
}

/// The stamps of the checkpoint's own disks, for a later attempt. They are journalled as layers
/// without leaves.
pub(super) fn journalled_stamps(
    checkpoint: CheckpointId,
    disks: &[SourceFacts],
) -> Vec<JournalLayer> {
    let layer = |disk: &SourceFacts| JournalLayer {
        checkpoint,
        disk_id: disk.facts.disk,
        slot: disk.facts.slot.clone(),
        size: disk.facts.size,
        files: disk.stamps.clone(),
    };
    disks.iter().filter(|disk| shows_writes(&disk.stamps)).map(layer).collect()
}

/// Whether a journal was begun on these disks, and their files show no write since.
pub(super) fn same_disks(adopted: &JournalledCheckpoint, disks: &[SourceFacts]) -> bool {
    let start = &adopted.start;
    let is_unwritten = |disk: &SourceFacts| {
        let own_layers = adopted.layers.iter().filter(|layer| layer.checkpoint == start.checkpoint);
        own_layers
            .filter(|layer| layer.slot == disk.facts.slot)
            .all(|layer| is_same_content(&layer.files, &disk.stamps))
    };

    start.disks.len() == disks.len()
        && start.disks.iter().zip(disks).all(|(then, now)| {
            then.disk_id == now.facts.disk && then.size == now.facts.size && is_unwritten(now)
        })
}
