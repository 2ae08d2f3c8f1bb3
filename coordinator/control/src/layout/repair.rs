//! Repairs that wait for a storage node because of damaged recovery points.
//!
//! The absent node may have what such a point lacks, so no audit passes, the moves stay open, and
//! garbage collection waits. Deleting the point cannot remove its root record, because that needs all
//! nodes of the layout. Instead, audits skip the point from the time at which it would be removed. The
//! absent node then leaves the layout as after any repair, and the usual removal follows.

use std::collections::BTreeSet;
use std::time::Duration;

use outrider_proto::ids::PointId;
use outrider_proto::shell::quote;
use outrider_state::State;
use outrider_state::retention::moment;

use crate::alarm::{Alarm, AlarmCode};
use crate::clocks::timers::Timers;
use crate::context::Context;
use crate::layout::steps::blocked;
use crate::remedies::missing_disk;
use crate::sessions::SessionController;
use crate::time::millis;

/// Maximum number of abandoned points in a layout, which has to fit into one message.
const MAX_ABANDONED: usize = 20_000;
/// Maximum number of points that a message names.
const MAX_NAMED: usize = 5;

/// The damaged points that moves need not wait for any more, provided that points may expire.
pub(crate) fn abandoned_points(timers: &Timers, cx: &Context<'_>) -> BTreeSet<PointId> {
    let (state, now_ms, delay) = (cx.state, cx.now.unix_ms, cx.settings.retention.delete_delay);
    let is_due = |id: &PointId| {
        let deleted = state.retention.deleted.get(id);
        let has_waited = deleted.is_some_and(|d| timers.has_passed(d.at_ms, millis(delay)));
        (has_waited || state.retention.removing.contains_key(id)) && state.may_remove(id, now_ms)
    };
    state.damaged_points().into_iter().filter(is_due).take(MAX_ABANDONED).collect()
}

/// `None` unless moves wait for storage nodes that are not connected.
pub(crate) fn alarm(sessions: &SessionController, cx: &Context<'_>) -> Option<Alarm> {
    let (groups, absent) = blocked(&cx.state.storage, &sessions.storage_statuses());
    (groups > 0).then(|| describe(cx.state, groups, &absent, cx.settings.retention.delete_delay))
}

/// When the removal of a deleted point is due, Unix milliseconds. `None` if it is not deleted.
fn due_ms(state: &State, id: &PointId, delay: Duration) -> Option<u64> {
    if let Some(removing) = state.retention.removing.get(id) {
        return Some(removing.at_ms);
    }
    state.retention.deleted.get(id).map(|deleted| deleted.at_ms.saturating_add(millis(delay)))
}

fn describe(state: &State, groups: usize, absent: &[String], delay: Duration) -> Alarm {
    let names = absent.join(", ");
    let node = if let [node] = absent { quote(node) } else { "NODE".to_owned() };
    let give_up = format!(
        "if it is lost for good, run `outrider storage remove {node} --force --lose-data`, then back up all VMs"
    );
    let damaged = state.damaged_points();
    let listed: Vec<String> = damaged
        .iter()
        .filter(|id| state.points.contains_key(id))
        .map(ToString::to_string)
        .collect();
    let last_due = damaged.iter().filter_map(|id| due_ms(state, id, delay)).max();
    let (why, next) = if !listed.is_empty() {
        let named = listed[..listed.len().min(MAX_NAMED)].join(" ");
        let more = match listed.len().saturating_sub(MAX_NAMED) {
            0 => String::new(),
            more => format!(" and {more} more that `outrider point list` shows"),
        };
        (
            format!("{names} is not connected and may have what damaged recovery points lack"),
            format!(
                "start {names}, or delete the damaged points with `outrider point delete {named}`{more}, which takes effect after \
                 `delete_delay`; {give_up}"
            ),
        )
    } else if let Some(due) = last_due {
        (
            format!(
                "{names} is not connected and may have what deleted, damaged recovery points lack"
            ),
            format!(
                "these points count until `delete_delay` ends at {}, plus any downtime; if the wait outlasts that, other data is missing too: start {names}; \
                 {give_up}",
                moment(due)
            ),
        )
    } else {
        (format!("only {names} has all of their data"), format!("start it again; {give_up}"))
    };
    let what = format!(
        "{groups} placement groups cannot be copied, and garbage collection waits for them: {why}"
    );
    let next = missing_disk(state).unwrap_or_else(|| next.into());
    Alarm::new(AlarmCode::CopiesMissing, "fabric", what, next)
}
