//! Decides which ranges of each disk are read. Decided once per checkpoint, from its base or from
//! the reusable data of a lost checkpoint.

use std::sync::Arc;

use outrider_disk::{RangeSet, ReadDisk};
use outrider_proto::ids::{ChunkId, DiskId, VmIncarnation};
use outrider_proto::journal::{JournalDisk, JournalStart};
use outrider_proto::manifest::Manifest;
use outrider_proto::model::Binding;
use outrider_proto::rpc::{self, BackupKind};

use super::disks::SourceFacts;
use super::{fetch_manifest, pairs, ranges};
use crate::backup::base::{BaseDecision, DiskFacts, Known, plan_base};
use crate::backup::checkpoint::How;
use crate::backup::exclude::{self, Exclusion};
use crate::backup::reuse_after_loss;
use crate::backup::{Attempt, Open};
use crate::consistency;
use crate::hypervisor::HypervisorError;
use crate::job::{JobContext, JobError};
use crate::pipeline::{DiskPlan, Stats, TreeReader, plan, sample};

/// The data of a lost checkpoint that this one reuses. `None` when there is none; the reason is
/// logged.
pub(super) async fn reuse(
    attempt: Attempt<'_>,
    open: &Open,
    binding: Option<&Binding>,
    how: &How,
    reusable: &reuse_after_loss::Reusable,
    disks: &[SourceFacts],
) -> Result<Option<reuse_after_loss::Reused>, JobError> {
    let Attempt { context, message, work, .. } = attempt;
    let excluded = exclusion(context, work, open, how, disks).await?;
    let new = reuse_after_loss::NewCheckpoint {
        excluded: &excluded,
        checkpoint: open.checkpoint.id,
        taken_unix_ms: how.taken_unix_ms,
        consistency: consistency::text(how.way.gives).to_owned(),
        way: how.way.reason.clone(),
        chunk_size: message.chunk_size,
        binding,
        disks: disks.iter().map(|d| (&d.facts, d.path.as_path())).collect(),
    };
    match reuse_after_loss::reuse(context, reusable, &new).await? {
        Ok(reused) => {
            tracing::info!(
                pages = reused.leaves.len(),
                "going on from a checkpoint that was lost in a move"
            );
            Ok(Some(reused))
        }
        Err(reason) => {
            tracing::warn!(%reason, "nothing can be carried over from the lost checkpoint");
            Ok(None)
        }
    }
}

/// Decides which ranges of each disk are read.
pub(super) async fn plan_reads(
    attempt: Attempt<'_>,
    open: &Open,
    binding: Option<&Binding>,
    how: &How,
    disks: &[SourceFacts],
    warnings: &mut Vec<String>,
) -> Result<JournalStart, JobError> {
    let Attempt { context, message, vm, work, stats, .. } = attempt;
    let points = context.hypervisor.reference_points(vm.guid).await?;
    let parent = match binding {
        Some(binding) => match fetch_manifest(context, binding.manifest).await {
            Ok(manifest) => Some(manifest),
            Err(e) if e.is_superseded() => return Err(e),
            Err(e) => {
                tracing::warn!(error = %e, "the bound point's manifest cannot be read: no incremental");
                None
            }
        },
        None => None,
    };
    let facts: Vec<DiskFacts> = disks.iter().map(|d| d.facts.clone()).collect();
    let known = Known {
        wanted: work.kind(),
        why: &work.why,
        untracked: how.untracked.as_deref(),
        no_base: &message.no_base,
        binding,
        reference_points: &points,
        parent: parent.as_ref(),
        incarnation: VmIncarnation(message.incarnation),
        chunk_size: message.chunk_size,
    };
    let plan = plan_base(known, &facts);
    let mut reasons = vec![how.way.reason.clone()];
    reasons.extend(plan.reasons.iter().cloned());
    // Warnings about omitted disks or a weaker consistency are kept, because they matter when the
    // point is restored.
    reasons.extend(warnings.iter().cloned());
    let exclusion = exclusion(context, work, open, how, disks).await?;
    reasons.extend(exclusion.reasons.iter().cloned());
    let mut kind = plan.kind;
    let mut out = Vec::with_capacity(disks.len());
    for ((disk, decision), excluded) in disks.iter().zip(&plan.disks).zip(&exclusion.ranges) {
        let list =
            list_of(context, message.chunk_size, disk, decision, excluded, &mut reasons).await?;
        out.push(list);
    }
    if let Some(mismatch) = sample_unchanged(
        context,
        message.chunk_size,
        disks,
        &out,
        &exclusion,
        parent.as_ref(),
        stats,
    )
    .await?
    {
        warnings.push(mismatch.clone());
        reasons.push(mismatch);
        kind = BackupKind::ConsistencyCheck;
        for ((disk, journal), excluded) in disks.iter().zip(&mut out).zip(&exclusion.ranges) {
            *journal = everything(context, disk, excluded).await?;
        }
    }
    let any_incremental = out.iter().any(|d| d.incremental);
    if kind == BackupKind::Incremental && !any_incremental && !out.is_empty() {
        kind = BackupKind::Full;
    }
    Ok(JournalStart {
        checkpoint: open.checkpoint.id,
        chunk_size: message.chunk_size,
        taken_unix_ms: how.taken_unix_ms,
        consistency: consistency::text(how.way.gives).to_owned(),
        kind: kind.into(),
        reasons,
        parent: binding.filter(|_| any_incremental).map(|b| (b.point, b.manifest)),
        disks: out,
        excluded: exclusion.journalled(),
        omitted: how.omitted.clone(),
    })
}

/// The ranges that the policy excludes from the disks.
async fn exclusion(
    context: &JobContext,
    work: &rpc::BackupWork,
    open: &Open,
    how: &How,
    disks: &[SourceFacts],
) -> Result<Exclusion, JobError> {
    if !work.skip_page_files {
        return Ok(Exclusion::nothing(disks.len()));
    }
    context.phase("looking for page files");
    let carries_memory = match context.hypervisor.machine(&open.checkpoint).await {
        Ok(machine) => machine.saved_state,
        Err(HypervisorError::Lease(lost)) => return Err(lost.into()),
        // The error is reported where the machine is queried again. Until then, assume the worse
        // case.
        Err(_) => true,
    };
    let sources = disks.iter().map(|d| (d.facts.slot.clone(), d.disk.clone() as Arc<dyn ReadDisk>));
    exclude::find(context, how.way.gives, carries_memory, sources.collect()).await
}

/// The ranges of one disk that have to be read.
async fn list_of(
    context: &JobContext,
    chunk_size: u32,
    disk: &SourceFacts,
    decision: &BaseDecision,
    excluded: &RangeSet,
    reasons: &mut Vec<String>,
) -> Result<JournalDisk, JobError> {
    let BaseDecision::Changes { tracking_id, parent_excluded, .. } = decision else {
        return everything(context, disk, excluded).await;
    };
    match context.hypervisor.changes(&disk.path, disk.facts.size, tracking_id).await {
        Ok(changed) => {
            let before = ranges(parent_excluded);
            let changed = plan::to_look_at(&changed, &before, excluded)
                .align_out(chunk_size.into(), disk.facts.size);
            Ok(JournalDisk {
                disk_id: disk.facts.disk,
                size: disk.facts.size,
                to_read: pairs(&changed),
                incremental: true,
            })
        }
        Err(HypervisorError::Lease(lost)) => Err(lost.into()),
        // If change tracking is in doubt, read the whole disk.
        Err(e) => {
            tracing::warn!(slot = disk.facts.slot, error = %e, "the disk is read in full");
            reasons.push(format!("disk {} is read in full: {e}", disk.facts.slot));
            everything(context, disk, excluded).await
        }
    }
}

async fn everything(
    context: &JobContext,
    disk: &SourceFacts,
    excluded: &RangeSet,
) -> Result<JournalDisk, JobError> {
    let source = exclude::masked(disk.disk.clone(), &pairs(excluded));
    let allocated = context.pool.read(0, move || source.allocated()).await?.0?;
    Ok(JournalDisk {
        disk_id: disk.facts.disk,
        size: disk.facts.size,
        to_read: pairs(&allocated),
        incremental: false,
    })
}

/// Compares a sample of the ranges that tracking reports as unchanged with the parent point;
/// returns a sentence about the first mismatch.
async fn sample_unchanged(
    context: &JobContext,
    chunk_size: u32,
    disks: &[SourceFacts],
    lists: &[JournalDisk],
    exclusion: &Exclusion,
    parent: Option<&Manifest>,
    stats: &Arc<Stats>,
) -> Result<Option<String>, JobError> {
    let Some(parent) = parent else { return Ok(None) };
    for ((disk, list), excluded) in disks.iter().zip(lists).zip(&exclusion.ranges) {
        if !list.incremental {
            continue;
        }
        let Some(root) = parent_root(parent, list.disk_id) else { continue };
        // Ranges that the parent excluded are zeros in its tree. Where the exclusions differ from
        // the current ones, the range is read anyway.
        let source = exclude::masked(disk.disk.clone(), &pairs(excluded));
        let plan = DiskPlan::incremental(list.size, chunk_size, &ranges(&list.to_read), root);
        let allocated = {
            let source = source.clone();
            context.pool.read(0, move || source.allocated()).await?.0?
        };
        let mut tree =
            TreeReader::new(context.store.clone(), context.sealer.clone(), root, plan.root_level());
        let found =
            sample::compare(&source, &plan, &allocated, &mut tree, &context.sealer, &context.pool)
                .await?;
        Stats::add(&stats.sampled_chunks, found.chunks);
        Stats::add(&stats.read_bytes, found.bytes);
        if let Some(offset) = found.mismatch {
            let sentence = format!(
                "change tracking called the chunk at offset {offset} of disk {} unchanged, but it differs from the parent \
                 point: tracking is not trusted, all that is allocated was read and compared",
                disk.facts.slot
            );
            tracing::error!(sentence, "change tracking missed a change");
            return Ok(Some(sentence));
        }
    }
    Ok(None)
}

/// The root of a disk's tree in the parent point.
pub(super) fn parent_root(parent: &Manifest, disk: DiskId) -> Option<ChunkId> {
    let tree = parent.disks.iter().find(|d| d.disk_id == disk)?;
    tree.layers.last().map(|l| l.root)
}
