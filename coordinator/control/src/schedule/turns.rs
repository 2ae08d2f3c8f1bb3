//! The order of restores that were started together. Pure.

use outrider_state::State;
use outrider_state::jobs::{Job, JobStage, RestoreOrder, Work};

use super::{LeaderFacts, WaitReason};

/// Why a restore waits for others. `None` once they have ended, whatever their results, or their VMs
/// run from their recovery points; and for jobs that have begun.
pub(super) fn waits(
    state: &State,
    live: &LeaderFacts,
    job: &Job,
    now_ms: u64,
) -> Option<WaitReason> {
    let turn = turn_of(job).filter(|_| job.attempts.is_empty())?;
    let is_before = |other: &&Job| {
        turn_of(other).is_some_and(|other| other.run == turn.run && other.order < turn.order)
    };
    // One that was given up may wait long for its host to clean up.
    let is_given_up =
        |other: &&Job| matches!(&other.work, Work::Restore(restore) if restore.only_discards());
    let mut unfinished = state
        .jobs
        .restores()
        .filter(|other| !is_given_up(other) && !live.instant_recoveries.contains_key(&other.id));
    if let Some(first) = unfinished.find(is_before) {
        return Some(WaitReason::Turn(first.vm_name.clone()));
    }
    if turn.delay_ms == 0 {
        return None;
    }
    let ended = state.jobs.iter().filter(is_before).filter_map(|job| match job.stage {
        JobStage::Ended { at_ms, .. } => Some(at_ms),
        JobStage::Pending { .. } | JobStage::Leased(_) => {
            live.instant_recoveries.get(&job.id).copied()
        }
    });
    let last = ended.max()?;
    // A leader whose clock was ahead may have written the time.
    let passed = last > now_ms || now_ms - last >= turn.delay_ms;
    (!passed).then_some(WaitReason::Pause)
}

fn turn_of(job: &Job) -> Option<&RestoreOrder> {
    match &job.work {
        Work::Restore(restore) => restore.turn.as_ref(),
        Work::Backup { .. } | Work::Cleanup { .. } | Work::Standby(_) | Work::WayBack(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::{ChunkId, JobId, PointId};
    use outrider_state::jobs::{Restore, RunConfirmation};
    use outrider_state::testing::{World, backed_up};

    use super::*;

    fn restore(point: PointId, turn: RestoreOrder) -> Work {
        Work::Restore(Box::new(Restore {
            turn: Some(turn),
            ..Restore::copy(point, ChunkId([3; 32]), "hv1".to_owned(), "copy".to_owned())
        }))
    }

    #[test]
    fn a_restore_waits_for_those_before_it_however_they_end_and_then_for_its_pause() {
        let mut w = World::new();
        let (vm, point) = backed_up(&mut w, 1, "hv1");
        let run = JobId::random();
        let create = |w: &mut World, run, order, delay_ms| {
            w.create(
                &vm,
                restore(
                    point,
                    RestoreOrder {
                        run,
                        order,
                        delay_ms,
                        selection: String::new(),
                        confirmation: RunConfirmation::NotExpected,
                    },
                ),
            )
            .expect("created")
        };
        let first = create(&mut w, run, 1, 0);
        let also_first = create(&mut w, run, 1, 500);
        let second = create(&mut w, run, 2, 500);
        let other_run = create(&mut w, JobId::random(), 9, 500);
        let why = |w: &World, job, now| {
            waits(&w.state, &LeaderFacts::default(), w.state.jobs.get(job).expect("there"), now)
        };
        for free in [first, also_first, other_run] {
            assert_eq!(why(&w, free, w.now), None);
        }
        assert_eq!(why(&w, second, u64::MAX), Some(WaitReason::Turn("vm1".into())));
        let cancel =
            |w: &mut World, job| w.apply(outrider_state::Change::Cancel { job, by: "a".into() });
        cancel(&mut w, also_first);
        assert!(why(&w, second, u64::MAX).is_some());
        let runs =
            LeaderFacts { instant_recoveries: [(first, w.now)].into(), ..LeaderFacts::default() };
        let beside = |now| waits(&w.state, &runs, w.state.jobs.get(second).expect("there"), now);
        assert_eq!([beside(w.now + 499), beside(w.now + 500)], [Some(WaitReason::Pause), None]);
        cancel(&mut w, first);
        let ended = w.now;
        assert_eq!(why(&w, second, ended + 499), Some(WaitReason::Pause));
        assert_eq!(why(&w, second, ended + 500), None);
        assert_eq!(why(&w, second, ended - 1), None, "the clock was ahead");
        w.lease(second, "hv1");
        assert_eq!(why(&w, second, ended), None, "it has begun");
    }
}
