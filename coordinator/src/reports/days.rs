//! Counts the backups of a period by the day on which they ended.

use std::ops::Range;

use jiff::Timestamp;
use jiff::civil::{Date, Time};
use jiff::tz::TimeZone;
use outrider_api::ReportDay;
use outrider_proto::workload::HistoryShape;
use outrider_state::State;
use outrider_state::jobs::{JobEnd, JobStage, Work};

/// One entry for each day in `zone` that the period touches, oldest first.
pub fn count(state: &State, period: &Range<u64>, zone: &TimeZone) -> Vec<ReportDay> {
    let empty_day = |unix_ms| ReportDay { unix_ms, ..ReportDay::default() };
    let mut days: Vec<_> = day_starts(period, zone).map(empty_day).collect();

    for job in state.jobs.iter().filter(|job| matches!(job.work, Work::Backup { .. })) {
        let JobStage::Ended { at_ms, end } = job.stage else { continue };
        let begun_days = days.partition_point(|day| day.unix_ms <= at_ms);
        let Some(day) = days[..begun_days].last_mut().filter(|_| period.contains(&at_ms)) else {
            continue;
        };

        // The files of a log would outnumber all backups.
        let is_log = job.vm.profile().history == HistoryShape::Log;
        day.succeeded += u32::from(end == JobEnd::Completed && !is_log);
        day.failed += u32::from(end == JobEnd::Failed);
    }
    days
}

fn day_starts(period: &Range<u64>, zone: &TimeZone) -> impl Iterator<Item = u64> {
    let start = Timestamp::from_millisecond(period.start.cast_signed()).ok();
    let first_date = start.map(|start| zone.to_datetime(start).date());
    let midnight = |date: Date| zone.to_ambiguous_timestamp(date.to_datetime(Time::midnight()));

    std::iter::successors(first_date, |date| date.tomorrow().ok())
        .map_while(move |date| midnight(date).compatible().ok())
        .map(|start| u64::try_from(start.as_millisecond()).unwrap_or(0))
        .take_while(|start_ms| *start_ms < period.end)
}

#[cfg(test)]
mod tests {
    use outrider_state::testing::World;

    use super::*;

    fn unix_ms(time: &str) -> u64 {
        time.parse::<Timestamp>().expect("a time").as_millisecond().cast_unsigned()
    }

    #[test]
    fn days_begin_in_the_zone_also_when_its_clocks_change() {
        let mut world = World::new();
        let vm = world.vm(1, "hv1");
        for time in ["2027-03-27T23:30Z", "2027-03-28T21:30Z", "2027-03-28T22:30Z"] {
            world.now = unix_ms(time);
            let (job, epoch) = world.leased(&vm, "hv1");
            world.commit(job, epoch);
            world.finish(job, epoch, true, None);
        }

        let period = unix_ms("2027-03-27T12:00Z")..unix_ms("2027-03-29T12:00Z");
        let counts = |zone: &str| {
            let days = count(&world.state, &period, &TimeZone::get(zone).expect("a zone"));
            Vec::from_iter(days.iter().map(|day| day.succeeded))
        };
        assert_eq!(counts("UTC"), [1, 2, 0]);
        assert_eq!(counts("Europe/Berlin"), [0, 2, 1]);
    }
}
