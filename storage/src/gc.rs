//! Garbage collection: removes records that no recovery point refers to.
//!
//! The leading coordinator numbers GC runs and controls how far each storage node may proceed.
//! Each node decides by itself which records to remove, based on root records.
//!
//! | step | action |
//! | --- | --- |
//! | mark | marks everything that the root records of all nodes refer to; data stored from now on is not affected |
//! | condemn | the node answers `no` for unmarked records, and stores them again if they are sent |
//! | sweep | after all jobs that relied on an earlier `yes` have ended: marks what they committed, removes the rest |
//!
//! A `yes` is a promise: the node keeps the chunk until the job that received the answer has ended
//! and the node has checked for its root record. Therefore no list of chunks in use is needed. The
//! state of a GC run is not stored: after a restart, the node answers `yes` for everything that
//! it has, and the leader starts a new GC run.

mod census;
pub(crate) mod compact;
mod defragment;
mod index_scan;
pub(crate) mod lost_pages;
mod mark;
pub(crate) mod marks;
mod page_set;
mod protocol;
pub mod removal;
mod roots;
mod surplus;
mod throttle;
mod unfinished;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use outrider_process::causes::with_causes;
use outrider_proto::frame::Space;
use outrider_proto::ids::{ChunkId, JobId, PgId};
use outrider_proto::layout::Layout;
use outrider_proto::rpc::Claim;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::error::StoreError;
use crate::losses::LossState;
use crate::named::NamedEntry;
use crate::peers::Peers;
use crate::store::Store;
use crate::store::gc::{CondemnedSet, PgRole};

use self::census::{Census, CensusResult, RecordOwner, SEVERAL_GROUPS};
use self::defragment::Defragmenter;
use self::index_scan::IndexScan;
pub use self::lost_pages::DamagedTree;
use self::lost_pages::RootHistory;
use self::mark::{MarkCoverage, MarkError, Marker, PointTree};
use self::marks::MarkSet;
pub use self::protocol::{CompactionFailure, GcOrder, GcProgress, GcStep};
use self::throttle::GcThrottle;
use self::unfinished::UnfinishedJobs;

/// Version of the GC protocol between coordinators and storage nodes.
pub const PROTOCOL_VERSION: u32 = 3;
/// Number of entries examined or removed at once. It is limited because backups use the same
/// writing thread.
const ENTRY_BATCH: usize = 1024;
/// Pause before a failed step is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Why a step has to be retried.
#[derive(Debug, thiserror::Error)]
enum GcError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Walk(#[from] MarkError),
    #[error(transparent)]
    Roots(#[from] roots::RootsError),
    #[error("cannot read or write the files of this storage node; check its disk and its log")]
    Io(#[from] std::io::Error),
}

/// The task that collects garbage.
pub struct GarbageCollector {
    /// This node.
    pub name: String,
    /// The node's segments and tables.
    pub store: Arc<Store>,
    /// Other nodes.
    pub peers: Arc<Peers>,
    /// The current layout.
    pub layout: watch::Receiver<Layout>,
    /// The leader's instructions.
    pub orders: watch::Receiver<GcOrder>,
    /// Progress of this node.
    pub progress: watch::Sender<GcProgress>,
    /// Folder for temporary files, for lists that do not fit into memory.
    pub dir: PathBuf,
    /// Memory for marks, bytes.
    pub memory: u64,
    /// Maximum write rate of compaction, bytes per second.
    pub rate: u64,
}

/// The state of a running GC run.
#[derive(Default)]
struct GcRun {
    condemned: Option<Arc<CondemnedSet>>,
    walked: MarkCoverage,
    layout: Layout,
    /// Manifests by the id of their root record.
    roots: BTreeMap<ChunkId, ChunkId>,
    /// The records that were lost when the run began.
    lost: BTreeSet<ChunkId>,
    /// What the store had received at its last complete defragmentation, bytes.
    defragmented: Option<u64>,
}

impl GcRun {
    /// Keeps only what the next GC run uses.
    fn reset(&mut self) {
        let (roots, defragmented) = (std::mem::take(&mut self.roots), self.defragmented);
        *self = Self { roots, defragmented, ..Self::default() };
    }
}

impl GarbageCollector {
    /// Follows the leader's instructions until cancelled.
    pub async fn run(mut self, token: CancellationToken) {
        let mut work = GcRun::default();
        loop {
            let order = self.orders.borrow_and_update().clone();
            let mut later = self.orders.clone();
            let replaced = async {
                loop {
                    if later.changed().await.is_err() {
                        std::future::pending::<()>().await;
                    }
                    let now = later.borrow_and_update();
                    if now.collection != order.collection || now.step == GcStep::None {
                        return;
                    }
                }
            };
            tokio::select! {
                () = self.follow(&order, &mut work) => {}
                () = replaced => continue,
                () = token.cancelled() => return,
            }
            tokio::select! {
                changed = self.orders.changed() => if changed.is_err() { return },
                () = token.cancelled() => return,
            }
        }
    }

    /// Proceeds as far as the instructions allow. It can be cancelled at any time.
    async fn follow(&self, order: &GcOrder, work: &mut GcRun) {
        let (known, reached) = {
            let now = self.progress.borrow();
            (now.collection, now.reached)
        };
        let begins = order.collection != known;
        if order.step != GcStep::None
            && (begins && order.step != GcStep::Mark || !begins && order.step > reached.next())
        {
            // The leader has waited for jobs that received answers from this process, not from the
            // previous one.
            let problem = "this storage node was restarted, and takes part in the next GC run";
            self.progress.send_modify(|now| problem.clone_into(&mut now.problem));
            return;
        }
        if order.step == GcStep::None || begins {
            self.store.pardon();
            work.reset();
            if order.step == GcStep::None {
                self.progress.send_if_modified(|now| {
                    let idle = now.reached == GcStep::Sweep || now.reached == GcStep::None;
                    let changed = !idle || !now.phase.is_empty() || !now.problem.is_empty();
                    if !idle {
                        now.reached = GcStep::None;
                    }
                    now.phase = "";
                    now.problem.clear();
                    changed
                });
                return;
            }
            self.progress.send_modify(|now| {
                let (collection, compaction) = (order.collection, now.compaction.take());
                *now = GcProgress { collection, compaction, ..GcProgress::default() };
            });
        }
        while self.progress.borrow().reached < order.step {
            let step = self.progress.borrow().reached;
            let done = match step {
                GcStep::None => self.mark(order, work).await,
                GcStep::Mark => {
                    work.condemned.iter().for_each(|c| self.store.condemn(Arc::clone(c)));
                    self.reached(GcStep::Condemn, "waiting for jobs");
                    Ok(())
                }
                GcStep::Condemn => self.sweep(order, work).await,
                GcStep::Sweep => Ok(()),
            };
            if let Err(error) = done {
                let why = with_causes(&error);
                tracing::warn!(why, "garbage collection makes no progress; will retry");
                self.progress.send_modify(|now| now.problem = why);
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn mark(&self, order: &GcOrder, work: &mut GcRun) -> Result<(), GcError> {
        self.phase("marking");
        // The order may arrive before its layout, and marks under an earlier one are never swept.
        let mut layouts = self.layout.clone();
        let current = layouts.wait_for(|layout| layout.epoch >= order.layout).await;
        work.layout = current.map(|layout| layout.clone()).map_err(|_| MarkError::Layout)?;
        work.lost = self.store.losses().of(LossState::Lost);
        // Records stored from now on are not affected.
        let boundary = self.store.boundary().await?;
        let ids = self.store.status().chunks;
        let marks = Arc::new(MarkSet::new(ids + ids / 8, self.memory, order.collection));
        let trees = self.trees(order, work).await?;
        let (census, throttle) = (Census::new(ids), GcThrottle::new(&self.store));
        let walk = Marker { census: Some(&census), ..self.walk(work, &marks, &throttle) };
        let walked = walk.mark(trees, None).await?;
        if !walked.damaged.is_empty() {
            let history = RootHistory::read(&self.store).await?;
            let removable =
                lost_pages::removable(&walk, &history, &walked.damaged, &order.damaged).await?;
            let retained = lost_pages::retain(&walk, &boundary, &removable).await?;
            self.progress.send_modify(|now| now.retained_bytes = retained);
        }
        work.walked = walked;
        let groups = (0..work.layout.pgs.len()).map(|pg| PgId(u16::try_from(pg).unwrap_or(0)));
        let settled = order.layout == work.layout.epoch
            && work.layout.moves.is_empty()
            && work.layout.node(&self.name).is_some();
        let share = |pg| match (work.layout.keeps(&self.name, pg), settled) {
            (true, _) => PgRole::Kept,
            (false, true) => PgRole::Elsewhere,
            (false, false) => PgRole::Unsure,
        };
        let groups = groups.map(share).collect();
        let condemned = Arc::new(CondemnedSet::new(boundary, marks, groups));
        self.survey(order, &condemned, &work.layout, &census, &throttle).await?;
        work.condemned = Some(condemned);
        self.reached(GcStep::Mark, "marked");
        Ok(())
    }

    fn walk<'a>(
        &'a self,
        work: &'a GcRun,
        marks: &'a MarkSet,
        throttle: &'a GcThrottle<'a>,
    ) -> Marker<'a> {
        Marker {
            store: &self.store,
            peers: &self.peers,
            layout: &work.layout,
            name: &self.name,
            dir: &self.dir,
            marks,
            census: None,
            seen: self,
            throttle,
        }
    }

    /// The trees of all root records on all nodes, and of all points in the catalogue.
    async fn trees(&self, order: &GcOrder, work: &mut GcRun) -> Result<Vec<PointTree>, GcError> {
        let roots =
            roots::all(&self.store, &self.peers, &work.layout, &self.name, &mut work.roots).await?;
        let groups = order.groups.iter().copied().chain(std::iter::repeat(SEVERAL_GROUPS));
        let claims = order.claims.iter().copied().chain(std::iter::repeat(Claim::Kept));
        let mut trees: BTreeMap<ChunkId, PointTree> = order
            .manifests
            .iter()
            .zip(groups.zip(claims).map(|(group, claim)| RecordOwner(group, claim)))
            .map(|(&manifest, owner)| {
                (manifest, PointTree { manifest, point: None, listed: true, owner })
            })
            .collect();
        for (point, manifest) in roots {
            let new = PointTree {
                manifest,
                point: None,
                listed: false,
                owner: RecordOwner(SEVERAL_GROUPS, Claim::Kept),
            };
            trees.entry(manifest).or_insert(new).point = Some(point);
        }
        // The log names the point if it is damaged.
        for (point, manifest) in self.store.losses().rootless().unwrap_or_default() {
            trees.entry(manifest).and_modify(|tree| tree.point = Some(point));
        }
        Ok(trees.into_values().collect())
    }

    /// Counts the records that would be removed, and those that only one protection group needs.
    /// Marks those that unfinished backups have stored.
    async fn survey(
        &self,
        order: &GcOrder,
        condemned: &CondemnedSet,
        layout: &Layout,
        census: &Census,
        throttle: &GcThrottle<'_>,
    ) -> Result<(), GcError> {
        self.phase("counting");
        let unfinished = UnfinishedJobs::new(&self.store, order)?;
        let mut counted = CensusResult::default();
        let mut groups: BTreeMap<u16, (u64, u64)> = BTreeMap::new();
        let mut scan = IndexScan::start(&self.store);
        while let Some(entries) = scan.next().await? {
            let unmarked = entries.iter().filter(|(id, at)| condemned.holds(id, at));
            let sent = unfinished.sent(&self.store, unmarked).await;
            sent.iter().for_each(|id| condemned.marks.mark(id));
            for (id, at) in &entries {
                let group = layout.pg_of(id).map_or(0, |pg| pg.0);
                let (all, garbage) = groups.entry(group).or_default();
                *all += u64::from(at.len);
                census.count(id, u64::from(at.len), &mut counted);
                if condemned.holds(id, at) || condemned.is_surplus(id, at) {
                    *garbage += u64::from(at.len);
                }
            }
            self.count(entries.len());
            throttle.pause().await;
        }
        let share = |(all, garbage): &(u64, u64)| garbage.saturating_mul(1000) / (*all).max(1);
        // Copies that other nodes now hold are removed regularly, so they do not count here.
        let kept = |group: u16| layout.keeps(&self.name, PgId(group));
        let of_kept = groups.iter().filter(|(group, _)| kept(**group));
        let worst = of_kept.map(|(_, sizes)| share(sizes)).max().unwrap_or(0);
        self.progress.send_modify(|now| {
            now.group_bytes = counted.groups;
            (now.locked_bytes, now.waiting_bytes) = (counted.locked, counted.waiting);
            now.reclaimable_bytes = groups.values().map(|(_, garbage)| garbage).sum();
            now.worst_permille = u32::try_from(worst).unwrap_or(1000);
        });
        Ok(())
    }

    async fn sweep(&self, order: &GcOrder, work: &mut GcRun) -> Result<(), GcError> {
        let Some(condemned) = work.condemned.clone() else { return Ok(()) };
        if self.layout.borrow().epoch != work.layout.epoch {
            // The leader starts a new GC run; nothing is removed until then.
            return Err(MarkError::Layout.into());
        }
        self.phase("marking what was committed meanwhile");
        let trees = self.trees(order, work).await?;
        let throttle = GcThrottle::new(&self.store);
        let walk = self.walk(work, &condemned.marks, &throttle);
        let damaged = walk.mark(trees, Some(&work.walked)).await?.damaged;
        if !damaged.is_subset(&work.walked.damaged) {
            // Other nodes may be removing the pages that tell what can go, so that is left to the
            // next GC run.
            let retained = lost_pages::retain(&walk, &condemned.boundary, &HashSet::new()).await?;
            self.progress.send_modify(|now| now.retained_bytes += retained);
        }
        self.phase("removing");
        let mut live = compact::LiveSpace::new(&condemned.boundary);
        if !damaged.is_empty() || !work.walked.damaged.is_empty() {
            RootHistory::read(&self.store).await?.files.iter().for_each(|file| live.pin(file));
        }
        let mut scan = IndexScan::start(&self.store);
        while let Some(entries) = scan.next().await? {
            self.count(entries.len());
            self.release_surplus(&work.layout, &condemned, &entries).await;
            let (gone, kept): (Vec<_>, Vec<_>) =
                entries.into_iter().partition(|(id, at)| condemned.holds(id, at));
            kept.iter().for_each(|(_, at)| live.add(at));
            if !gone.is_empty() {
                self.store.sweep(gone).await?;
            }
            throttle.pause().await;
        }
        self.forget_journals(order, &condemned).await?;
        self.store.losses().set_forgettable(work.lost.clone());
        self.store.pardon();
        self.phase("compacting");
        let mut defragmented = work.defragmented;
        let defragmenter = Defragmenter { walk: &walk, memory: self.memory, rate: self.rate };
        if let Err(error) = defragmenter.run(&mut defragmented, &mut live).await {
            // Compaction must run all the same: it is what frees space.
            tracing::warn!(
                why = with_causes(&error),
                "defragmentation failed; the next GC run tries again"
            );
        }
        for space in [Space::Root, Space::Journal, Space::State] {
            self.each_name(space, |name| {
                live.add(&name.location);
                false
            })
            .await?;
        }
        let (freed, failure) =
            compact::compact(&self.store, &live, self.rate, &throttle, self).await?;
        work.defragmented = defragmented;
        work.reset();
        self.progress.send_modify(|now| {
            now.freed_bytes = freed;
            now.reclaimable_bytes = failure.as_ref().map_or(0, |failure| failure.garbage_bytes);
            now.compaction = failure;
        });
        tracing::info!(freed_bytes = freed, "garbage collection finished");
        self.reached(GcStep::Sweep, "");
        Ok(())
    }

    /// Removes the journals of jobs that have ended.
    async fn forget_journals(
        &self,
        order: &GcOrder,
        condemned: &CondemnedSet,
    ) -> Result<(), GcError> {
        let outdated = |name: &NamedEntry| {
            let job = name.key.first_chunk::<16>().map(|id| JobId::from_bytes(*id));
            condemned.boundary.covers(&name.location)
                && job.is_some_and(|job| !order.open_jobs.contains(&job))
        };
        self.each_name(Space::Journal, outdated).await
    }

    /// Calls `look` for each name in a space, and removes the names for which it returns true.
    async fn each_name(
        &self,
        space: Space,
        mut look: impl FnMut(&NamedEntry) -> bool,
    ) -> Result<(), GcError> {
        let mut after = Vec::new();
        loop {
            let mut names = self.store.list_names(space, &after, ENTRY_BATCH)?;
            let Some(last) = names.last() else { return Ok(()) };
            after.clone_from(&last.key);
            names.retain(&mut look);
            if !names.is_empty() {
                self.store.forget_names(space, names).await?;
            }
            tokio::task::yield_now().await;
        }
    }

    fn phase(&self, phase: &'static str) {
        let total = self.store.status().chunks;
        self.progress.send_modify(|now| {
            now.phase = phase;
            (now.began, now.done, now.total) = (Some(Instant::now()), 0, total);
        });
    }

    fn count(&self, more: usize) {
        self.progress.send_modify(|now| now.done += more as u64);
    }

    fn reached(&self, step: GcStep, phase: &'static str) {
        self.progress.send_modify(|now| {
            now.reached = step;
            now.phase = phase;
            now.problem.clear();
            (now.done, now.total) = (0, 0);
        });
    }
}

impl mark::ProgressObserver for GarbageCollector {
    fn seen(&self, read: u64, known: u64) {
        self.progress.send_modify(|now| (now.done, now.total) = (read, known));
    }
}

#[cfg(test)]
mod tests;
