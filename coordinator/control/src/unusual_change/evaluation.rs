//! Measures both error rates of [`super::assess`] on real NTFS and ext4 images.
//!
//! [`record`] plays each scenario on each guest, and writes the statistics of all backups to
//! `evaluation/figures.txt`. The other test assesses these, and holds the manual to the result. The
//! constants are tuned on the first [`TUNING_GUESTS`] only; the manual reports the others.

mod scenarios;
mod volume;

use std::collections::BTreeMap;
use std::fmt::Write;

use self::scenarios::{SCENARIOS, Scenario, Workload};
use super::tests::Guest;

const FIGURES: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/src/unusual_change/evaluation/figures.txt");
const MANUAL: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operations/unusual-change.md");
const TUNING_GUESTS: u64 = 8;
const GUESTS: u64 = 32;
/// Ordinary days between the first backup and each scenario.
const HISTORY_DAYS: usize = 21;

/// One line for each guest and scenario: `GUEST SCENARIO PLAIN/SENT...`, a pair of KiB for each day.
/// Scenario `history` begins with the full backup.
#[test]
#[ignore = "takes minutes; with OUTRIDER_DOCS=write it replaces the recorded figures"]
fn record() {
    if !outrider_prerequisites::have(&volume::PROGRAMS) {
        return;
    }
    let mut text = String::new();
    for seed in 0..GUESTS {
        let mut line = |name: &str, days: Vec<(u64, u64)>| {
            let days = days.iter().map(|(plain, sent)| format!("{}/{}", plain >> 10, sent >> 10));
            writeln!(text, "{seed} {name} {}", days.collect::<Vec<_>>().join(" ")).expect("text");
        };
        let mut workload = Workload::install(seed);
        let mut history = vec![workload.back_up()];
        history.extend((0..HISTORY_DAYS).map(|_| workload.day(|_| {})));
        line("history", history);
        for scenario in SCENARIOS {
            let mut copy = workload.fork();
            line(scenario.name, (0..scenario.days).map(|_| copy.day(scenario.act)).collect());
        }
    }
    if std::env::var_os("OUTRIDER_DOCS").is_some_and(|mode| mode == "write") {
        return std::fs::write(FIGURES, text).expect("written");
    }
    // Timestamps and other versions of the tools change some bytes, and so perhaps a case at the limit.
    let recorded = std::fs::read_to_string(FIGURES).expect("the figures");
    for scenario in SCENARIOS {
        let [new, old] = [&text, &recorded].map(|text| tally(text, scenario, 0..GUESTS).alarms);
        assert!(new.abs_diff(old) <= 2, "{}: {new} alarms, recorded: {old}", scenario.name);
    }
}

#[test]
fn the_manual_states_the_error_rates_of_the_recorded_backups() {
    let figures = std::fs::read_to_string(FIGURES).expect("the figures");
    let rows = |guests: std::ops::Range<u64>| {
        SCENARIOS.iter().map(|s| tally(&figures, s, guests.clone()).row(s)).collect::<Vec<_>>()
    };
    println!("guests for tuning:\n{}", rows(0..TUNING_GUESTS).join("\n"));
    let manual = std::fs::read_to_string(MANUAL).expect("the manual");
    let mut missing = rows(TUNING_GUESTS..GUESTS);
    missing.retain(|row| !manual.contains(row));
    assert!(missing.is_empty(), "the manual lacks:\n{}", missing.join("\n"));
}

#[derive(Default)]
struct Tally {
    guests: usize,
    alarms: usize,
    /// Alarms whose held point is from before the scenario.
    clean: usize,
    /// The day of the latest alarm, from 1.
    latest_day: usize,
}

impl Tally {
    fn row(&self, scenario: &Scenario) -> String {
        let Self { guests, alarms, clean, latest_day } = self;
        let start = format!("| {} | {alarms} of {guests} |", scenario.description);
        match (scenario.is_attack, alarms) {
            (false, _) => start,
            (true, 0) => format!("{start} - | - |"),
            (true, _) => format!("{start} {clean} | {latest_day} |"),
        }
    }
}

fn tally(figures: &str, scenario: &Scenario, guests: std::ops::Range<u64>) -> Tally {
    let runs = parse(figures);
    let mut tally = Tally::default();
    for seed in guests {
        let (mut guest, mut before) = (Guest::new(), Vec::new());
        for (plain, sent) in &runs[&(seed, "history")] {
            before.push(guest.commit(*plain, *sent));
            guest.clear(true);
        }
        tally.guests += 1;
        for (day, (plain, sent)) in (1..).zip(&runs[&(seed, scenario.name)]) {
            guest.commit(*plain, *sent);
            if let Some(held) = guest.held() {
                tally.alarms += 1;
                tally.clean += usize::from(before.contains(&held));
                tally.latest_day = tally.latest_day.max(day);
                break;
            }
        }
    }
    tally
}

/// Reads KiB as MiB: the images are a model of VMs that are 1,024 times as large.
fn parse(figures: &str) -> BTreeMap<(u64, &str), Vec<(u64, u64)>> {
    let number = |text: &str| text.parse::<u64>().expect("a number");
    let mut runs = BTreeMap::new();
    for line in figures.lines() {
        let words: Vec<&str> = line.split(' ').collect();
        let days = words[2..].iter().map(|day| day.split_once('/').expect("a pair"));
        let days = days.map(|(plain, sent)| (number(plain) << 20, number(sent) << 20));
        runs.insert((number(words[0]), words[1]), days.collect());
    }
    runs
}
