//! Recovery points in the order of their commits, so that a page of a list needs no sorting of all.
//!
//! [`order::sorted`] merges two runs: the points with a commit number, and those without. A sequence
//! keeps each run in order, and a cursor has a position in each.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::str::FromStr;
use std::sync::Arc;

use imbl::OrdMap;
use outrider_proto::ids::PointId;

use super::{Point, order};

/// The position of a point in its run. It does not depend on other points.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank(u64, u64, PointId);

impl Rank {
    fn of(point: &Point) -> Self {
        match point.number {
            0 => Self(point.taken_ms, point.committed_ms, point.id),
            number => Self(number, 0, point.id),
        }
    }
}

type Run = OrdMap<Rank, Arc<Point>>;

#[derive(Debug, Clone, Default)]
pub(super) struct PointSequence {
    unnumbered: Run,
    numbered: Run,
}

impl PointSequence {
    pub(super) fn len(&self) -> usize {
        self.unnumbered.len() + self.numbered.len()
    }

    /// Run by run.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Point>> {
        self.unnumbered.values().chain(self.numbered.values())
    }

    /// The backup with which [`order::sorted`] ends. `None` also if the last one without a number was
    /// not taken before the last one with a number: the order then depends on all the others.
    pub(super) fn evidently_last_backup(&self) -> Option<&Point> {
        let [unnumbered, numbered] = [&self.unnumbered, &self.numbered]
            .map(|run| run.values().map(Arc::as_ref).rfind(|point| point.way_back.is_none()));

        match (unnumbered, numbered) {
            (Some(other), Some(last)) => (other.taken_ms < last.taken_ms).then_some(last),
            _ => numbered.or(unnumbered),
        }
    }

    /// A point that would be next to this one.
    pub(super) fn neighbour(&self, point: &Point) -> Option<&Point> {
        let run = if point.number == 0 { &self.unnumbered } else { &self.numbered };
        let rank = Rank::of(point);

        run.get_prev(&rank).or_else(|| run.get_next(&rank)).map(|(_, point)| point.as_ref())
    }

    pub(super) fn insert(&mut self, point: Arc<Point>) {
        self.run_of(&point).insert(Rank::of(&point), point);
    }

    pub(super) fn remove(&mut self, point: &Point) {
        self.run_of(point).remove(&Rank::of(point));
    }

    fn run_of(&mut self, point: &Point) -> &mut Run {
        if point.number == 0 { &mut self.unnumbered } else { &mut self.numbered }
    }
}

/// Where a page has ended. It stays valid when points are added or removed, even its own.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PointCursor {
    unnumbered: Option<Rank>,
    numbered: Option<Rank>,
}

impl fmt::Display for PointCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [unnumbered, numbered] = [self.unnumbered, self.numbered].map(|rank| {
            rank.map(|Rank(first, second, id)| format!("{first}.{second}.{id}")).unwrap_or_default()
        });

        write!(f, "{unnumbered}_{numbered}")
    }
}

impl FromStr for PointCursor {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let rank = |text: &str| {
            let (first, rest) = text.split_once('.')?;
            let (second, id) = rest.split_once('.')?;
            Some(Rank(first.parse().ok()?, second.parse().ok()?, id.parse().ok()?))
        };
        let position = |text: &str| (!text.is_empty()).then(|| rank(text).ok_or(())).transpose();

        let (unnumbered, numbered) = text.split_once('_').ok_or(())?;
        Ok(Self { unnumbered: position(unnumbered)?, numbered: position(numbered)? })
    }
}

/// Which part of a list is wanted.
#[derive(Debug, Clone, Copy, Default)]
pub struct PageRequest {
    pub after: PointCursor,
    pub limit: usize,
    pub oldest_first: bool,
    pub with_ways_back: bool,
}

/// The points of a page, and its end if more follow.
///
/// From the oldest point on, the pages add up to [`order::sorted`]. From the newest one on, a point
/// without a number can be on an earlier page than that, if a numbered point was taken after it and
/// one that was committed later was not.
pub(super) fn page<'p>(
    sequences: &[&'p PointSequence],
    request: PageRequest,
) -> (Vec<&'p Point>, Option<PointCursor>) {
    let PageRequest { after, limit, oldest_first, .. } = request;
    let unnumbered_runs = sequences.iter().map(|sequence| &sequence.unnumbered);
    let numbered_runs = sequences.iter().map(|sequence| &sequence.numbered);
    let mut unnumbered = merged(unnumbered_runs, after.unnumbered, request).peekable();
    let mut numbered = merged(numbered_runs, after.numbered, request).peekable();

    let mut points = Vec::new();
    let mut end = after;
    while points.len() < limit {
        let other = unnumbered.peek().copied();
        let comes_first = |point: &&Point| {
            other.is_none_or(|other| (point.taken_ms <= other.taken_ms) == oldest_first)
        };

        if let Some(point) = numbered.next_if(comes_first) {
            end.numbered = Some(Rank::of(point));
            points.push(point);
        } else if let Some(point) = unnumbered.next() {
            end.unnumbered = Some(Rank::of(point));
            points.push(point);
        } else {
            break;
        }
    }

    if !oldest_first {
        points = order::sorted(points.into_iter().rev());
        points.reverse();
    }
    let has_more = numbered.peek().is_some() || unnumbered.peek().is_some();
    (points, has_more.then_some(end))
}

/// The wanted points of several runs beyond a position, as one run.
fn merged<'p>(
    runs: impl Iterator<Item = &'p Run>,
    after: Option<Rank>,
    request: PageRequest,
) -> impl Iterator<Item = &'p Point> {
    let PageRequest { oldest_first, with_ways_back, .. } = request;
    let start = after.map_or(Bound::Unbounded, Bound::Excluded);
    let bounds = if oldest_first { (start, Bound::Unbounded) } else { (Bound::Unbounded, start) };

    // The next point of each run, with the rest of that run.
    let mut heads = BTreeMap::new();
    for run in runs {
        let mut rest = run.range::<_, Rank>(bounds);
        if let Some((rank, point)) = if oldest_first { rest.next() } else { rest.next_back() } {
            heads.insert(rank, (point, rest));
        }
    }

    let points = std::iter::from_fn(move || {
        let (_, (point, mut rest)) =
            if oldest_first { heads.pop_first() } else { heads.pop_last() }?;
        if let Some((rank, next)) = if oldest_first { rest.next() } else { rest.next_back() } {
            heads.insert(rank, (next, rest));
        }
        Some(&**point)
    });
    points.filter(move |point| with_ways_back || point.way_back.is_none())
}

#[cfg(test)]
mod tests;
