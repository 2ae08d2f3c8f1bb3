//! The coordinators hold the same state, whichever program has applied their entries.

use std::collections::BTreeMap;

use outrider_state::State;
use outrider_tests::command::{cli, done};
use outrider_tests::{Fabric, eventually};
use serde_json::Value;

use super::whole;
use crate::compatibility::released_logs::patch::first_difference;
use crate::compatibility::stored_log::{self, StoredLog, stored_form};

/// A command, its list, the key that names an item, and the keys whose values never change.
const FACTS: [(&str, &str, &str, &[&str]); 3] = [
    ("audit --limit 1000", "entries", "number", &["action", "values", "refused", "chain"]),
    ("point list", "points", "point_id", &["vm", "kind", "committed_unix_ms"]),
    ("job list --state completed --limit 1000", "jobs", "job_id", &["point_id", "attempts"]),
];

/// Only a leader shows its state, so each coordinator leads in turn. Jobs may go on meanwhile.
pub(super) async fn assert_leaders_agree(fabric: &Fabric) {
    let mut known_facts = BTreeMap::new();
    for id in 1..=3 {
        make_leader(fabric, id).await;
        let facts = read_facts(fabric);

        let mut shared_facts = 0;
        for (name, value) in &facts {
            let Some(known) = known_facts.get(name) else { continue };
            assert_eq!(first_difference(known, value), None, "{name} on coordinator {id}");
            shared_facts += 1;
        }
        // Old jobs are pruned.
        let is_lasting = |name: &&String| !name.starts_with("jobs/");
        for name in known_facts.keys().filter(is_lasting) {
            assert!(facts.contains_key(name), "coordinator {id} lacks {name}");
        }
        assert!(id == 1 || shared_facts > 0, "nothing was compared");
        known_facts.extend(facts);
    }
}

async fn make_leader(fabric: &Fabric, id: u64) {
    eventually(&format!("coordinator {id} leads"), async || {
        let status = fabric.operator.status().await.map_err(|e| e.to_string())?;
        if status.members.iter().any(|member| member.id == id && member.role == "leader") {
            return Ok(());
        }
        Err(format!("{:?}", cli(fabric, &["coordinator", "transfer-leader", &id.to_string()])))
    })
    .await;
    whole(fabric).await;
}

fn read_facts(fabric: &Fabric) -> BTreeMap<String, Value> {
    let mut facts = BTreeMap::new();
    for (command, list, id_key, keys) in FACTS {
        let answer = done(fabric, &command.split(' ').collect::<Vec<_>>());
        for item in answer[list].as_array().expect("a list") {
            for key in keys {
                let value = item.get(key).unwrap_or_else(|| panic!("no {key} in {item}"));
                add_fact(&mut facts, format!("{list}/{}/{key}", item[id_key]), value.clone());
            }
        }
    }
    facts
}

/// The bytes of an attempt are facts of their own, because a leader of 0.6.0 does not show them.
fn add_fact(facts: &mut BTreeMap<String, Value>, name: String, mut value: Value) {
    let attempts = value.as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut);
    for (number, attempt) in attempts.enumerate() {
        for key in ["read_bytes", "sent_bytes"] {
            facts
                .extend(attempt.remove(key).map(|bytes| (format!("{name}/{number}/{key}"), bytes)));
        }
    }
    facts.insert(name, value);
}

/// Stops the coordinators. The snapshot that each then writes is the state to which the longest log
/// leads at that entry.
pub(super) async fn assert_snapshots_agree(fabric: &mut Fabric) {
    let mut logs = Vec::new();
    for place in 0..fabric.coordinators.len() {
        fabric.coordinators[place].stop().await;
        logs.push(StoredLog::read(&fabric.coordinator_dir(place)));
    }
    let longest_log = logs.iter().max_by_key(|log| log.commands().count()).expect("a log");

    for (id, log) in (1..).zip(&logs) {
        let snapshot = log.snapshot.as_ref().expect("a coordinator writes a snapshot as it stops");
        let last_index = snapshot["last"]["index"].as_u64().expect("an index");

        let mut state = State::default();
        for (_, command) in longest_log.commands().take_while(|(index, _)| *index <= last_index) {
            stored_log::apply(&mut state, command);
        }
        let difference = first_difference(&stored_form(&state), &snapshot["state"]);
        assert_eq!(difference, None, "coordinator {id} at entry {last_index}");
    }
}
