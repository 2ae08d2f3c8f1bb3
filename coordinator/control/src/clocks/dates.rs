//! Compares the leader's clock with the dates of the recovery points.
//!
//! If a point is dated in the future, either the clock is behind, or it was ahead. Nothing expires until
//! one of these decides which points are misdated:
//!
//! | event | misdated |
//! | --- | --- |
//! | the clock is set forward | the points that were committed while it was behind |
//! | an operator confirms the clock | the points in the future |
//! | the clock reaches their dates by itself | both |

use std::collections::BTreeSet;
use std::time::Duration;

use outrider_api::{Remedy, advice};
use outrider_proto::ids::PointId;
use outrider_state::retention::dates::{DateConflicts, is_after};
use outrider_state::retention::{RETENTION, RetentionChange, moment};

use crate::action::{Action, Scan};
use crate::alarm::{Alarm, AlarmCode};
use crate::context::Context;
use crate::retention::{MAX_BATCH, keep, next_scan};
use crate::time::{Now, millis};

#[derive(Debug, Default)]
pub(crate) struct DateController {
    /// The result of the last scan, and when that began.
    found: Option<(DateConflicts, Now)>,
    /// Misdated points that the state does not know as such yet.
    unmarked: BTreeSet<PointId>,
    next_scan: Duration,
}

impl DateController {
    pub(crate) fn search(&self, now: Now) -> Vec<Action> {
        let scan = Scan::DateConflicts { began: now };
        Vec::from_iter((now.monotonic >= self.next_scan).then_some(Action::Scan(scan)))
    }

    pub(crate) fn searched(
        &mut self,
        found: DateConflicts,
        began: Now,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        if let Some((earlier, then)) = self.found.take() {
            let unstepped_ms = then.unix_ms.saturating_add(millis(began.since(then.monotonic)));
            let reached =
                earlier.future.into_iter().filter(|(_, date_ms)| !is_after(*date_ms, unstepped_ms));
            self.unmarked.extend(reached.map(|(point, _)| point));
        }
        self.unmarked.retain(|point| !cx.state.is_misdated(point));
        if found.future.is_empty() || !self.unmarked.is_empty() {
            self.unmarked.extend(&found.backdated);
        }
        (self.found, self.next_scan) = (Some((found, began)), next_scan(began.monotonic, cx.now));
        if self.unmarked.is_empty() {
            return Vec::new();
        }
        tracing::warn!(points = self.unmarked.len(), "recovery points were dated by a wrong clock");
        let points = self.unmarked.iter().copied().take(MAX_BATCH).collect();
        vec![Action::propose(keep(RetentionChange::MarkMisdated { points }))]
    }

    /// Whether the clock and all dates that retention relies on are in order.
    pub(crate) fn are_consistent(&self, now: Now) -> bool {
        self.unmarked.is_empty()
            && self.found.as_ref().is_some_and(|(found, _)| {
                found.is_empty() && !is_after(found.newest_ms, now.unix_ms)
            })
    }

    pub(crate) fn alarm(&self) -> Option<Alarm> {
        let (found, _) = self.found.as_ref().filter(|(found, _)| !found.future.is_empty())?;
        let what = format!(
            "the clock of the leading coordinator is before the newest recovery point, which is dated {}; no point or off-site copy \
             expires",
            moment(found.newest_ms)
        );
        let next = advice!(
            "correct the clock; if it is right, and was ahead when that point was taken, run {}",
            Remedy::ConfirmClock
        );
        Some(Alarm::new(AlarmCode::ClockBehind, "fabric", what, next))
    }
}

/// Brings back the points that expired at a date in the future. Retention judges them again.
pub(crate) fn revert_expiries(cx: &Context<'_>) -> Vec<Action> {
    let deleted = cx.state.retention.deleted.iter();
    let early = deleted.filter(|(_, d)| d.by == RETENTION && is_after(d.at_ms, cx.now.unix_ms));
    let points: Vec<_> = early.map(|(id, _)| *id).collect();
    let undelete = |batch: &[PointId]| {
        tracing::warn!(
            points = batch.len(),
            "the clock was set back; undeleting expired recovery points"
        );
        Action::propose(keep(RetentionChange::Undelete { points: batch.to_vec(), hold_by: None }))
    };
    points.chunks(MAX_BATCH).map(undelete).collect()
}
