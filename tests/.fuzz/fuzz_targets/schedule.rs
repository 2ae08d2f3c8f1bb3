//! Parses a schedule and plans its runs, which must be in order and within its backup windows. The
//! lines of the input are the time zone, rules, backup windows and blackout days; `;` separates
//! several of a kind.
#![no_main]

use libfuzzer_sys::fuzz_target;
use outrider_fuzz::write_seeds;
use outrider_state::groups::calendar::{Calendar, Schedule};

/// Two days before Europe's clocks change in March 2027.
const NOW_MS: u64 = 1_806_000_000_000;

const SEEDS: [&str; 5] = [
    "UTC\nevery 4h;full sun at 02:00\nmon-fri 20:00-06:00\n12-24..12-26",
    "Europe/Berlin\ndaily at 02:30,14:00;check sat at 23:00\n01:00-04:00\n2027-03-29",
    "Australia/Lord_Howe\nincremental mon-fri at 22:00;full monthly on last fri,second tue at 01:00\n\n",
    "America/Sao_Paulo\nevery 2 days at 00:00;quarterly on 31 at 00:00;yearly on 02-29 at 03:00\n\n02-29",
    "\nonce on 2027-04-01 at 12:00;every 1d 12h\nsat,sun 00:00-24:00\n",
];

fuzz_target!(init: write_seeds("schedule", SEEDS.map(Vec::from)), |text: &str| {
    let mut lines = text.split('\n');
    let zone = lines.next().unwrap_or_default().to_owned();
    let mut list = || lines.next().unwrap_or_default().split_terminator(';').map(Into::into).collect();
    let (rules, window, blackouts) = (list(), list(), list());
    let schedule = Schedule { zone, rules, window, blackouts, from_ms: NOW_MS, ..Schedule::default() };
    let Ok(calendar) = Calendar::new(&schedule) else { return };
    if calendar.check(NOW_MS).is_err() {
        return;
    }
    let mut before = NOW_MS;
    for run in calendar.runs(NOW_MS, u64::MAX, 6) {
        assert!(run.at_ms > before && calendar.is_open(run.at_ms), "{run:?} after {before}");
        before = run.at_ms;
    }
    assert!(calendar.closes(before, false).is_none_or(|at| at >= before && !calendar.is_open(at)));
});
