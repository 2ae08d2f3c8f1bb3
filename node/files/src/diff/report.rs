//! Passes differences and progress to the caller, unless storage has failed.

use std::time::{Duration, Instant};

use super::{DiffError, Difference, Side, Step, Totals, Unread, UnreadKind};
use crate::opened_point::OpenedPoint;

/// Progress is reported after this many steps or this time, whichever comes first.
const PROGRESS_STEPS: u64 = 4096;
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Report<'r, 'p> {
    pub(super) totals: Totals,
    points: [Option<&'p OpenedPoint>; 2],
    each: &'r mut dyn FnMut(Difference<'p>) -> Result<(), ()>,
    next_progress: Instant,
}

impl<'r, 'p> Report<'r, 'p> {
    pub(super) fn new(
        earlier: Option<&'p OpenedPoint>,
        later: &'p OpenedPoint,
        each: &'r mut dyn FnMut(Difference<'p>) -> Result<(), ()>,
    ) -> Self {
        let points = [earlier, Some(later)];
        Self { totals: Totals::default(), points, each, next_progress: Instant::now() }
    }

    pub(super) fn check(&self) -> Step {
        Ok(self.points.into_iter().flatten().try_for_each(OpenedPoint::check)?)
    }

    /// A failure of storage before it may have caused the difference, and one within it the stop.
    pub(super) fn pass(&mut self, difference: Difference<'p>) -> Step {
        self.check()?;
        let result = (self.each)(difference);
        self.check()?;
        result.map_err(DiffError::Stopped)
    }

    pub(super) fn unread(&mut self, unread: Unread<'p>) -> Step {
        if unread.side == Side::Later {
            let totals = &mut self.totals;
            totals.unread_bytes = totals.unread_bytes.saturating_add(unread.size);
            match unread.kind {
                UnreadKind::Volume => totals.unread_volumes += 1,
                UnreadKind::Directory | UnreadKind::File => totals.unread_files += 1,
            }
        }
        self.pass(Difference::Unread(unread))
    }

    /// Counts a step of work.
    pub(super) fn step(&mut self) -> Step {
        self.totals.steps += 1;
        let now = Instant::now();
        if now < self.next_progress && !self.totals.steps.is_multiple_of(PROGRESS_STEPS) {
            return self.check();
        }

        self.next_progress = now + PROGRESS_INTERVAL;
        self.pass(Difference::Progress(self.totals))
    }
}
