//! The order of recovery points. It follows from the numbers of their commits, and not from clocks:
//! a backup that ran while a clock was ahead must not count as the latest one for as long.

use outrider_proto::ids::VmKey;

use super::Point;
use crate::State;

impl State {
    /// The points of a VM in the order of their commits.
    pub fn history(&self, vm: &VmKey) -> Vec<&Point> {
        sorted(self.points.of(vm))
    }

    /// The latest point of a VM, by the rule of [`preferred`]. What brings data back asks
    /// [`State::choose_point`] instead.
    pub fn latest(&self, vm: &VmKey) -> Option<&Point> {
        // The usual case needs no sort of the history. No limit includes the time `u64::MAX`.
        let last = self.points.evidently_last(vm).filter(|point| point.taken_ms < u64::MAX);
        let is_sound =
            |point: &&Point| self.missing(&point.id) == 0 && self.suspicion(point).is_none();

        last.filter(is_sound).or_else(|| self.latest_before(vm, u64::MAX))
    }

    /// The same for the points that were taken before a time, Unix milliseconds.
    pub fn latest_before(&self, vm: &VmKey, before_ms: u64) -> Option<&Point> {
        let history = self.history_before(vm, before_ms);

        preferred(&history, |point| (self.missing(&point.id), self.suspicion(point))).copied()
    }

    pub(super) fn history_before(&self, vm: &VmKey, before_ms: u64) -> Vec<&Point> {
        let mut history = self.history(vm);
        // The times grow with the history.
        history.truncate(taken_by(&history).partition_point(|taken_ms| *taken_ms < before_ms));
        // A base backup recovers no moment before its end.
        history.retain(|point| {
            let end_ms = || point.log_entry().and_then(|it| Some(it.base()?.consistent_ms));
            before_ms == u64::MAX || end_ms().is_none_or(|end_ms| end_ms <= before_ms)
        });
        history
    }
}

/// What "latest" means in a history, oldest first: the last point that is neither damaged nor
/// suspect; if there is none, the last undamaged one; otherwise the last one.
///
/// `flaws` gives [`State::missing`] and [`State::suspicion`], which lists of points carry, too.
pub fn preferred<P, S>(history: &[P], flaws: impl Fn(&P) -> (u64, Option<S>)) -> Option<&P> {
    let mut suspect = None;
    for point in history.iter().rev() {
        match flaws(point) {
            (0, None) => return Some(point),
            (0, Some(_)) => suspect = suspect.or(Some(point)),
            _ => {}
        }
    }
    suspect.or(history.last())
}

/// Whether a point was committed after another one, by the rule of [`sorted`].
pub fn is_later(point: &Point, other: &Point) -> bool {
    sorted([point, other].into_iter())[0].id != point.id
}

/// Sorts points in the order of their commits. Points without a commit number are sorted in by the
/// time they were taken; their commits are older than the numbering, or were lost.
pub fn sorted<'p>(points: impl Iterator<Item = &'p Point>) -> Vec<&'p Point> {
    let (mut numbered, mut others): (Vec<_>, Vec<_>) = points.partition(|point| point.number > 0);
    numbered.sort_by_key(|point| point.number);
    if others.is_empty() {
        return numbered;
    }
    others.sort_by_key(|point| (point.taken_ms, point.committed_ms, point.id));
    let mut all = Vec::with_capacity(numbered.len() + others.len());
    let mut numbered = numbered.into_iter().peekable();
    for other in others {
        while let Some(earlier) = numbered.next_if(|point| point.taken_ms <= other.taken_ms) {
            all.push(earlier);
        }
        all.push(other);
    }
    all.extend(numbered);
    all
}

/// For each point of a VM's history, the latest time at which it can have been taken, Unix
/// milliseconds: no point was taken after one that was committed later.
pub fn taken_by(history: &[&Point]) -> Vec<u64> {
    let mut latest = u64::MAX;
    let mut times: Vec<u64> = history
        .iter()
        .rev()
        .map(|point| {
            latest = latest.min(point.taken_ms);
            latest
        })
        .collect();
    times.reverse();
    times
}

#[cfg(test)]
mod tests {
    use outrider_proto::time::DAY_MS;

    use super::*;
    use crate::Outcome;
    use crate::testing::World;

    #[test]
    fn a_sound_point_comes_before_a_suspect_one_and_that_before_a_damaged_one() {
        for (history, expected) in
            [("", None), ("ggsd", Some(1)), ("sdg", Some(2)), ("ssd", Some(1)), ("dd", Some(1))]
        {
            let points: Vec<_> = history.char_indices().collect();
            let found =
                preferred(&points, |(_, c)| (u64::from(*c == 'd'), (*c == 's').then_some(())));
            assert_eq!(found.map(|(at, _)| *at), expected, "{history}");
        }
    }

    #[test]
    fn a_point_from_a_clock_that_was_ahead_is_not_the_latest_one() {
        let mut w = World::new();
        let vm = w.vm(1, "hv1");
        let mut back_up = |at: u64| {
            w.now = at;
            let (job, epoch) = w.leased(&vm, "hv1");
            let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("it commits") };
            w.finish(job, epoch, true, None);
            point
        };
        let points = [back_up(DAY_MS), back_up(31 * DAY_MS), back_up(2 * DAY_MS)];
        let history = w.state.history(&vm);
        assert_eq!(history.iter().map(|point| point.id).collect::<Vec<_>>(), points);
        assert_eq!(w.state.latest(&vm).map(|point| point.id), Some(points[2]));
        let times = taken_by(&history);
        assert!(times[1] == times[2] && times[2] < 3 * DAY_MS, "{times:?}");
        let misdated = w.state.candidates(&vm, 3 * DAY_MS).into_iter().map(|point| point.misdated);
        assert_eq!(Vec::from_iter(misdated), [false, true, false]);
        let backdated = w.state.date_conflicts(40 * DAY_MS).backdated;
        assert_eq!(backdated, [points[2]].into(), "it may be of a clock that was behind");
    }
}
