//! Tests that an edit of a schedule moves no run that it does not name.

use outrider_proto::time::{DAY_MS, HOUR_MS};

use super::*;

/// 2026-03-02, midnight in UTC.
const START: u64 = 20_514 * DAY_MS;

fn list(texts: &[&str]) -> Option<Vec<String>> {
    Some(texts.iter().map(|text| (*text).to_owned()).collect())
}

fn rules(texts: &[&str]) -> ScheduleChanges {
    ScheduleChanges { rules: list(texts), ..ScheduleChanges::default() }
}

fn blackout(days: &str) -> ScheduleChanges {
    ScheduleChanges { blackouts: list(&[days]), ..ScheduleChanges::default() }
}

fn edited(group: &Group, wishes: ScheduleChanges, now_ms: u64) -> Group {
    let (policy, changed) = timing(group, None, wishes, now_ms).expect("valid");
    let mut group = Group { policy: policy.expect("a policy"), ..group.clone() };
    if let Some(GroupTiming { schedule, next_run_ms }) = changed {
        (group.schedule, group.next_run_ms) = (schedule, next_run_ms);
    }
    group
}

fn created(wishes: ScheduleChanges) -> Group {
    edited(&Group::new("g".into(), BackupPolicy::default(), START), wishes, START)
}

#[test]
fn the_same_schedule_again_changes_nothing() {
    let schedules: [fn() -> ScheduleChanges; 7] = [
        || rules(&["every 4h"]),
        || rules(&[""]),
        || ScheduleChanges { zone: Some("Asia/Tokyo".into()), ..rules(&["every 4h"]) },
        || ScheduleChanges { zone: Some(String::new()), ..rules(&["every 3 days at 22:00"]) },
        || ScheduleChanges { rules: list(&["every 4h"]), ..blackout("07-04") },
        || ScheduleChanges {
            hours: list(&["20:00-06:00"]),
            stop_at_end: Some(true),
            ..rules(&["every 5h"])
        },
        || rules(&["once on 2026-03-02 at 01:00", "daily at 22:00"]),
    ];
    for wishes in schedules {
        let group = created(wishes());
        for passed in [1, 3 * HOUR_MS, DAY_MS + HOUR_MS] {
            assert_eq!(edited(&group, wishes(), START + passed), group, "{:?}", wishes());
        }
    }
}

#[test]
fn an_interval_keeps_its_run_times_until_it_is_changed() {
    let mut group = created(rules(&["every 4h"]));
    let edits = [
        rules(&["every 240m"]),
        ScheduleChanges { zone: Some("Asia/Tokyo".into()), ..ScheduleChanges::default() },
        blackout("07-04"),
        rules(&["full sun at 02:00", "every 4h"]),
        rules(&["every 4h", "full sun at 02:00"]),
        rules(&["every 4h"]),
        blackout(""),
    ];
    for (minutes, wishes) in (1..).zip(edits) {
        let what = format!("{wishes:?}");
        group = edited(&group, wishes, START + minutes * 60_000);
        assert_eq!(group.next_run_ms, Some(START + 4 * HOUR_MS), "{what}");
    }
    assert_eq!(group.schedule, None);
    let slower = edited(&group, rules(&["every 6h"]), START + HOUR_MS);
    assert_eq!(slower.next_run_ms, Some(START + 7 * HOUR_MS));
}

#[test]
fn a_run_that_waits_for_the_backup_window_survives_an_edit() {
    let group =
        created(ScheduleChanges { hours: list(&["20:00-06:00"]), ..rules(&["daily at 12:00"]) });
    assert_eq!(group.next_run_ms, Some(START + 20 * HOUR_MS));
    let afternoon = START + 15 * HOUR_MS;
    assert_eq!(edited(&group, blackout("07-04"), afternoon).next_run_ms, group.next_run_ms);
    let earlier = ScheduleChanges { hours: list(&["18:00-06:00"]), ..ScheduleChanges::default() };
    assert_eq!(edited(&group, earlier, afternoon).next_run_ms, Some(START + 18 * HOUR_MS));
}

#[test]
fn a_single_run_in_the_past_is_refused_beside_an_older_interval() {
    let group = created(rules(&["every 4h"]));
    let past = rules(&["every 4h", "once on 2026-03-02 at 01:00"]);
    let error = timing(&group, None, past, START + 2 * HOUR_MS).expect_err("it is over");
    assert!(error.message().contains("is in the past"), "{error}");
}

#[test]
fn a_pause_does_not_postpone_the_runs_after_it() {
    let group = created(rules(&["every 4h"]));
    let resumed = |now_ms| outrider_control::schedule::timing::resumed(&group, now_ms);
    assert_eq!(resumed(START + 3 * HOUR_MS), Some(START + 4 * HOUR_MS));
    assert_eq!(resumed(START + 9 * HOUR_MS), Some(START + 12 * HOUR_MS));
}
