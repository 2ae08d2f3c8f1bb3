//! Compares calendars with results worked out by hand, and with a model that checks every minute.

use outrider_proto::time::MINUTE_MS;
use proptest::prelude::*;

use super::*;

fn calendar(rules: &[&str], zone: &str) -> Calendar {
    calendar_with(rules, zone, &[], &[])
}

fn calendar_with(rules: &[&str], zone: &str, hours: &[&str], blackouts: &[&str]) -> Calendar {
    let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
    let schedule = Schedule {
        rules: texts(rules),
        zone: zone.to_owned(),
        window: texts(hours),
        blackouts: texts(blackouts),
        from_ms: ms("2026-01-01T00:00:00Z"),
        ..Schedule::default()
    };
    Calendar::new(&schedule).unwrap_or_else(|error| panic!("{rules:?} {hours:?}: {error}"))
}

fn ms(text: &str) -> u64 {
    let at: Timestamp = text.parse().expect("a time");
    u64::try_from(at.as_millisecond()).expect("after 1970")
}

fn text(ms: u64) -> String {
    timestamp(ms).expect("a time").to_string()
}

fn runs(calendar: &Calendar, after: &str, count: usize) -> Vec<String> {
    calendar.runs(ms(after), u64::MAX, count).into_iter().map(|run| text(run.at_ms)).collect()
}

#[test]
fn a_single_run_adds_to_the_regular_ones_and_is_refused_in_the_past() {
    let rules = ["sun at 02:00", "full once on 2026-01-06 at 22:00"];
    let both = calendar(&rules, "Europe/Berlin");
    let expected = ["2026-01-04T01:00:00Z", "2026-01-06T21:00:00Z", "2026-01-11T01:00:00Z"];
    assert_eq!(runs(&both, "2026-01-01T00:00:00Z", 3), expected);
    let later = ms("2026-06-01T00:00:00Z");
    assert_eq!(both.check(later), Ok(()), "the group can still be edited");
    let past = calendar(&["once on 2025-12-31 at 22:00"], "UTC").check(later);
    assert!(matches!(past, Err(ScheduleError::Past(_))), "{past:?}");
}

#[test]
fn changes_of_clocks_neither_lose_a_run_nor_repeat_one() {
    let table: [(&str, &str, &str, &[&str]); 7] = [
        // At 01:00Z on 29 March 2026, 02:00 becomes 03:00.
        (
            "Europe/Berlin",
            "daily at 02:30",
            "2026-03-27T12:00:00Z",
            &["2026-03-28T01:30:00Z", "2026-03-29T01:00:00Z", "2026-03-30T00:30:00Z"],
        ),
        // At 01:00Z on 25 October 2026, 03:00 becomes 02:00: 02:30 exists twice.
        (
            "Europe/Berlin",
            "daily at 02:30",
            "2026-10-24T12:00:00Z",
            &["2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"],
        ),
        // At 03:00Z on 4 November 2018, midnight becomes 01:00.
        (
            "America/Sao_Paulo",
            "daily at 00:30",
            "2018-11-02T12:00:00Z",
            &["2018-11-03T03:30:00Z", "2018-11-04T03:00:00Z", "2018-11-05T02:30:00Z"],
        ),
        // At 02:00Z on 17 February 2019, midnight becomes 23:00 of the day before.
        (
            "America/Sao_Paulo",
            "daily at 23:30",
            "2019-02-16T12:00:00Z",
            &["2019-02-17T01:30:00Z", "2019-02-18T02:30:00Z"],
        ),
        // Brazil has not changed its clocks since.
        (
            "America/Sao_Paulo",
            "daily at 00:30",
            "2026-11-01T12:00:00Z",
            &["2026-11-02T03:30:00Z", "2026-11-03T03:30:00Z"],
        ),
        // At 15:30Z on 3 October 2026, 02:00 becomes 02:30.
        (
            "Australia/Lord_Howe",
            "daily at 02:15",
            "2026-10-02T12:00:00Z",
            &["2026-10-02T15:45:00Z", "2026-10-03T15:30:00Z", "2026-10-04T15:15:00Z"],
        ),
        // At 15:00Z on 4 April 2026, 02:00 becomes 01:30: 01:45 exists twice.
        (
            "Australia/Lord_Howe",
            "daily at 01:45",
            "2026-04-04T12:00:00Z",
            &["2026-04-04T14:45:00Z", "2026-04-05T15:15:00Z"],
        ),
    ];
    for (zone, rule, after, expected) in table {
        let found = runs(&calendar(&[rule], zone), after, expected.len());
        assert_eq!(found, expected, "{rule} in {zone} after {after}");
    }
    // A clock change moves three local times to the same moment. They are one run.
    let three = calendar(&["daily at 02:00,02:30,03:00"], "Europe/Berlin");
    let on_that_day = runs(&three, "2026-03-29T00:00:00Z", 2);
    assert_eq!(on_that_day, ["2026-03-29T01:00:00Z", "2026-03-30T00:00:00Z"]);
}

#[test]
fn each_kind_of_rule_finds_its_days() {
    // 1 January 2026 is a Thursday.
    let table: [(&str, &[&str]); 13] = [
        ("daily at 06:00,18:00", &["2026-01-01T06:00:00Z", "2026-01-01T18:00:00Z"]),
        ("Mon, Wed-Thu 22:00", &["2026-01-01T22:00:00Z", "2026-01-05T22:00:00Z"]),
        ("weekends at 1:00", &["2026-01-03T01:00:00Z", "2026-01-04T01:00:00Z"]),
        ("fri-mon at 01:00", &["2026-01-02T01:00:00Z", "2026-01-03T01:00:00Z"]),
        ("monthly on 1,15 at 03:00", &["2026-01-01T03:00:00Z", "2026-01-15T03:00:00Z"]),
        ("monthly on last at 03:00", &["2026-01-31T03:00:00Z", "2026-02-28T03:00:00Z"]),
        ("monthly on 31 at 03:00", &["2026-01-31T03:00:00Z", "2026-03-31T03:00:00Z"]),
        ("monthly on last fri at 22:00", &["2026-01-30T22:00:00Z", "2026-02-27T22:00:00Z"]),
        ("monthly on second tuesday at 22:00", &["2026-01-13T22:00:00Z", "2026-02-10T22:00:00Z"]),
        ("quarterly on 1 at 00:00", &["2026-04-01T00:00:00Z", "2026-07-01T00:00:00Z"]),
        ("yearly on 02-29 at 00:00", &["2028-02-29T00:00:00Z", "2032-02-29T00:00:00Z"]),
        ("every 2 days at 22:00", &["2026-01-01T22:00:00Z", "2026-01-03T22:00:00Z"]),
        ("every 1h 30m", &["2026-01-01T01:30:00Z", "2026-01-01T03:00:00Z"]),
    ];
    for (rule, expected) in table {
        assert_eq!(runs(&calendar(&[rule], "UTC"), "2026-01-01T00:00:00Z", 2), expected, "{rule}");
    }
}

#[test]
fn a_cycle_reads_everything_on_sunday_and_what_changed_on_other_days() {
    let cycle = calendar(&["full sun at 22:00", "daily at 22:00"], "Europe/Berlin");
    let week = cycle.runs(ms("2026-06-06T00:00:00Z"), ms("2026-06-09T00:00:00Z"), 10);
    let kinds: Vec<_> = week.iter().map(|run| run.kind).collect();
    assert_eq!(kinds, [BackupKind::Incremental, BackupKind::Full, BackupKind::Incremental]);
    // A run that replaces those of Sunday and Monday takes the more thorough kind.
    let missed = cycle.kind(ms("2026-06-07T20:00:00Z"), ms("2026-06-09T12:00:00Z"));
    assert_eq!(missed, BackupKind::Full);
    assert_eq!(cycle.longest_gap(ms("2026-06-06T00:00:00Z")), 25 * 60 * 60 * 1000, "in October");
}

#[test]
fn runs_wait_for_their_window_and_leave_out_blackout_days() {
    let nights = &["mon-fri 20:00-06:00", "sat,sun"];
    let hourly = calendar_with(&["every 4h"], "UTC", nights, &["12-24..12-26", "2026-12-30"]);
    // Wednesday 23 December 2026: due at 08:00, 12:00 and 16:00, merged into one run at 20:00.
    let found = runs(&hourly, "2026-12-23T04:00:00Z", 5);
    let expected = [
        "2026-12-23T20:00:00Z",
        "2026-12-27T00:00:00Z",
        "2026-12-27T04:00:00Z",
        "2026-12-27T08:00:00Z",
        "2026-12-27T12:00:00Z",
    ];
    assert_eq!(found, expected);
    assert!(
        !hourly.is_open(ms("2026-12-30T21:00:00Z")) && hourly.is_open(ms("2026-12-31T05:00:00Z"))
    );
}

#[test]
fn a_window_closes_at_its_last_minute_or_when_a_blackout_day_begins() {
    let hours = ["mon-fri 20:00-06:00", "sat 05:00-08:00"];
    let nightly = calendar_with(&["every 1h"], "Europe/Berlin", &hours, &["12-24"]);
    let table = [
        ("2026-06-01T19:00:00Z", "2026-06-02T04:00:00Z"),
        // These windows follow each other without a break.
        ("2026-06-05T19:00:00Z", "2026-06-06T06:00:00Z"),
        ("2026-12-23T20:00:00Z", "2026-12-23T23:00:00Z"),
        ("2026-06-01T12:00:00Z", "2026-06-01T12:00:00Z"),
    ];
    for (at, expected) in table {
        assert_eq!(nightly.closes(ms(at), false).map(text).as_deref(), Some(expected), "{at}");
    }
    assert_eq!(calendar(&["every 1h"], "UTC").closes(ms(table[0].0), false), None);
}

#[test]
fn what_never_runs_or_cannot_be_read_is_refused_with_the_reason() {
    let refused = |rule: &str, hours: &[&str], blackouts: &[&str]| {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        let schedule = Schedule {
            rules: vec![rule.to_owned()],
            window: texts(hours),
            blackouts: texts(blackouts),
            ..Schedule::default()
        };
        let checked = Calendar::new(&schedule).and_then(|c| c.check(ms("2026-01-01T00:00:00Z")));
        checked.expect_err(rule).to_string()
    };
    let table = [
        ("yearly on 02-30 at 00:00", "no year has a day 02-30"),
        ("daily at 24:00", "is not a time of day"),
        ("daily", "names no time of day"),
        ("fortnightly at 10:00", "is not a day of the week"),
        ("monthly at 10:00", "names no day of the month"),
        ("monthly on 32 at 10:00", "no month has a day 32"),
        ("every 0 days at 10:00", "from 1 to 366"),
        ("every 0s", "one second"),
        ("every night", "is not an interval"),
        ("full", "is empty"),
        ("differential sun at 10:00", "write `incremental`"),
        ("", "is empty"),
    ];
    for (rule, reason) in table {
        let found = refused(rule, &[], &[]);
        assert!(found.contains(reason), "{rule:?}: {found}");
    }
    let christmas = refused("yearly on 12-25 at 10:00", &[], &["12-24..01-02"]);
    assert!(christmas.contains("each of its days is a blackout day"), "{christmas}");
    let sundays = refused("daily at 10:00", &["sun"], &["2026-01-01..2099-12-31"]);
    assert!(sundays.contains("never runs"), "{sundays}");
    let zone = Schedule { zone: "Europe/Atlantis".to_owned(), ..Schedule::default() };
    assert!(matches!(Calendar::new(&zone), Err(ScheduleError::Zone(_))));
}

/// Days of the week, minutes of the day, hours in minutes, and days without runs in days since 1
/// January 2026.
type Parts = (Vec<usize>, Vec<u64>, Option<(u64, u64)>, Vec<u64>);

fn parts() -> impl Strategy<Value = Parts> {
    let minute = || (0..24 * 60u64).prop_map(|minute| minute / 30 * 30);
    (
        prop::collection::btree_set(0..7usize, 1..7).prop_map(|days| days.into_iter().collect()),
        prop::collection::btree_set(minute(), 1..4).prop_map(|times| times.into_iter().collect()),
        prop::option::of((minute(), minute())),
        prop::collection::vec(0..30u64, 0..4),
    )
}

proptest! {
    #[test]
    fn a_calendar_is_what_a_look_at_each_minute_finds((days, times, hours, blackouts) in parts()) {
        const NAMES: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
        let clock = |minute: &u64| format!("{:02}:{:02}", minute / 60, minute % 60);
        let begin = ms("2026-01-01T00:00:00Z");
        let names: Vec<_> = days.iter().map(|day| NAMES[*day]).collect();
        let at: Vec<_> = times.iter().map(clock).collect();
        let rule = format!("{} at {}", names.join(","), at.join(","));
        let open = hours.map(|(from, to)| format!("{}-{}", clock(&from), clock(&to)));
        let open: Vec<&str> = open.iter().map(String::as_str).collect();
        let without: Vec<String> =
            blackouts.iter().map(|day| text(begin + day * DAY_MS)[..10].to_owned()).collect();
        let without: Vec<&str> = without.iter().map(String::as_str).collect();
        let calendar = calendar_with(&[&rule], "UTC", &open, &without);
        let mut expected = Vec::new();
        let mut owed = false;
        for passed in 1..40 * 24 * 60 {
            let (day, minute) = (passed / (24 * 60), passed % (24 * 60));
            // The first day is a Thursday.
            let weekday = usize::try_from((day + 3) % 7).expect("small");
            let runs = !blackouts.contains(&day);
            owed |= runs && days.contains(&weekday) && times.contains(&minute);
            let opened = match hours {
                None => true,
                Some((from, to)) if from < to => from <= minute && minute < to,
                Some((from, to)) => minute >= from || minute < to,
            };
            if owed && runs && opened {
                expected.push(begin + passed * MINUTE_MS);
                owed = false;
            }
        }
        let until = begin + 40 * DAY_MS;
        let found: Vec<u64> =
            calendar.runs(begin, until, usize::MAX).iter().map(|run| run.at_ms).collect();
        prop_assert_eq!(found, expected, "{} {:?} {:?}", rule, open, without);
    }

    #[test]
    fn a_later_moment_never_has_an_earlier_next_run(
        (days, times, _, _) in parts(), zone in 0..4usize, at in 0..3_000_000u64, later in 0..5_000u64
    ) {
        const NAMES: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
        let zone = ["Europe/Berlin", "America/Sao_Paulo", "Australia/Lord_Howe", "Pacific/Apia"][zone];
        let names: Vec<_> = days.iter().map(|day| NAMES[*day]).collect();
        let times: Vec<_> = times.iter().map(|m| format!("{:02}:{:02}", m / 60, m % 60)).collect();
        let rule = format!("{} at {}", names.join(","), times.join(","));
        let calendar = calendar(&[&rule], zone);
        // Minutes since 1 December 2011.
        let at = ms("2011-12-01T00:00:00Z") + at * 60_000;
        let (first, second) = (calendar.next(at), calendar.next(at + later * 60_000));
        let (first, second) = (first.expect("a run").at_ms, second.expect("a run").at_ms);
        prop_assert!(at < first && first <= second);
        prop_assert!(first - at <= 9 * DAY_MS, "{} has a run every week", rule);
    }

    #[test]
    fn no_text_is_more_than_refused(text in "\\PC{0,40}", words in prop::collection::vec(
        prop::sample::select(vec!["every", "on", "at", "last", "monthly", "yearly", "full", "fri", "2", "days", "12-31", "10:00", ","]), 0..8)
    ) {
        for text in [text, words.join(" ")] {
            let schedule = Schedule { rules: vec![text.clone()], window: vec![text.clone()], blackouts: vec![text], ..Schedule::default() };
            if let Ok(calendar) = Calendar::new(&schedule) {
                let _ = calendar.check(0);
            }
            let rules = Schedule { window: vec![], blackouts: vec![], ..schedule };
            if let Ok(calendar) = Calendar::new(&rules) {
                let _ = calendar.check(0);
            }
        }
    }
}
