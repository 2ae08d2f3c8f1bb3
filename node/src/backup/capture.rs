//! The input of the pipeline: configuration, disks, and the ranges to read of each. The ranges are
//! computed once per checkpoint and journalled, so that a later attempt uses the same list.

pub(crate) mod changed_ranges;
mod definition;
mod disks;
mod exclusions;
pub(super) mod guardians;
mod journal_start;
mod machine;
mod notes;
mod read_plan;
mod small_writes;
mod tracking;

use std::sync::Arc;

pub(super) use disks::{SourceFacts, open_disks};
use futures::FutureExt;
use journal_start::JournalledPlan;
use notes::PointNotes;
use outrider_disk::{ByteRange, RangeSet};
use outrider_proto::answer::Answer;
use outrider_proto::ids::{ChunkId, PointId};
use outrider_proto::journal::JournalStart;
use outrider_proto::manifest::{ConfigFile, ExcludedDisk, GuardianKeys, Machine, Manifest};
use outrider_proto::model::{Binding, parse};
use outrider_proto::record::Record;
use outrider_proto::rpc;
use outrider_proto::workload::PointContent;
use outrider_repository::get_one;
use read_plan::parent_root;
use tracking::{TrackingCheck, TrackingResult, mismatch_warning};

use super::config::ConfigSets;
use super::confirm::{self, ReadChain, ReadCheckpoint};
use super::layers::{self, LayerInputs, StoredLayers, TreeOutcome};
use super::{BackupAttempt, CheckpointOrigin, DiskFacts, OpenCheckpoint, exclude};
use crate::job::{JobContext, JobError, is_missing};
use crate::pipeline::journal::Journal;
use crate::pipeline::{
    DiskJob, DiskPlan, JobCounters, Pipeline, PipelineError, SharedJournal, TreeRoot,
};

/// The result after everything was read and sent: the input of the manifest.
pub(super) struct CaptureResult {
    pub(super) pipeline: Pipeline,
    pub(super) start: JournalStart,
    pub(super) disks: Vec<SourceFacts>,
    pub(super) config: Vec<ConfigFile>,
    /// The configuration sets, parts of which may have to be sent again.
    pub(super) sets: ConfigSets,
    pub(super) machine: Machine,
    pub(super) tracking_unproven: bool,
    pub(super) checked: TrackingResult,
    pub(super) journal: SharedJournal,
    /// The user checkpoints, if they are stored.
    pub(super) layers: Option<Box<StoredLayers>>,
    /// Notes about the user checkpoints and the VM's definition, for the point's report.
    pub(super) said: Vec<String>,
    /// Why no VM can be created from the point; empty if one can.
    pub(super) content: PointContent,
    pub(super) excluded_disks: Vec<ExcludedDisk>,
    pub(super) guardian_keys: Vec<GuardianKeys>,
    /// Whether the VM has a TPM without guardians, whose state or secret could not be stored.
    pub(super) lacks_tpm_keys: bool,
}

impl CaptureResult {
    /// The backup's checkpoint and the user checkpoints, as they were read.
    pub(super) fn read_checkpoints(&self, open: &OpenCheckpoint) -> Vec<ReadCheckpoint> {
        let own =
            ReadCheckpoint { checkpoint: open.checkpoint.clone(), disks: chains_of(&self.disks) };
        let of_users = self.layers.iter().flat_map(|layers| layers.read_checkpoints());
        std::iter::once(own).chain(of_users).collect()
    }
}

fn chains_of(disks: &[SourceFacts]) -> Vec<ReadChain> {
    let chain =
        |disk: &SourceFacts| ReadChain { leaf: disk.path.clone(), stamps: disk.stamps.clone() };
    disks.iter().map(chain).collect()
}

/// Reads the missing parts of the checkpoint into storage.
pub(super) async fn run(
    attempt: BackupAttempt<'_>,
    open: &OpenCheckpoint,
    binding: Option<&Binding>,
    journal: &Journal,
    warnings: &mut Vec<String>,
) -> Result<CaptureResult, JobError> {
    let context = attempt.context;
    context.phase("opening the disks");
    let frozen = context.source.checkpoint_disks(&open.checkpoint).await?;
    let disks = open_disks(context, frozen).await?;
    let chains = chains_of(&disks);

    let read = read_disks(attempt, open, binding, journal, disks, warnings).boxed().await;

    // A file that a merge writes to can look corrupt, although the VM's disk is healthy.
    if let Err(JobError::Disk(error) | JobError::Pipeline(PipelineError::Source(error))) = &read
        && !is_missing(error)
        && confirm::are_files_unchanged(context, &chains).await? == Answer::No
    {
        return Err(JobError::CheckpointChanged { name: open.checkpoint.name.clone() });
    }
    read
}

/// The phases of a capture, in their order.
async fn read_disks(
    attempt: BackupAttempt<'_>,
    open: &OpenCheckpoint,
    binding: Option<&Binding>,
    journal: &Journal,
    mut disks: Vec<SourceFacts>,
    warnings: &mut Vec<String>,
) -> Result<CaptureResult, JobError> {
    let BackupAttempt { context, vm, work, stats, .. } = attempt;
    let excluded_disks = exclusions::take(&mut disks, &work.excluded_disks, &open.origin, warnings);
    let mut notes = PointNotes::new(warnings);
    for ExcludedDisk { disk_id, slot, .. } in &excluded_disks {
        notes.add(format!("disk {disk_id} at {slot} is excluded from backups"));
    }

    // 1. Decide which ranges to read, or adopt what an earlier attempt has decided.
    let capture = Capture { attempt, open, binding, disks: &disks };
    let mut tracking = TrackingCheck::begin(attempt, open, binding, &disks).await?;
    let mut plan = capture.start_journal(journal, &mut tracking, notes.warnings).await?;
    let pipeline = capture.new_pipeline(&plan)?;

    // 2. Store the VM's configuration.
    context.phase("saving the configuration");
    let mut definition = capture.save_definition(&plan, &pipeline, &mut notes).await?;

    // 3. Read the disks. The commit calls `capture` again, for what storage has lost meanwhile.
    context.phase("running");
    let pipeline = capture.with_earlier_work(pipeline, &mut plan).await;
    let roots = pipeline.capture().boxed().await?;

    // 4. Check that change tracking has missed nothing.
    let checked = capture.check_tracking(tracking, &plan.start, &roots, &mut notes).await?;

    // 5. Store the VM's own checkpoints.
    let layer_inputs = LayerInputs {
        vm,
        open,
        start: &plan.start,
        parent: plan.parent.as_ref(),
        disks: &disks,
        excluded_disks: &excluded_disks,
        roots: &roots,
        adopted: match &open.origin {
            CheckpointOrigin::Adopted(adopted) => Some(adopted),
            CheckpointOrigin::Made(..) => None,
        },
        journalled_layers: plan.layer_count,
        pipeline: &pipeline,
        journal: &plan.journal,
        stats,
    };
    let layers = capture.save_layers(&layer_inputs, &mut definition.sets, &mut notes).await?;
    definition.sets.add_to(stats);

    Ok(CaptureResult {
        pipeline,
        tracking_unproven: plan.parent.is_some()
            && binding.is_some_and(|binding| binding.tracking_unproven),
        start: plan.start,
        disks,
        config: definition.files,
        sets: definition.sets,
        machine: definition.machine,
        checked,
        journal: plan.journal,
        layers,
        said: notes.into_reasons(),
        content: definition.content,
        excluded_disks,
        guardian_keys: definition.guardian_keys,
        lacks_tpm_keys: definition.lacks_tpm_keys,
    })
}

/// What all phases of a capture read.
#[derive(Clone, Copy)]
struct Capture<'a> {
    attempt: BackupAttempt<'a>,
    open: &'a OpenCheckpoint,
    binding: Option<&'a Binding>,
    /// Without those that are excluded.
    disks: &'a [SourceFacts],
}

impl Capture<'_> {
    fn new_pipeline(self, plan: &JournalledPlan) -> Result<Pipeline, JobError> {
        let BackupAttempt { context, stats, .. } = self.attempt;

        let excluded_bytes = plan.start.excluded.iter().flatten().map(|(_, length)| length).sum();
        JobCounters::set(&stats.excluded_bytes, excluded_bytes);

        Ok(Pipeline::new(
            context.store.clone(),
            context.sealer.clone(),
            context.pool.clone(),
            context.lease.clone(),
            Arc::clone(stats),
            context.bounds(),
            plan.start.chunk_size,
            disk_jobs(&plan.start, self.disks, plan.parent.as_ref(), self.open)?,
        ))
    }

    /// Lets the pipeline skip the plan's finished leaves, and patch the chunks of an earlier point.
    async fn with_earlier_work(self, pipeline: Pipeline, plan: &mut JournalledPlan) -> Pipeline {
        let facts = Vec::from_iter(self.disks.iter().map(|disk| disk.facts.clone()));
        let trees =
            earlier_trees(self.attempt, plan.start.chunk_size, plan.parent.as_ref(), &facts).await;
        let is_resumed = !matches!(self.open.origin, CheckpointOrigin::Made(_, None));

        pipeline
            .with_patches(trees)
            .with_journal(plan.journal.clone(), std::mem::take(&mut plan.finished_leaves))
            .resumed(is_resumed)
    }

    async fn check_tracking(
        self,
        tracking: TrackingCheck,
        start: &JournalStart,
        roots: &[TreeRoot],
        notes: &mut PointNotes<'_>,
    ) -> Result<TrackingResult, JobError> {
        let is_incremental = start.disks.iter().all(|disk| disk.incremental);
        if is_incremental && self.attempt.stats.snapshot().patch_saved_bytes == 0 {
            let volumes = Vec::from_iter(tracking.bases.iter().flatten().map(|base| base.volume));
            if let Some(advice) = small_writes::chunk_size_advice(&volumes) {
                notes.add(advice);
            }
        }

        let result = tracking.finish(self.attempt, start, self.disks, roots).boxed().await?;
        if let Some(sentence) = result.comparison.mismatch.as_ref().map(mismatch_warning) {
            tracing::error!(sentence, "change tracking missed a change");
            notes.warn(sentence);
        }
        Ok(result)
    }

    /// `None` if the VM has no user checkpoints, or if they are not kept.
    async fn save_layers(
        self,
        inputs: &LayerInputs<'_>,
        sets: &mut ConfigSets,
        notes: &mut PointNotes<'_>,
    ) -> Result<Option<Box<StoredLayers>>, JobError> {
        if self.attempt.work.flat_checkpoints {
            return Ok(None);
        }

        match layers::run(self.attempt.context, inputs, sets).await? {
            TreeOutcome::Kept(layers) => {
                notes.add(layers.said.clone());
                Ok(Some(layers))
            }
            TreeOutcome::None => Ok(None),
            TreeOutcome::Flat(why) => {
                tracing::warn!(reason = why, "the point is kept without the VM's checkpoints");
                notes.warn(format!(
                    "the VM's checkpoints are not kept with this point, which holds the merged \
                     state of the disks: {why}"
                ));
                Ok(None)
            }
        }
    }
}

/// For each disk, a tree whose chunks it may patch.
pub(super) async fn earlier_trees(
    attempt: BackupAttempt<'_>,
    chunk_size: u32,
    parent: Option<&Manifest>,
    disks: &[DiskFacts],
) -> Vec<(usize, TreeRoot)> {
    let earlier = match (attempt.work.patch_manifest_id.parse(), parent) {
        (Err(_), _) => None,
        (Ok(_), Some(parent)) => Some(parent.clone()),
        // It may have been deleted since.
        (Ok(id), None) => fetch_manifest(attempt.context, id).await.ok(),
    };
    let Some(earlier) = earlier.filter(|it| it.chunk_size == chunk_size) else {
        return Vec::new();
    };
    let tree = |(number, disk): (usize, &DiskFacts)| {
        let same = earlier.disks.iter().find(|it| it.disk_id == disk.disk);
        let layer =
            same.or_else(|| earlier.disks.iter().find(|it| it.slot == disk.slot))?.layers.last()?;
        Some((number, TreeRoot { level: layer.root_level, id: layer.root }))
    };
    disks.iter().enumerate().filter_map(tree).collect()
}

fn disk_jobs(
    start: &JournalStart,
    disks: &[SourceFacts],
    parent: Option<&Manifest>,
    open: &OpenCheckpoint,
) -> Result<Vec<DiskJob>, JobError> {
    let mut jobs = Vec::with_capacity(disks.len());
    for (i, (list, disk)) in start.disks.iter().zip(disks).enumerate() {
        let to_read = ranges(&list.to_read);
        let plan = if disk.disk.is_partial() {
            let tree = match &open.origin {
                CheckpointOrigin::Made(how, _) => how.pre_copied.get(&disk.facts.slot),
                CheckpointOrigin::Adopted(_) => None,
            };
            let gone = || JobError::CheckpointGone { name: open.checkpoint.name.clone() };
            let &(root, bytes) = tree.ok_or_else(gone)?;
            DiskPlan::incremental(list.size, start.chunk_size, &to_read, root).after_pre_copy(bytes)
        } else if list.incremental {
            let root = parent.and_then(|p| parent_root(p, list.disk_id)).ok_or_else(|| {
                JobError::Unrestorable(format!(
                    "the parent point does not hold disk {} that the journal relies on",
                    disk.facts.slot
                ))
            })?;
            DiskPlan::incremental(list.size, start.chunk_size, &to_read, root)
        } else {
            DiskPlan::full(list.size, start.chunk_size, &to_read)
        };
        let excluded = start.excluded.get(i).map_or(&[][..], Vec::as_slice);
        jobs.push(DiskJob { source: exclude::masked(disk.disk.clone(), excluded), plan });
    }
    Ok(jobs)
}

pub(super) fn pairs(ranges: &RangeSet) -> Vec<(u64, u64)> {
    ranges.iter().map(|r| (r.start, r.len)).collect()
}

pub(super) fn ranges(pairs: &[(u64, u64)]) -> RangeSet {
    pairs.iter().map(|(start, len)| ByteRange::new(*start, *len)).collect()
}

/// Reads a manifest from storage.
pub(super) async fn fetch_manifest(
    context: &JobContext,
    id: ChunkId,
) -> Result<Manifest, JobError> {
    let record: Record = get_one(&*context.store, id).await?;
    Ok(Manifest::open(&context.sealer, &record)?)
}

/// The id that the coordinator chose for the recovery point.
pub(super) fn point_of(work: &rpc::BackupWork) -> Result<PointId, JobError> {
    Ok(parse("BackupWork", "point_id", &work.point_id)?)
}
