//! Measures both error rates of [`super::assess`] on real NTFS and ext4 images.
//!
//! [`record`] plays each scenario on each guest, and writes the statistics of all backups to
//! `evaluation/figures.txt`. The other test assesses these, and holds the manual to the result. The
//! constants are tuned on the guests 0 to 7 only; the manual reports [`TEST_GUESTS`].

mod files;
mod scenarios;
mod volume;
mod workload;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::ops::Range;

use outrider_proto::ids::PointId;
use outrider_proto::rpc::FileChanges;

use self::scenarios::{SCENARIOS, Scenario};
use self::workload::Workload;
use super::tests::Guest;

const FIGURES: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/src/unusual_change/evaluation/figures.txt");
const MANUAL: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/internals/rules/unusual-change.md");
const TEST_GUESTS: Range<u64> = 100..112;
/// Ordinary days between the first backup and each scenario.
const HISTORY_DAYS: usize = 21;

/// The images are a model of VMs that are 1,024 times as large, so their KiB are read as MiB.
const MIB: u64 = 1 << 20;

/// One line for each guest and scenario: `GUEST SCENARIO PLAIN/SENT...`, in KiB, for each day up to the
/// alarm. A day whose files were compared continues with `/EARLIER DAY/ENCRYPTED/REPLACED/HARMLESS`.
/// If its routine comparison has found anything, `+EARLIER DAY/ENCRYPTED/DELETED FILES/OF FILES` follows.
/// Scenario `history` begins with the full backup.
#[test]
#[ignore = "takes minutes; with OUTRIDER_DOCS=write it replaces the recorded figures"]
fn record() {
    if !outrider_prerequisites::have(&[&volume::PROGRAMS[..], &volume::MOUNT_PROGRAMS].concat()) {
        return;
    }
    let mut text = String::new();
    // Such as `0..8`, for tuning without a look at the other guests. Their lines are only printed.
    let part = std::env::var("OUTRIDER_GUESTS").ok().map(|range| {
        let (start, end) = range.split_once("..").expect("a range");
        start.parse::<u64>().expect("a number")..end.parse().expect("a number")
    });
    for seed in part.clone().unwrap_or(TEST_GUESTS) {
        let (mut workload, mut replay) = (Workload::install(seed), Replay::after(&[]));
        for day in 0..=HISTORY_DAYS {
            let figures = if day == 0 { workload.back_up() } else { workload.day(|_| {}) };
            replay.record(figures, &workload);
            replay.guest.clear(true);
        }
        writeln!(text, "{seed} history {}", replay.days.join(" ")).expect("text");
        let history: Vec<&str> = replay.days.iter().map(String::as_str).collect();
        for scenario in SCENARIOS.iter().filter(|scenario| scenario.applies_to(seed)) {
            let (mut copy, mut replay) = (workload.fork(), Replay::after(&history));
            if let Some(prepare) = scenario.prepare {
                replay.record(copy.day(prepare), &copy);
                replay.guest.clear(true);
            }
            let days = replay.days.len() + scenario.days;
            while replay.days.len() < days && replay.guest.held().is_none() {
                replay.record(copy.day(scenario.act), &copy);
            }
            writeln!(text, "{seed} {} {}", scenario.name, replay.days.join(" ")).expect("text");
        }
        if part.is_some() {
            print!("{}", std::mem::take(&mut text));
        }
    }
    if part.is_some() {
        return;
    }
    if std::env::var_os("OUTRIDER_DOCS").is_some_and(|mode| mode == "write") {
        return std::fs::write(FIGURES, text).expect("written");
    }
    // Timestamps and other versions of the tools change some bytes, and so perhaps a case at the limit.
    let recorded = std::fs::read_to_string(FIGURES).expect("the figures");
    for scenario in SCENARIOS {
        let [new, old] = [&text, &recorded].map(|text| tally(text, scenario).alarms);
        assert!(new.abs_diff(old) <= 2, "{}: {new} alarms, recorded: {old}", scenario.name);
    }
}

#[test]
fn the_manual_states_the_error_rates_of_the_recorded_backups() {
    let figures = std::fs::read_to_string(FIGURES).expect("the figures");
    let manual = std::fs::read_to_string(MANUAL).expect("the manual");
    let mut missing =
        Vec::from_iter(SCENARIOS.iter().map(|scenario| tally(&figures, scenario).row(scenario)));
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

fn tally(figures: &str, scenario: &Scenario) -> Tally {
    let runs = parse(figures);
    let mut tally = Tally::default();
    for seed in TEST_GUESTS.filter(|seed| scenario.applies_to(*seed)) {
        let (preparation, days) =
            runs[&(seed, scenario.name)].split_at(scenario.prepare.iter().len());
        let mut replay = Replay::after(&[&runs[&(seed, "history")], preparation].concat());
        let before = replay.points.clone();
        tally.guests += 1;
        for (day, figures) in (1..).zip(days) {
            replay.repeat(figures);
            if let Some(held) = replay.guest.held() {
                tally.alarms += 1;
                tally.clean += usize::from(before.contains(&held));
                tally.latest_day = tally.latest_day.max(day);
                break;
            }
        }
    }
    tally
}

fn parse(figures: &str) -> BTreeMap<(u64, &str), Vec<&str>> {
    let lines = figures.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    lines
        .map(|words| ((words[0].parse().expect("a seed"), words[1]), words[2..].to_vec()))
        .collect()
}

/// Has the backups of one guest assessed.
struct Replay {
    guest: Guest,
    points: Vec<PointId>,
    /// The figures of the days that were recorded.
    days: Vec<String>,
}

impl Replay {
    fn after(history: &[&str]) -> Self {
        let mut replay = Self { guest: Guest::new(), points: Vec::new(), days: Vec::new() };
        for day in history {
            replay.repeat(day);
            replay.guest.clear(true);
        }
        replay
    }

    fn record(&mut self, (plain, sent): (u64, u64), workload: &Workload) {
        let mut day = format!("{}/{}", plain >> 10, sent >> 10);
        self.commit(plain >> 10, sent >> 10, |earlier| {
            let found = workload.volume.explain_since(earlier);
            let kib = [found.encrypted_bytes, found.replaced_bytes, found.harmless_bytes]
                .map(|bytes| bytes >> 10);
            write!(day, "/{earlier}/{}/{}/{}", kib[0], kib[1], kib[2]).expect("text");
            kib
        });
        self.compare_routinely(|earlier| {
            let found = workload.volume.quiet_losses_since(earlier);
            let figures = [found.encrypted_bytes >> 10, found.deleted_files, found.folder_files];
            if figures != [0; 3] {
                write!(day, "+{earlier}/{}/{}/{}", figures[0], figures[1], figures[2])
                    .expect("text");
            }
            figures
        });
        self.days.push(day);
    }

    fn repeat(&mut self, day: &str) {
        let parse_part = |part: &str| {
            let numbers = part.split_terminator('/');
            Vec::from_iter(numbers.map(|number| number.parse::<u64>().expect("a number")))
        };
        let found_since = |numbers: &[u64], earlier: usize| {
            let recorded = numbers.first() == Some(&(earlier as u64));
            assert!(recorded, "the rule has changed: record the figures again");
            [numbers[1], numbers[2], numbers[3]]
        };
        let (backup, routine) = day.split_once('+').unwrap_or((day, ""));
        let [backup, routine] = [backup, routine].map(parse_part);

        self.commit(backup[0], backup[1], |earlier| found_since(&backup[2..], earlier));
        self.compare_routinely(|earlier| {
            if routine.is_empty() { [0; 3] } else { found_since(&routine, earlier) }
        });
    }

    fn compare_routinely(&mut self, mut compare: impl FnMut(usize) -> [u64; 3]) {
        self.guest.compare_routinely(|earlier, _| {
            let number = self.points.iter().position(|id| *id == earlier).expect("a backup");
            let [encrypted_kib, deleted_files, folder_files] = compare(number);
            let encrypted_bytes = encrypted_kib * MIB;
            FileChanges { encrypted_bytes, deleted_files, folder_files, ..FileChanges::default() }
        });
    }

    fn commit(&mut self, plain: u64, sent: u64, compare: impl FnOnce(usize) -> [u64; 3]) {
        let point = self.guest.commit(plain * MIB, sent * MIB, |earlier| {
            let found = compare(self.points.iter().position(|id| *id == earlier)?);
            let [encrypted_bytes, replaced_bytes, harmless_bytes] = found.map(|kib| kib * MIB);
            Some(FileChanges {
                encrypted_bytes,
                replaced_bytes,
                harmless_bytes,
                ..FileChanges::default()
            })
        });
        self.points.push(point);
    }
}
