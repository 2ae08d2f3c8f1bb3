//! Numbers and volume of the backups of a VM, a group or the fabric: by day, by month, and ever.

use std::collections::{BTreeMap, HashSet};

use jiff::ToSpan;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use outrider_api::{
    BackupStatistics, BackupTotals, PeriodTotals, StatisticsAnswer, StatisticsQuery,
};
use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::jobs::statistics::{BackupSums, MAX_MONTHS, month_of};

use crate::api::runs::{date_of, time_zone};
use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;

/// Number of days that are listed.
const LISTED_DAYS: u8 = 30;

pub(super) async fn show(
    call: Call,
    StatisticsQuery { vm, group, zone }: StatisticsQuery,
) -> ApiResult<StatisticsAnswer> {
    let visible = call.visible();
    let zone = time_zone(&zone)?;
    let vms: Option<HashSet<VmKey>> = match (vm.as_str(), group.as_str()) {
        ("", "") => None,
        (vm, "") => Some([visible.vm(vm)?].into()),
        ("", group) => Some(visible.state.members(visible.group(group)?).into_iter().collect()),
        _ => return Err(ApiError::bad_request("name a `vm` or a `group`, not both")),
    };
    let wanted =
        |vm: &VmKey| vms.as_ref().is_none_or(|vms| vms.contains(visible.state.listed_instance(vm)));
    Ok(StatisticsAnswer { statistics: count(&visible.state, wanted, &zone, call.console.now_ms()) })
}

fn count(
    state: &State,
    wanted: impl Fn(&VmKey) -> bool,
    zone: &TimeZone,
    now_ms: u64,
) -> BackupStatistics {
    let mut days: BTreeMap<Date, BackupSums> = BTreeMap::new();
    let mut months: BTreeMap<u32, BackupSums> = BTreeMap::new();
    let mut ever = BackupSums::default();
    for (at_ms, tally) in state.jobs.iter().filter(|job| wanted(&job.vm)).filter_map(BackupSums::of)
    {
        *days.entry(date_of(at_ms, zone)).or_default() += tally;
        *months.entry(month_of(at_ms)).or_default() += tally;
        ever += tally;
    }
    for (_, removed) in state.statistics.iter().filter(|(vm, _)| wanted(vm)) {
        for (month, tally) in &removed.months {
            *months.entry(*month).or_default() += *tally;
        }
        ever += removed.ever;
    }
    let totals = |BackupSums { succeeded, failed, read_bytes, sent_bytes }| BackupTotals {
        succeeded,
        failed,
        read_bytes,
        sent_bytes,
    };
    let period = |period, tally: Option<&BackupSums>| PeriodTotals {
        period,
        totals: totals(tally.copied().unwrap_or_default()),
    };
    let day = |date: Date| period(date.to_string(), days.get(&date));
    let month = |n: u32| period(format!("{}-{:02}", n / 12, n % 12 + 1), months.get(&n));
    let today = date_of(now_ms, zone);
    let dates = (0..i32::from(LISTED_DAYS)).rev().map(|ago| today.saturating_sub(ago.days()));
    let this_month = month_of(now_ms);
    BackupStatistics {
        days: dates.map(day).collect(),
        months: (this_month - (MAX_MONTHS - 1)..=this_month).map(month).collect(),
        ever: totals(ever),
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::time::DAY_MS;
    use outrider_state::Change;
    use outrider_state::pruning::outdated;
    use outrider_state::testing::World;

    use super::*;

    #[test]
    fn months_and_totals_outlast_the_jobs_and_a_restart() {
        let mut w = World::new();
        let (vm, other) = (w.vm(1, "hv1"), w.vm(2, "hv1"));
        // Every ten days from 11 January 1970 to 16 May 1971; every fifth backup fails.
        for run in 1..=50 {
            w.now = run * 10 * DAY_MS;
            for vm in [&vm, &other] {
                let (job, epoch) = w.leased(vm, "hv1");
                if run % 5 != 0 {
                    w.commit(job, epoch);
                }
                w.finish(job, epoch, true, None);
            }
        }
        let before = count(&w.state, |key| *key == vm, &TimeZone::UTC, w.now);
        assert_eq!((before.ever.succeeded, before.ever.failed), (40, 10));
        let last = |periods: &[PeriodTotals]| {
            periods.last().map(|p| (p.period.clone(), p.totals.succeeded, p.totals.failed))
        };
        assert_eq!(last(&before.days), Some(("1971-05-16".to_owned(), 0, 1)));
        assert_eq!(last(&before.months), Some(("1971-05".to_owned(), 1, 1)));

        let prune = outdated(&w.state, w.now - u64::from(LISTED_DAYS - 1) * DAY_MS);
        for _ in 0..2 {
            w.apply(Change::Prune(Box::new(prune.clone())));
        }
        assert_eq!(w.state.jobs.iter().count(), 6);
        assert_eq!(w.state.statistics[&vm].months.len(), MAX_MONTHS as usize);
        let stored = serde_json::to_vec(&w.state).expect("JSON");
        let state: State = serde_json::from_slice(&stored).expect("reads back");
        assert_eq!(count(&state, |key| *key == vm, &TimeZone::UTC, w.now), before);
    }
}
