//! Reads the commands and the snapshot in a coordinator's folder, without the product's reader.
//!
//! `docs/internals/formats/coordinator.md` describes the files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use outrider_state::parsing::parse_state;
use outrider_state::{Outcome, State};
use serde_json::Value;

const FRAME_MAGIC: &[u8] = b"ORF1";
const FRAME_HEADER_LEN: usize = 24;

pub(super) struct StoredLog {
    /// The payloads by index, also those that the snapshot includes while their file exists.
    entries: BTreeMap<u64, Value>,
    pub(super) snapshot: Option<Value>,
}

impl StoredLog {
    /// The coordinator must not run.
    pub(super) fn read(data_dir: &Path) -> Self {
        let mut entries = BTreeMap::new();
        for mut record in files(data_dir, "log-").iter().flat_map(|file| records(file)) {
            if let Some(index) = record["Entry"]["log_id"]["index"].as_u64() {
                entries.insert(index, record["Entry"]["payload"].take());
            } else if let Some(first_removed) = record["Truncate"].as_u64() {
                entries.retain(|index, _| *index < first_removed);
            }
        }

        let snapshot = files(data_dir, "state-").pop().map(|file| {
            serde_json::from_slice(&std::fs::read(file).expect("a snapshot")).expect("JSON")
        });
        Self { entries, snapshot }
    }

    /// The commands with their indexes. Only a log that begins with the empty state has them all.
    pub(super) fn commands(&self) -> impl Iterator<Item = (u64, &Value)> {
        assert!(self.entries.contains_key(&0), "the first entries are purged");
        self.entries.iter().filter_map(|(index, payload)| Some((*index, payload.get("Normal")?)))
    }
}

/// Applies a command in its stored form.
pub(super) fn apply(state: &mut State, command: &Value) -> Outcome {
    let parsed = parse_state(&mut command.to_string().as_bytes());
    state.apply(parsed.unwrap_or_else(|error| panic!("{error}: {command}")))
}

/// The state as a snapshot holds it.
pub(super) fn stored_form(state: &State) -> Value {
    let mut json = Vec::new();
    state.write_json(&mut json).expect("a state serializes");
    serde_json::from_slice(&json).expect("JSON")
}

/// The files with this prefix, in the order of their numbers.
fn files(data_dir: &Path, prefix: &str) -> Vec<PathBuf> {
    let mut by_number = BTreeMap::new();
    for entry in std::fs::read_dir(data_dir.join("raft")).expect("a coordinator's folder") {
        let path = entry.expect("an entry").path();
        let stem = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
        if let Some(Ok(number)) = stem.strip_prefix(prefix).map(str::parse::<u64>) {
            by_number.insert(number, path);
        }
    }
    by_number.into_values().collect()
}

fn records(file: &Path) -> Vec<Value> {
    let bytes = std::fs::read(file).expect("a file of the log");
    let mut rest = &bytes[..];
    let mut records = Vec::new();

    while rest.starts_with(FRAME_MAGIC) {
        let (header, after_header) = rest.split_at(FRAME_HEADER_LEN);
        let len = u32::from_le_bytes(header[4..8].try_into().expect("four bytes"));
        let (payload, after_frame) = after_header.split_at(len as usize);
        records.push(serde_json::from_slice(payload).expect("a record"));
        rest = after_frame;
    }
    records
}
