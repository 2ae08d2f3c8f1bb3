//! Keeps the report on each month of UTC in the state, as soon as the month has ended.

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use outrider_api::ProtectionReport;
use outrider_control::Controllers;
use outrider_process::runtime::blocking;
use outrider_state::jobs::statistics::month_of;
use outrider_state::reports::MonthlyReport;
use outrider_state::{Change, State};

use crate::leader::Leader;

/// After a downtime, so many months are reported. A clock that is years ahead displaces no more.
const MAX_MONTHS_BEHIND: u32 = 3;

pub(super) async fn save_due(leader: &Arc<Leader>) {
    let (state, now_ms) = (leader.member().replica().read(State::clone), leader.now().unix_ms);
    let Some(month) = due(&state, now_ms) else { return };
    let period = start_ms(month)..start_ms(month + 1);
    // The report needs the conditions up to the end of its month.
    if state.conditions.last_ms < period.end
        || !leader.ask(Controllers::is_settled)
        || !leader.ask(Controllers::has_reliable_date)
    {
        return;
    }
    let own = Arc::clone(leader);
    let build = move || pack(&super::build(&own, &state, period, now_ms));
    let Ok(report) = blocking::spawn(build).await else { return };
    if let Err(error) = leader.propose(Change::SaveReport { month, report }).await {
        tracing::warn!(%error, month = name(month), "the report was not saved; will retry");
    }
}

/// The reports on the months that have ended, oldest first, each with the month's name.
pub fn kept(
    state: &State,
    now_ms: u64,
) -> impl DoubleEndedIterator<Item = (String, &MonthlyReport)> {
    state.reports.range(..month_of(now_ms)).map(|(month, report)| (name(*month), report))
}

/// `None` if this release cannot read it.
pub fn unpack(report: &MonthlyReport) -> Option<ProtectionReport> {
    let compressed = BASE64_STANDARD.decode(report.content.as_bytes()).ok()?;
    serde_json::from_slice(&zstd::decode_all(&compressed[..]).ok()?).ok()
}

fn pack(report: &ProtectionReport) -> MonthlyReport {
    let json = serde_json::to_vec(report).expect("its keys are text");
    let compressed = zstd::encode_all(&json[..], 0).expect("it is written to memory");
    MonthlyReport {
        created_ms: report.created_unix_ms,
        content: BASE64_STANDARD.encode(compressed).into(),
    }
}

/// The oldest month that lacks its report, or whose report was made early by a clock that was ahead.
fn due(state: &State, now_ms: u64) -> Option<u32> {
    let current = month_of(now_ms);
    let known_ms = state
        .vms
        .values()
        .map(|vm| vm.first_seen_ms)
        .min()?
        .max(state.jobs.pruned().ended_until_ms);
    let mut months = month_of(known_ms).max(current - MAX_MONTHS_BEHIND)..current;
    months.find(|month| state.reports.get(month).is_none_or(|report| report.created_ms > now_ms))
}

fn name(month: u32) -> String {
    format!("{}-{:02}", month / 12, month % 12 + 1)
}

fn start_ms(month: u32) -> u64 {
    let start = format!("{}-01", name(month))
        .parse()
        .and_then(|day: Date| day.to_zoned_datetime(TimeZone::UTC));
    start.map_or(0, |start| start.timestamp().as_millisecond().unsigned_abs())
}

#[cfg(test)]
mod tests {
    use outrider_state::testing::World;

    use super::*;

    #[test]
    fn a_month_is_reported_once_and_again_only_if_the_clock_was_ahead() {
        let (mut world, december) = (World::new(), 2026 * 12 + 11);
        assert_eq!(
            (name(december), start_ms(december + 1)),
            ("2026-12".to_owned(), 1_798_761_600_000)
        );
        world.now = start_ms(december) + 1;
        world.vm(1, "hv1");
        let end_ms = start_ms(december + 1);
        assert_eq!([end_ms - 1, end_ms].map(|now| due(&world.state, now)), [None, Some(december)]);
        let report = MonthlyReport { created_ms: end_ms + 9_000, content: "".into() };
        world.apply(Change::SaveReport { month: december, report });
        assert_eq!(
            [end_ms + 9_000, end_ms].map(|now| due(&world.state, now)),
            [None, Some(december)]
        );
        assert_eq!([end_ms - 1, end_ms].map(|now| kept(&world.state, now).count()), [0, 1]);
    }
}
