//! Assesses each backup, and compares the files of an unusual one with those of an earlier point.
//!
//! The leader reads them itself. A host must not gain access to stored data by reporting unusual figures.

mod queue;
mod routine;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use outrider_control::alarm_rules::unusual_change::MAX_FAILING_CHECK_MS;
use outrider_control::unusual_change::lookahead::Lookahead;
use outrider_control::unusual_change::{self, BackupFigures};
use outrider_proto::answer::Answer;
use outrider_proto::ids::{PointId, VmKey};
use outrider_state::points::unusual_change::ChangeAssessment;
use outrider_state::points::{CommitProposal, Point};
use outrider_state::{Change, State};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use self::queue::{ComparisonKey, ComparisonQueue};
use crate::api::operator::read_access;
use crate::frontend::{ComparedFiles, ComparisonDepth, FileComparer};
use crate::leader::Leader;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of older points that are tried in place of one without readable files.
const MAX_STAND_INS: usize = 16;

#[derive(Default)]
pub(crate) struct FileComparisons {
    pub(crate) comparer: OnceLock<Arc<FileComparer>>,
    queue: Mutex<ComparisonQueue>,
    asked: Notify,
}

impl FileComparisons {
    /// Queues a comparison, or keeps it queued. Returns the result of its last attempt.
    fn ask(&self, key: ComparisonKey, is_urgent: bool) -> Option<ComparedFiles> {
        let result = self.queue.lock().ask(key, is_urgent, Instant::now());
        self.asked.notify_one();
        result
    }
}

/// The assessment for a commit; `None` if its point is not assessed.
pub(super) fn assess(
    leader: &Leader,
    state: &State,
    proposal: &CommitProposal,
) -> Option<ChangeAssessment> {
    let job = state.jobs.get(proposal.job)?;
    if job.way_back().is_some() || !job.vm.profile().has_disks {
        return None;
    }

    let CommitProposal { stats, taken_ms, parent, .. } = *proposal;
    let backup = BackupFigures { stats, taken_ms, is_full: parent.is_none(), files: None };
    let change = unusual_change::assess(state, &job.vm, &backup, job.domain);

    if let Some((_, pending)) = state.changes.pending.get(&job.vm) {
        // It stays open even if the earlier one ends before this commit, which changes the history.
        let compare_with = pending.compare_with;
        let history = change.history;
        return Some(ChangeAssessment { history, passed_limit_bytes: None, compare_with });
    }

    let can_compare = leader.file_comparisons.comparer.get().is_some();
    Some(ChangeAssessment { compare_with: change.compare_with.filter(|_| can_compare), ..change })
}

/// Ends the pending assessments, also those that another leader has left, and compares all other
/// backups in the background.
pub(crate) async fn keep_concluding(leader: Arc<Leader>) {
    tokio::join!(
        conclude_pending(&leader),
        run_comparisons(&leader),
        routine::keep_comparing(&leader)
    );
}

async fn conclude_pending(leader: &Leader) {
    let replica = leader.member().replica();
    let mut changes = replica.changes();
    let mut lookaheads = BTreeMap::<PointId, Lookahead>::new();
    loop {
        let pending: BTreeMap<PointId, VmKey> = replica.read(|state| {
            state.changes.pending.iter().map(|(vm, (point, _))| (*point, vm.clone())).collect()
        });
        lookaheads.retain(|point, _| pending.contains_key(point));

        if pending.is_empty() && changes.changed().await.is_ok() {
            continue;
        }
        if leader.member().leads().is_some() && leader.keys().is_some() {
            for (point, vm) in &pending {
                look_ahead(leader, vm, lookaheads.entry(*point).or_default()).await;
                advance(leader, vm).await;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Raises the alarm for a backup that waits behind a blocked assessment.
async fn look_ahead(leader: &Leader, vm: &VmKey, lookahead: &mut Lookahead) {
    let compare = |earlier, point: &Point| {
        let key = ComparisonKey { earlier, point: point.id, manifest: point.manifest };
        leader.file_comparisons.ask(key, false)
    };

    let mut advanced = lookahead.clone();
    let change = leader.member().replica().read(|state| advanced.advance(state, vm, compare));
    if let Some(change) = change {
        if let Err(error) = leader.propose(change).await {
            tracing::debug!(%error, %vm, "the unusual change was not recorded; will retry");
            return;
        }
        leader.request_state_backup();
    }
    *lookahead = advanced;
}

/// Records what has become of a VM's pending assessment, and of those that wait for it.
async fn advance(leader: &Leader, vm: &VmKey) {
    let replica = leader.member().replica();
    while let Some(change) = replica.read(|state| next_change(leader, state, vm)) {
        let is_unusual = matches!(
            &change,
            Change::EndAssessment { assessment, .. } if assessment.passed_limit_bytes.is_some()
        );
        if let Err(error) = leader.propose(change).await {
            tracing::debug!(%error, %vm, "the assessment stays pending");
            return;
        }
        if is_unusual {
            leader.request_state_backup();
        }
    }
}

/// `None` while there is nothing new.
fn next_change(leader: &Leader, state: &State, vm: &VmKey) -> Option<Change> {
    let point = state.unassessed_point(vm)?;
    let end = |files| {
        let assessment = Box::new(unusual_change::conclude(state, vm, files)?);
        Some(Change::EndAssessment { vm: vm.clone(), point, assessment })
    };
    let Some(key) = needed_comparison(state, vm) else { return end(None) };
    let reason = match leader.file_comparisons.ask(key, is_switching(state, vm))? {
        Answer::Yes(files) => return end(Some(files)),
        Answer::No => return end(None),
        Answer::Unknown { reason } => reason,
    };

    // Files can excuse unusual figures, but their alarm does not wait for ever for that.
    let committed_ms = state.points.get(&point)?.committed_ms;
    let age_ms = leader.member().clock().unix_millis().saturating_sub(committed_ms);
    if age_ms >= MAX_FAILING_CHECK_MS
        && unusual_change::reassess(state, vm)?.passed_limit_bytes.is_some()
    {
        return end(None);
    }

    let is_new = state.assessment_failure(vm) != Some(reason.as_str());
    is_new.then(|| Change::AssessmentFailed { vm: vm.clone(), point, reason })
}

fn needed_comparison(state: &State, vm: &VmKey) -> Option<ComparisonKey> {
    let earlier = unusual_change::reassess(state, vm)?.compare_with?;
    let point = unusual_change::point_to_compare(state, vm)?;
    // An operator may have deleted it.
    state.points.get(&earlier)?;
    Some(ComparisonKey { earlier, point: point.id, manifest: point.manifest })
}

fn is_switching(state: &State, vm: &VmKey) -> bool {
    let mut standbys = state.standbys.vms.iter();
    standbys.any(|(original, standby)| {
        standby.operation.is_some() && standby.active().unwrap_or(original) == vm
    })
}

/// Runs one comparison at a time, because each takes up to about 200 MB.
async fn run_comparisons(leader: &Leader) {
    let FileComparisons { queue, asked, .. } = &leader.file_comparisons;
    loop {
        let gives_way = leader.member().replica().read(gives_way_to_restore);
        queue.lock().gives_way = gives_way;

        let next = queue.lock().next(Instant::now());
        let Some(key) = next else {
            asked.notified().await;
            continue;
        };
        // As when an operator has accepted the point, or another member leads.
        let abandoned = async {
            while queue.lock().is_wanted(key, Instant::now()) {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            result = compare(leader, key) => queue.lock().record(key, result, Instant::now()),
            () = abandoned => {}
        }
    }
}

/// At any sign of an attack the comparisons go on, because they tell which points to restore.
fn gives_way_to_restore(state: &State) -> bool {
    let changes = &state.changes;
    state.jobs.running().any(|(job, _)| job.work.kind().is_recovery())
        && changes.unusual.is_empty()
        && changes.pending.values().all(|(_, figures)| figures.passed_limit_bytes.is_none())
}

async fn compare(leader: &Leader, key: ComparisonKey) -> ComparedFiles {
    let Some(comparer) = leader.file_comparisons.comparer.get() else {
        return Answer::unknown("the leader cannot read files yet");
    };
    let before = leader.member().replica().read(|state| state.points.get(&key.earlier).cloned());
    let Some(before) = before else {
        return Answer::unknown(format!("recovery point {} was deleted", key.earlier));
    };
    let after = Point { id: key.point, manifest: key.manifest, ..before.clone() };
    let compare_with =
        |earlier| compare_points(leader, comparer, [earlier, &after], ComparisonDepth::Full);
    let changes = compare_with(&before).await;
    if !matches!(changes, Answer::No) {
        return changes;
    }

    let older_points = leader.member().replica().read(|state| stand_ins(state, &before));
    // An older point helps only if the files of the new one can be read.
    if older_points.is_empty() || matches!(compare_with(&after).await, Answer::No) {
        return Answer::No;
    }
    for older in &older_points {
        match compare_with(older).await {
            Answer::Yes(files) => return Answer::Yes(unusual_change::without_excuses(files)),
            Answer::No => {}
            unknown @ Answer::Unknown { .. } => return unknown,
        }
    }
    Answer::No
}

/// The intact ancestors of a point, newest first.
fn stand_ins(state: &State, point: &Point) -> Vec<Point> {
    let can_stand_in = |older: &&Point| {
        state.missing(&older.id) == 0
            && point.ancestry.as_ref().is_none_or(|own| !own.excludes(older))
    };
    let history = state.history(&point.vm).into_iter().rev();
    let older_points = history.skip_while(|other| other.id != point.id).skip(1);
    older_points.filter(can_stand_in).take(MAX_STAND_INS).cloned().collect()
}

async fn compare_points(
    leader: &Leader,
    comparer: &FileComparer,
    [before, after]: [&Point; 2],
    depth: ComparisonDepth,
) -> ComparedFiles {
    let points = match [before, after].map(|point| read_access(leader, point, &comparer.reader)) {
        [Ok(before), Ok(after)] => [before, after],
        [Err(status), _] | [_, Err(status)] => return Answer::unknown(status.message()),
    };

    let changes = (comparer.compare)(points, depth).await;
    let vm = &before.vm_name;
    match depth {
        ComparisonDepth::Full => {
            tracing::info!(vm, ?changes, "compared the files with an earlier recovery point");
        }
        ComparisonDepth::Routine => tracing::debug!(vm, ?changes, "checked for deleted files"),
    }
    changes
}
