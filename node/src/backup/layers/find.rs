//! Opens the frozen disks of a VM's user checkpoints, and groups them by disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_hypervisor::{Hypervisor, UserCheckpoints};
use outrider_proto::journal::FileStamp;
use outrider_proto::manifest::{CheckpointFacts, DiskManifest, ExcludedDisk, SavedCheckpoint};

use super::source::LayerDisk;
use crate::backup::capture::{self, SourceFacts};
use crate::backup::config::ConfigSets;
use crate::job::{JobContext, JobError};
use crate::pipeline::Pipeline;

/// A disk that exists at the point, at checkpoints, or both.
pub(super) struct TreeDisk {
    /// Index of the disk at the point; `None` when only checkpoints have it.
    pub(super) now: Option<usize>,
    /// The disk's facts, without layers.
    pub(super) like: DiskManifest,
    /// The chain at the point, leaf first; empty when the point does not have the disk.
    pub(super) chain: Vec<PathBuf>,
    pub(super) layers: Vec<TreeLayer>,
}

/// A disk as a checkpoint froze it.
pub(super) struct TreeLayer {
    /// Position of the checkpoint in the tree.
    pub(super) checkpoint: usize,
    /// Its chain, leaf first, by canonical paths.
    pub(super) chain: Vec<PathBuf>,
    pub(super) source: Arc<LayerDisk>,
}

impl TreeLayer {
    /// Whether the stamps of all its files reveal writes.
    pub(super) fn is_conclusive(&self) -> bool {
        let stamps = self.source.stamps();
        !stamps.is_empty() && stamps.iter().all(FileStamp::is_conclusive)
    }
}

/// Opens the frozen disks of all checkpoints. The disks of the point come first, in their order.
pub(super) async fn disks(
    context: &JobContext,
    tree: &mut UserCheckpoints,
    disks: &[SourceFacts],
    excluded: &[ExcludedDisk],
) -> Result<Vec<TreeDisk>, JobError> {
    let mut found = Vec::with_capacity(disks.len());
    for (now, disk) in disks.iter().enumerate() {
        let chain = real(context, disk.disk.files()).await?;
        found.push(TreeDisk { now: Some(now), like: disk.described(), chain, layers: Vec::new() });
    }
    let mut of_checkpoints = Vec::new();
    let mut later = Vec::new();
    for user in &tree.all {
        let frozen = context.source.checkpoint_disks(&user.checkpoint).await?;
        let mut opened = capture::open_disks(context, frozen).await?;
        opened.retain(|disk| excluded.iter().all(|other| other.disk_id != disk.facts.disk));
        let mut of_it = Vec::with_capacity(opened.len());
        for disk in opened {
            let (like, chain) = (disk.described(), real(context, disk.disk.files()).await?);
            let source = LayerDisk::of(context.sources.clone(), disk.path, &disk.disk);
            of_it.push((like, chain, Arc::new(source)));
        }
        // Exclude checkpoints that were made after the point was taken: they froze later states of
        // its disks.
        let after = |(_, chain, _): &(DiskManifest, Vec<PathBuf>, _)| {
            found.iter().any(|d| d.chain.first().is_some_and(|leaf| chain.contains(leaf)))
        };
        if of_it.iter().any(after) || user.parent.is_some_and(|p| later.contains(&p)) {
            later.push(user.checkpoint.id);
        } else {
            of_checkpoints.push(of_it);
        }
    }
    tree.all.retain(|user| !later.contains(&user.checkpoint.id));
    for (checkpoint, of_it) in of_checkpoints.into_iter().enumerate() {
        for (like, chain, source) in of_it {
            let at = match found.iter().position(|d| is_same(&d.like, &like)) {
                Some(at) => at,
                None => {
                    found.push(TreeDisk { now: None, like, chain: Vec::new(), layers: Vec::new() });
                    found.len() - 1
                }
            };
            found[at].layers.push(TreeLayer { checkpoint, chain, source });
        }
    }
    Ok(found)
}

/// Whether two frozen disks are states of the same disk.
fn is_same(a: &DiskManifest, b: &DiskManifest) -> bool {
    let facts =
        |d: &DiskManifest| (d.disk_id, d.size, d.logical_sector, d.physical_sector, d.format);
    facts(a) == facts(b) && a.slot.eq_ignore_ascii_case(&b.slot)
}

/// The files by their canonical paths: two chains may refer to one file by different paths.
async fn real(context: &JobContext, files: Vec<PathBuf>) -> Result<Vec<PathBuf>, JobError> {
    let place = |file: PathBuf| file.canonicalize().unwrap_or(file);
    Ok(context.pool.run(move || files.into_iter().map(place).collect()).await?)
}

impl SourceFacts {
    /// The disk's entry in a manifest, without layers.
    pub(in crate::backup) fn described(&self) -> DiskManifest {
        DiskManifest {
            disk_id: self.facts.disk,
            slot: self.facts.slot.clone(),
            file_name: self.file_name.clone(),
            size: self.facts.size,
            logical_sector: self.logical_sector,
            physical_sector: self.physical_sector,
            block_size: self.block_size,
            fixed: self.fixed,
            layers: Vec::new(),
            excluded: Vec::new(),
            format: self.format,
        }
    }
}

pub(super) fn name_of(path: &Path) -> String {
    path.file_name().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default()
}

/// The checkpoints with their configuration sets, which this function puts into storage.
pub(super) async fn checkpoints(
    context: &JobContext,
    tree: &UserCheckpoints,
    pipeline: &Pipeline,
    sets: &mut ConfigSets,
) -> Result<Vec<SavedCheckpoint>, JobError> {
    let mut saved = Vec::with_capacity(tree.all.len());
    for user in &tree.all {
        saved.push(SavedCheckpoint {
            id: user.checkpoint.id,
            parent: user.parent,
            name: user.checkpoint.name.clone(),
            config: sets.save(context, &user.checkpoint, pipeline).await?,
            facts: CheckpointFacts {
                notes: user.notes.clone(),
                created_unix_ms: user.created_unix_ms,
                saved_state: user.saved_state,
                automatic: user.automatic,
                security: match context.source.feature(Hypervisor::checkpoint_trees) {
                    Some(trees) => trees.security(&user.checkpoint).await?,
                    None => None,
                },
            },
        });
    }
    Ok(saved)
}
