//! Assesses each backup, and compares the files of an unusual one with those of an earlier point.
//!
//! The leader reads them itself. A host must not gain access to stored data by reporting unusual figures.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::task::{Poll, ready};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, join_all};
use outrider_control::unusual_change::{self, BackupFigures};
use outrider_proto::ids::{ChunkId, PointId, VmKey};
use outrider_state::points::unusual_change::ChangeAssessment;
use outrider_state::points::{CommitProposal, Point};
use outrider_state::{Change, State, levels};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::api::operator::read_access;
use crate::frontend::{ComparedFiles, FileComparer, StorageOutage};
use crate::leader::Leader;

/// A call waits this long for the result.
const POLL_TIME: Duration = Duration::from_secs(2);
/// Including the wait for other comparisons.
const TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// Between the starts of a comparison during an outage of storage.
const OUTAGE_PAUSE: Duration = Duration::from_secs(5);
const MAX_COMPARISONS: usize = 4096;
/// A comparison takes up to about 200 MB.
static PERMIT: Semaphore = Semaphore::const_new(1);

type Comparison = Shared<BoxFuture<'static, ComparedFiles>>;

/// The recent comparisons with their starts, by earlier point and new manifest.
#[derive(Default)]
pub(crate) struct FileComparisons {
    pub(crate) comparer: OnceLock<Arc<FileComparer>>,
    recent: Mutex<BTreeMap<(PointId, String), (Instant, Comparison)>>,
    last_outage: Arc<Mutex<Option<Instant>>>,
    /// Since when other work has waited for a point that storage does not deliver.
    awaited: Mutex<BTreeMap<PointId, Instant>>,
}

impl FileComparisons {
    fn has_waited_too_long(&self, point: PointId) -> bool {
        let mut awaited = self.awaited.lock();
        awaited.retain(|_, since| since.elapsed() < 4 * TIMEOUT);
        awaited.entry(point).or_insert_with(Instant::now).elapsed() > TIMEOUT
    }
}

/// The assessment for a commit; `None` while members of older releases would ignore it.
///
/// An agent waits only for its VM's previous backup, or while the members are being upgraded.
pub(super) async fn assessment(
    leader: &Leader,
    proposal: &CommitProposal,
    can_wait: bool,
) -> Poll<Option<ChangeAssessment>> {
    let replica = leader.member().replica();
    let (level, job) = replica.read(|state| {
        (state.members.level, state.jobs.get(proposal.job).map(|job| (job.vm.clone(), job.domain)))
    });
    let job = job.filter(|(vm, _)| level >= levels::UNUSUAL_CHANGE && vm.profile().has_disks);
    let Some((vm, domain)) = job else { return Poll::Ready(None) };
    if conclude(leader, &vm, true).await.is_none() && can_wait {
        return Poll::Pending;
    }
    let CommitProposal { stats, taken_ms, parent, point, manifest, .. } = *proposal;
    let assess = |files| {
        let backup = BackupFigures { stats, taken_ms, is_full: parent.is_none(), files };
        replica.read(|state| unusual_change::assess(state, &vm, &backup, domain))
    };
    let mut change = assess(None);
    if level >= levels::LATE_ASSESSMENTS && leader.file_comparisons.comparer.get().is_some() {
        return Poll::Ready(Some(change));
    }
    if let Some(earlier) = change.compare_with.filter(|_| can_wait) {
        change = assess(ready!(poll(leader, earlier, point, manifest).await).unwrap_or_default());
    }
    Poll::Ready(Some(ChangeAssessment { compare_with: None, ..change }))
}

/// Ends the pending assessments, also those that another leader has left.
pub(crate) async fn keep_concluding(leader: Arc<Leader>) {
    let replica = leader.member().replica();
    let mut changes = replica.changes();
    loop {
        let vms: Vec<_> = replica.read(|state| state.changes.pending.keys().cloned().collect());
        if vms.is_empty() && changes.changed().await.is_ok() {
            continue;
        }
        if leader.member().leads().is_some() && leader.keys().is_some() {
            join_all(Vec::from_iter(vms.iter().map(|vm| conclude(&leader, vm, false)))).await;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// `None` if the VM still has a pending assessment afterwards.
async fn conclude(leader: &Leader, vm: &VmKey, is_committing: bool) -> Option<()> {
    let replica = leader.member().replica();
    let pending = replica.read(|state| {
        let (id, by_figures) = state.changes.pending.get(vm)?;
        Some((*id, by_figures.compare_with.zip(state.points.get(id).map(|it| it.manifest))))
    });
    let Some((point, inputs)) = pending else { return Some(()) };
    let files = match inputs {
        Some((earlier, manifest)) => poll(leader, earlier, point, manifest).await,
        None => Poll::Ready(Ok(None)),
    };
    let Poll::Ready(files) = files else { return None };
    // The verdict waits for storage, but holds up no backup and no switch for ever.
    let gives_up = || {
        (is_committing || replica.read(|state| is_switching(state, vm)))
            && leader.file_comparisons.has_waited_too_long(point)
    };
    if files.is_err() && !gives_up() {
        sleep(RETRY_PAUSE).await;
        return None;
    }
    let files = files.unwrap_or_default();
    let assessment = Box::new(replica.read(|state| unusual_change::conclude(state, vm, files))?);
    let is_unusual = assessment.passed_limit_bytes.is_some();
    if let Err(error) =
        leader.propose(Change::EndAssessment { vm: vm.clone(), point, assessment }).await
    {
        tracing::debug!(%error, %point, "the assessment stays pending");
        sleep(RETRY_PAUSE).await;
        return None;
    }
    if is_unusual {
        leader.request_state_backup();
    }
    Some(())
}

fn is_switching(state: &State, vm: &VmKey) -> bool {
    let mut standbys = state.standbys.vms.iter();
    standbys.any(|(original, it)| it.operation.is_some() && it.active().unwrap_or(original) == vm)
}

/// Starts or joins a comparison. Its result is `None` if the files cannot be read in time.
async fn poll(
    leader: &Leader,
    earlier: PointId,
    id: PointId,
    manifest: ChunkId,
) -> Poll<ComparedFiles> {
    match join(leader, earlier, id, manifest) {
        Some(comparison) => timeout(POLL_TIME, comparison).await.map_or(Poll::Pending, Poll::Ready),
        None => Poll::Ready(Ok(None)),
    }
}

fn join(leader: &Leader, earlier: PointId, id: PointId, manifest: ChunkId) -> Option<Comparison> {
    let key = (earlier, manifest.to_string());
    let mut recent = leader.file_comparisons.recent.lock();
    recent.retain(|_, (start, comparison)| {
        let is_void = comparison.peek().is_some_and(Result::is_err);
        start.elapsed() < if is_void { OUTAGE_PAUSE } else { 2 * TIMEOUT }
    });
    if let Some((_, comparison)) = recent.get(&key) {
        return Some(comparison.clone());
    }
    (recent.len() < MAX_COMPARISONS).then_some(())?;
    let comparer = Arc::clone(leader.file_comparisons.comparer.get()?);
    let before = leader.member().replica().read(|state| state.points.get(&earlier).cloned())?;
    let after = Point { id, manifest, ..before.clone() };
    let access = |point| read_access(leader, point, &comparer.reader).ok();
    let points = [access(&before)?, access(&after)?];
    let task = AbortOnDropHandle::new(tokio::spawn(timeout(TIMEOUT, async move {
        let _permit = PERMIT.acquire().await;
        let changes = (comparer.compare)(points).await;
        tracing::info!(
            vm = before.vm_name,
            ?changes,
            "compared the files with an earlier recovery point"
        );
        changes
    })));
    let (start, last_outage) = (Instant::now(), Arc::clone(&leader.file_comparisons.last_outage));
    let comparison = task.map(move |ended| match ended {
        Ok(Ok(changes)) => changes.inspect_err(|_| *last_outage.lock() = Some(Instant::now())),
        // An outage has used up its time.
        _ if *last_outage.lock() > Some(start) => Err(StorageOutage),
        _ => Ok(None),
    });
    let comparison = comparison.boxed().shared();
    recent.insert(key, (start, comparison.clone()));
    Some(comparison)
}
