//! Each command that a release has logged keeps its outcome, and its effect on the state.
//!
//! Members replay their logs at different times and with different programs, so any other result
//! would let their states diverge. `docs/internals/formats/golden.md` describes the files.

pub(super) mod patch;

use std::fmt::Write;
use std::fs::File;
use std::path::{Path, PathBuf};

use outrider_state::State;
use serde_json::{Value, json};

use super::interfaces::pins;
use super::interfaces::run_script;
use super::stored_log::{self, StoredLog, stored_form};

const LOG_SUFFIX: &str = ".log.zst";
const STATES_SUFFIX: &str = ".states.zst";

/// Entries between two comparisons of the whole state, which take most of the test's time.
const COMPARISON_INTERVAL: usize = 40;

#[test]
fn the_logs_of_all_releases_lead_to_their_recorded_states() {
    let mut faults = Vec::new();
    for folder in pins::versions() {
        let logs = logs_in(&folder);
        assert!(!logs.is_empty() || folder == pins::current(), "{} has no log", folder.display());

        for log in logs {
            let states = log.display().to_string().replace(LOG_SUFFIX, STATES_SUFFIX);
            if let Err(fault) = check(&read_lines(&log), &read_lines(Path::new(&states))) {
                faults.push(format!("{}:{fault}", log.display()));
            }
        }
    }
    assert!(faults.is_empty(), "a stored log leads to another state:\n{}", faults.join("\n\n"));
}

#[test]
fn a_difference_is_reported_at_the_entry_that_causes_it() {
    let advertise = |member: usize| {
        let change = json!({"Advertise": {"member": member, "address": "c:1"}});
        json!({"at_ms": 1, "change": change})
    };
    let mut log: Vec<_> = (1..=COMPARISON_INTERVAL + 9).map(advertise).collect();
    let states = derive_states(&log);
    assert_eq!(check(&log, &states), Ok(()));

    let line = COMPARISON_INTERVAL + 3;
    log[line - 1] = advertise(0);
    let fault = check(&log, &states).expect_err("the states differ");
    assert!(fault.starts_with(&format!("{line}: state/advertised/{line} lacks")), "{fault}");
}

/// The error begins with the line of the first entry whose result differs.
fn check(log: &[Value], states: &[Value]) -> Result<(), String> {
    let replay_with = |interval| replay(log, states, interval);
    replay_with(COMPARISON_INTERVAL).or_else(|_| replay_with(1))
}

fn replay(log: &[Value], states: &[Value], interval: usize) -> Result<(), String> {
    assert_eq!(log.len(), states.len(), "a result for each line");
    let mut state = State::default();
    let mut expected = Value::Null;

    for (line, (entry, recorded)) in (1..).zip(log.iter().zip(states)) {
        let fault = |part: &str, difference| format!("{line}: {part}{difference}\n  after {entry}");

        let outcome = take_entry(&mut state, entry);
        if let Some(difference) = patch::first_difference(&recorded["outcome"], &outcome) {
            return Err(fault("outcome", difference));
        }

        patch::apply(&mut expected, &recorded["patch"]);
        let is_last = log.get(line).is_none_or(|next| next.get("state").is_some());
        if (line % interval == 0 || is_last)
            && let Some(difference) = patch::first_difference(&expected, &stored_form(&state))
        {
            return Err(fault("state", difference));
        }
    }
    Ok(())
}

/// Applies a command and returns its outcome, or replaces the state by that of a snapshot.
fn take_entry(state: &mut State, entry: &Value) -> Value {
    let Some(snapshot) = entry.get("state") else {
        return json!(stored_log::apply(state, entry));
    };
    *state = State::read_json(&mut snapshot.to_string().as_bytes()).expect("a snapshot");
    Value::Null
}

fn logs_in(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).expect("a folder");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    paths.filter(|path| path.to_string_lossy().ends_with(LOG_SUFFIX)).collect()
}

fn read_lines(path: &Path) -> Vec<Value> {
    let text = zstd::decode_all(File::open(path).expect("a golden file")).expect("zstd");
    serde_json::Deserializer::from_slice(&text).into_iter().collect::<Result<_, _>>().expect("JSON")
}

/// The scripts run every command, so their logs grow with the program.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes the logs of this version; see docs/internals/releases.md"]
async fn write_the_logs_of_a_release() {
    for script in ["operator", "http", "targets", "standbys", "rollbacks"] {
        let mut fabric = run_script(script).await.expect("the script's tools are installed");
        fabric.coordinators[0].stop().await;

        let stored = StoredLog::read(&fabric.coordinator_dir(0));
        let log: Vec<_> = stored.commands().map(|(_, command)| command.clone()).collect();
        write_lines(&format!("raft-{script}{LOG_SUFFIX}"), &log);
        write_lines(&format!("raft-{script}{STATES_SUFFIX}"), &derive_states(&log));
    }
}

fn derive_states(log: &[Value]) -> Vec<Value> {
    let mut state = State::default();
    let mut before = Value::Null;
    let mut states = Vec::new();

    for entry in log {
        let outcome = take_entry(&mut state, entry);
        let after = stored_form(&state);
        states.push(json!({"outcome": outcome, "patch": patch::between(&before, &after)}));
        before = after;
    }
    states
}

fn write_lines(name: &str, lines: &[Value]) {
    let mut text = String::new();
    for line in lines {
        writeln!(text, "{line}").expect("a string grows");
    }

    let file = File::create_new(pins::current().join(name)).expect("a log is never replaced");
    zstd::stream::copy_encode(text.as_bytes(), file, 19).expect("written");
}
