//! The user checkpoints of a VM, stored as layers of its disks.
//!
//! The recovery point itself is captured first and does not depend on the layers. If a layer cannot
//! be captured, the point is stored without checkpoints, and its report gives the reason. The tree
//! of a layer is the whole disk at its checkpoint, derived from a tree that is known already
//! ([`order`]). Only the ranges that are held by files not common to both chains are read.
//!
//! A layer that the parent point already has is reused when its whole chain is unchanged, according
//! to the DataWriteGuid of every file: frozen files do not change while they exist. A random sample
//! of it is still read and compared. A run that reads everything (a full, a consistency check)
//! reuses no layers, so that it also clears any doubt about them.

mod describe;
mod find;
mod order;
mod reuse;
mod source;

use std::collections::HashMap;
use std::sync::Arc;

use futures::FutureExt;
use outrider_disk::{RangeSet, ReadDisk};
use outrider_hypervisor::{Checkpoint, Hypervisor, HypervisorError};
use outrider_proto::answer::Answer;
use outrider_proto::ids::{ChunkId, PgId, VmKey};
use outrider_proto::journal::{JournalEntry, JournalStart};
use outrider_proto::manifest::{ExcludedDisk, Manifest, SavedCheckpoint};

use self::find::TreeDisk;
use self::order::{LayerBase, LayerStep};
use super::OpenCheckpoint;
use super::capture::{self, SourceFacts};
use super::config::ConfigSets;
use super::confirm::{self, ReadChain, ReadCheckpoint};
use crate::job::{JobContext, JobError};
use crate::pipeline::journal::JournalledCheckpoint;
use crate::pipeline::{
    DiskJob, DiskPlan, JobCounters, Pipeline, PipelineError, SharedJournal, TreeRoot,
};

/// The results of the job before it captures the layers.
pub(super) struct LayerInputs<'a> {
    pub(super) vm: &'a VmKey,
    pub(super) open: &'a OpenCheckpoint,
    pub(super) start: &'a JournalStart,
    /// The manifest whose unchanged pages are reused.
    pub(super) parent: Option<&'a Manifest>,
    pub(super) disks: &'a [SourceFacts],
    /// These are left out of the checkpoints, too.
    pub(super) excluded_disks: &'a [ExcludedDisk],
    /// The trees of the disks at the point.
    pub(super) roots: &'a [TreeRoot],
    /// The results of an earlier attempt on this checkpoint.
    pub(super) adopted: Option<&'a JournalledCheckpoint>,
    /// How many layers the journal has for this checkpoint.
    pub(super) journalled_layers: usize,
    pub(super) pipeline: &'a Pipeline,
    pub(super) journal: &'a SharedJournal,
    pub(super) stats: &'a Arc<JobCounters>,
}

/// The stored layers of a job.
pub(super) struct StoredLayers {
    checkpoints: Vec<SavedCheckpoint>,
    /// The hypervisor's handles to `checkpoints`.
    handles: Vec<Checkpoint>,
    current: Option<outrider_proto::ids::CheckpointId>,
    disks: Vec<TreeDisk>,
    /// In the order in which they were read.
    stages: Vec<Stage>,
    /// Text for the point's report.
    pub(super) said: String,
}

/// Layers that were read together, as (disk, layer).
struct Stage {
    pipeline: Pipeline,
    of: Vec<(usize, usize)>,
}

/// Roots by (disk, layer).
pub(super) type Roots = HashMap<(usize, usize), TreeRoot>;

/// The result for the tree of user checkpoints.
pub(super) enum TreeOutcome {
    /// The VM has no user checkpoints.
    None,
    /// The tree is stored.
    Kept(Box<StoredLayers>),
    /// The tree is not stored, for this reason.
    Flat(String),
}

/// Captures the user checkpoints.
///
/// # Errors
/// Only errors that end the job anyway: the lease, the journal, storage.
pub(super) async fn run(
    context: &JobContext,
    begun: &LayerInputs<'_>,
    sets: &mut ConfigSets,
) -> Result<TreeOutcome, JobError> {
    match captured(context, begun, sets).boxed().await {
        Ok(Some(layers)) => Ok(TreeOutcome::Kept(Box::new(layers))),
        Ok(None) => Ok(TreeOutcome::None),
        Err(e) if is_about_the_source(&e) => Ok(TreeOutcome::Flat(e.to_string())),
        Err(e) => Err(e),
    }
}

/// Whether an error concerns only the layers' source and not the point itself, which is already
/// captured.
fn is_about_the_source(error: &JobError) -> bool {
    match error {
        JobError::Hypervisor(e) => !matches!(e, HypervisorError::Lease(_)),
        JobError::Pipeline(e) => matches!(e, PipelineError::Source(_)),
        JobError::Disk(_) | JobError::File { .. } | JobError::Unrestorable(_) => true,
        _ => false,
    }
}

async fn captured(
    context: &JobContext,
    begun: &LayerInputs<'_>,
    sets: &mut ConfigSets,
) -> Result<Option<StoredLayers>, JobError> {
    let Some(trees) = context.source.feature(Hypervisor::checkpoint_trees) else { return Ok(None) };
    let mut tree = trees.user_checkpoints(begun.vm.guid, &begun.open.checkpoint).await?;
    if tree.all.is_empty() {
        return Ok(None);
    }
    context.phase("reading checkpoints");
    let disks = find::disks(context, &mut tree, begun.disks, begun.excluded_disks).await?;
    let checkpoints = find::checkpoints(context, &tree, begun.pipeline, sets).await?;
    // Flush first: the barrier of another pipeline could not resend these chunks if they were lost.
    while !begun.pipeline.flush().await? {
        begun.pipeline.capture().boxed().await?;
    }
    let mut layers = StoredLayers {
        checkpoints,
        handles: tree.all.iter().map(|user| user.checkpoint.clone()).collect(),
        current: tree.current,
        disks,
        stages: Vec::new(),
        said: String::new(),
    };
    let (steps, numbers) = layers.plan(context, begun).await?;
    layers.read(context, begun, &steps, &numbers).await?;

    // A change that is noticed here costs only the layers, and not the whole backup.
    for read in layers.read_checkpoints() {
        let name = &read.checkpoint.name;
        let detail = match confirm::is_unchanged(context, begun.vm.guid, &read).await? {
            Answer::Yes(()) => continue,
            Answer::No => format!(
                "checkpoint {name:?} was removed or modified during the backup; the next run \
                 keeps those that are left"
            ),
            Answer::Unknown { reason } => {
                format!("it is unknown whether checkpoint {name:?} has changed: {reason}")
            }
        };
        let doing = "read the VM's checkpoints".into();
        return Err(HypervisorError::UnexpectedResponse { doing, detail }.into());
    }

    layers.said = layers.report(&steps);
    Ok(Some(layers))
}

/// Returns the ranges whose contents come from the first files of a chain.
type DecidedRanges = Box<dyn FnOnce(usize) -> Result<RangeSet, outrider_disk::DiskError> + Send>;

/// Steps by (disk, layer).
type Steps = Vec<Vec<LayerStep>>;

impl StoredLayers {
    /// The user checkpoints, as they were read.
    pub(super) fn read_checkpoints(&self) -> Vec<ReadCheckpoint> {
        let without_disks = |checkpoint: &Checkpoint| ReadCheckpoint {
            checkpoint: checkpoint.clone(),
            disks: Vec::new(),
        };
        let mut checkpoints: Vec<ReadCheckpoint> = self.handles.iter().map(without_disks).collect();

        for layer in self.disks.iter().flat_map(|disk| &disk.layers) {
            checkpoints[layer.checkpoint].disks.push(ReadChain {
                leaf: layer.source.leaf().to_owned(),
                stamps: layer.source.stamps().to_vec(),
            });
        }
        checkpoints
    }

    /// Decides which ranges of each layer are read, and journals the layers under separate numbers.
    async fn plan(
        &self,
        context: &JobContext,
        begun: &LayerInputs<'_>,
    ) -> Result<(Steps, Vec<Vec<u32>>), JobError> {
        let mut steps = Vec::with_capacity(self.disks.len());
        for disk in &self.disks {
            let mut unchanged = Vec::with_capacity(disk.layers.len());
            for layer in &disk.layers {
                unchanged.push(self.kept(context, begun, disk, layer).await?.is_some());
            }
            let chains: Vec<_> = disk.layers.iter().map(|l| l.chain.clone()).collect();
            let point = disk.now.map(|_| disk.chain.as_slice());
            steps.push(order::plan(point, &chains, &unchanged));
        }
        let earlier = begun.journalled_layers;
        let mut number = u32::try_from(begun.start.disks.len() + earlier).unwrap_or(u32::MAX);
        let mut numbers = Vec::with_capacity(self.disks.len());
        let mut entry = Vec::new();
        for disk in &self.disks {
            numbers.push((number..).take(disk.layers.len()).collect());
            number = number.saturating_add(u32::try_from(disk.layers.len()).unwrap_or(u32::MAX));
            entry.extend(disk.layers.iter().map(|layer| self.journalled(disk, layer)));
        }
        begun.journal.lock().await.append(&JournalEntry::Layers(entry)).await?;
        Ok((steps, numbers))
    }

    /// Reads all layers, stage by stage.
    async fn read(
        &mut self,
        context: &JobContext,
        begun: &LayerInputs<'_>,
        steps: &Steps,
        numbers: &[Vec<u32>],
    ) -> Result<(), JobError> {
        let figures = Arc::new(JobCounters::default());
        let mut roots = Roots::new();
        let last = steps.iter().flatten().map(|s| s.stage).max().unwrap_or(0);
        for stage in 0..=last {
            let at = |(disk, steps): (usize, &Vec<LayerStep>)| {
                let of_stage = steps.iter().enumerate().filter(|(_, s)| s.stage == stage);
                of_stage.map(|(layer, _)| (disk, layer)).collect::<Vec<_>>()
            };
            let of: Vec<(usize, usize)> = steps.iter().enumerate().flat_map(at).collect();
            if of.is_empty() {
                continue;
            }
            let mut jobs = Vec::with_capacity(of.len());
            let mut journalled = HashMap::new();
            for (local, (disk, layer)) in of.iter().enumerate() {
                jobs.push(
                    self.job(context, begun, (*disk, *layer), steps[*disk][*layer], &roots).await?,
                );
                let leaves = self.adopted(begun, &self.disks[*disk], *layer);
                journalled.extend(leaves.into_iter().map(|(leaf, page)| ((local, leaf), page)));
            }
            let before = figures.snapshot();
            let pipeline = Pipeline::new(
                context.store.clone(),
                context.sealer.clone(),
                context.pool.clone(),
                context.lease.clone(),
                figures.clone(),
                context.bounds(),
                begun.start.chunk_size,
                jobs,
            )
            .with_journal(begun.journal.clone(), journalled)
            .numbered(of.iter().map(|(disk, layer)| numbers[*disk][*layer]).collect());
            let captured = pipeline.capture().boxed().await?;
            self.close(&of);
            roots.extend(of.iter().copied().zip(captured));
            begun.stats.absorb(&figures.snapshot(), &before);
            self.stages.push(Stage { pipeline, of });
        }
        Ok(())
    }

    /// Closes the sources of layers until they are read again.
    fn close(&self, layers: &[(usize, usize)]) {
        for (disk, layer) in layers {
            self.disks[*disk].layers[*layer].source.close();
        }
    }

    /// The pipeline's work for a layer.
    async fn job(
        &self,
        context: &JobContext,
        begun: &LayerInputs<'_>,
        (disk, layer): (usize, usize),
        step: LayerStep,
        roots: &Roots,
    ) -> Result<DiskJob, JobError> {
        let of = &self.disks[disk];
        let (size, chunk_size) = (of.like.size, begun.start.chunk_size);
        let source = of.layers[layer].source.clone();
        let (other, known, masked) = match step.from {
            LayerBase::Parent => {
                let root = begun.parent.and_then(|p| self.root_in(p, of, &of.layers[layer]));
                let none = RangeSet::new();
                let plan =
                    DiskPlan::incremental(size, chunk_size, &none, root.unwrap_or(ChunkId::HOLE));
                // Without the root, the plan would read nothing, and the layer would be all zeros.
                return match root {
                    Some(_) => Ok(DiskJob { source, plan }),
                    None => {
                        Err(JobError::Unrestorable("a layer of the parent point is lost".into()))
                    }
                };
            }
            LayerBase::Nothing => {
                let allocated = {
                    let source = source.clone();
                    context.pool.read(0, move || source.allocated()).await?.0?
                };
                return Ok(DiskJob { source, plan: DiskPlan::full(size, chunk_size, &allocated) });
            }
            LayerBase::Point => {
                let now = of.now.unwrap_or_default();
                // Ranges that the point excludes are zeros in its tree, but checkpoints do not
                // exclude them.
                let masked = begun.start.excluded.get(now).map_or(&[][..], Vec::as_slice);
                let point = begun.disks[now].disk.clone();
                let other: DecidedRanges = Box::new(move |count| point.decided(count));
                (other, begun.roots[now], capture::ranges(masked))
            }
            LayerBase::Layer(at) => {
                let known = roots.get(&(disk, at)).copied().ok_or_else(|| {
                    JobError::Unrestorable("a layer is planned before its base".into())
                })?;
                let layer = of.layers[at].source.clone();
                let other: DecidedRanges = Box::new(move |count| layer.decided(count));
                (other, known, RangeSet::new())
            }
        };
        let decided = {
            let (source, step) = (source.clone(), step);
            let both =
                move || source.decided(step.own).and_then(|own| Ok(own.union(&other(step.other)?)));
            context.pool.read(0, both).await?.0?
        };
        let to_read = RangeSet::union(&decided, &masked);
        Ok(DiskJob { source, plan: DiskPlan::incremental(size, chunk_size, &to_read, known.id) })
    }

    /// Returns the roots. Reads and sends the chunks again that storage has lost meanwhile.
    ///
    /// # Errors
    /// [`JobError`].
    pub(super) async fn capture(&self) -> Result<Roots, JobError> {
        let mut roots = Roots::new();
        for stage in &self.stages {
            let captured = stage.pipeline.capture().boxed().await?;
            self.close(&stage.of);
            roots.extend(stage.of.iter().copied().zip(captured));
        }
        Ok(roots)
    }

    /// As [`Pipeline::recheck`], for all layers; afterwards everything is durable again.
    ///
    /// # Errors
    /// [`JobError`].
    pub(super) async fn recheck(&self, pgs: &[PgId]) -> Result<(), JobError> {
        for stage in &self.stages {
            stage.pipeline.recheck(pgs).boxed().await?;
            // The barrier of one pipeline cannot resend chunks that another one has put.
            stage.pipeline.capture().boxed().await?;
        }
        Ok(())
    }
}
