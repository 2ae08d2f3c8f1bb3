//! Compares new backups in the background, one at a time, beside the comparisons that something
//! waits for.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_control::unusual_change::routine::{RoutineComparison, RoutineComparisons};
use outrider_proto::answer::Answer;
use outrider_proto::ids::VmKey;
use outrider_state::{Change, State, levels};
use tokio::time::{Instant, sleep};

use super::{POLL_INTERVAL, compare_points, gives_way_to_restore};
use crate::frontend::{ComparedFiles, ComparisonDepth};
use crate::leader::Leader;

/// The pause after a VM's failed attempt doubles from the first to the longest.
const FIRST_RETRY_PAUSE: Duration = Duration::from_secs(5);
const MAX_RETRY_PAUSE: Duration = Duration::from_mins(30);
/// The rest after a comparison takes as long as that did, or this many times as long during a restore.
const RESTORE_REST_FACTOR: u32 = 4;
const MAX_REST: Duration = Duration::from_mins(1);

struct Retry {
    due_at: Instant,
    pause: Duration,
}

pub(super) async fn keep_comparing(leader: &Leader) {
    let replica = leader.member().replica();
    let mut changes = replica.changes();
    let mut comparisons = RoutineComparisons::default();
    let mut retries = BTreeMap::<VmKey, Retry>::new();
    loop {
        let is_ready = |vm: &VmKey| retries.get(vm).is_none_or(|own| own.due_at <= Instant::now());
        let next = replica.read(|state| {
            can_compare(leader, state).then(|| comparisons.next(state, is_ready)).flatten()
        });
        let Some(comparison) = next else {
            // Retries, and the keys of a new leader, come without a change of the state.
            _ = tokio::time::timeout(FIRST_RETRY_PAUSE, changes.changed()).await;
            sleep(POLL_INTERVAL).await;
            continue;
        };

        let started_at = Instant::now();
        let vm = &comparison.vm;
        match compare_and_record(leader, &mut comparisons, &comparison).await {
            Ok(()) => _ = retries.remove(vm),
            Err(reason) => {
                tracing::info!(%vm, reason, "the backup was not compared; will retry");
                let pause = retries.get(vm).map_or(FIRST_RETRY_PAUSE, |last| last.pause * 2);
                let pause = pause.min(MAX_RETRY_PAUSE);
                retries.insert(vm.clone(), Retry { due_at: Instant::now() + pause, pause });
            }
        }
        retries.retain(|_, retry| retry.due_at.elapsed() < MAX_RETRY_PAUSE);

        // Storage and the leader's processors are left to other work.
        let factor = if replica.read(gives_way_to_restore) { RESTORE_REST_FACTOR } else { 1 };
        sleep((started_at.elapsed() * factor).min(MAX_REST)).await;
    }
}

fn can_compare(leader: &Leader, state: &State) -> bool {
    leader.member().leads().is_some()
        && leader.keys().is_some()
        && leader.file_comparisons.comparer.get().is_some()
        && state.members.level >= levels::V0_7
}

/// Fails with the reason.
async fn compare_and_record(
    leader: &Leader,
    comparisons: &mut RoutineComparisons,
    comparison: &RoutineComparison,
) -> Result<(), String> {
    let files = match compare(leader, comparison).await {
        Answer::Yes(files) => Some(files),
        Answer::No => None,
        Answer::Unknown { reason } => return Err(reason),
    };
    let replica = leader.member().replica();
    let Some(result) = replica.read(|state| comparisons.conclude(state, comparison, files)) else {
        return Ok(());
    };

    let is_unusual = result.alarm.is_some();
    let change = Change::EndRoutineComparison(Box::new(result));
    leader.propose(change).await.map_err(|error| error.to_string())?;
    if is_unusual {
        leader.request_state_backup();
    }
    Ok(())
}

async fn compare(leader: &Leader, comparison: &RoutineComparison) -> ComparedFiles {
    let Some((earlier, comparer)) = comparison.earlier.zip(leader.file_comparisons.comparer.get())
    else {
        return Answer::No;
    };
    let ids = [earlier, comparison.point];
    let points =
        leader.member().replica().read(|state| ids.map(|id| state.points.get(&id).cloned()));
    let [Some(before), Some(after)] = points else {
        return Answer::unknown("one of the recovery points was deleted");
    };
    compare_points(leader, comparer, [&before, &after], ComparisonDepth::Routine).await
}
