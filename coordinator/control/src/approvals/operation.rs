//! The change that a request stores, so that an approval carries out exactly that.

use outrider_state::offsite::TargetChange;
use outrider_state::retention::RetentionChange;
use outrider_state::{Change, State};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Bounds the state, and the one change by which an approval deletes recovery points.
const MAX_BYTES: usize = 160 << 10;

#[derive(Serialize, Deserialize)]
struct StoredOperation {
    change: Change,
    /// The hash of what the change replaces or relies on.
    basis: String,
}

/// Empty if the second operator has to repeat the request.
pub fn encode(state: &State, change: &Change) -> String {
    if needs_test(state, change) {
        return String::new();
    }

    let mut change = change.clone();
    // The leader queues what a policy lacks by the time of the approval.
    if let Change::Offsite(offsite) = &mut change
        && let TargetChange::SetPolicy { points, .. } = &mut offsite.change
    {
        points.clear();
    }

    let operation = StoredOperation { basis: basis(state, &change), change };
    let text = serde_json::to_string(&operation).expect("the log has changes as JSON");
    if text.len() <= MAX_BYTES { text } else { String::new() }
}

pub(super) fn decode(state: &State, text: &str) -> Result<Change, &'static str> {
    let Ok(operation) = serde_json::from_str::<StoredOperation>(text) else {
        return Err("it is not stored in full; to approve it, make the same change yourself");
    };

    if operation.basis != basis(state, &operation.change) {
        return Err("its object has changed since; reject it, and have it asked for again");
    }
    Ok(operation.change)
}

/// A new address or disk of a target is tested right before it is used.
fn needs_test(state: &State, change: &Change) -> bool {
    let Change::Offsite(offsite) = change else { return false };
    let TargetChange::Set { settings, repositories } = &offsite.change else { return false };

    state.offsite.targets.get(&offsite.target).is_none_or(|old| {
        old.settings.url != settings.url
            || repositories.iter().any(|identity| !old.repositories.contains_key(identity))
    })
}

fn basis(state: &State, change: &Change) -> String {
    let value = match change {
        Change::Retention(change) => match &**change {
            RetentionChange::SetRule { group, .. } => json!(state.retention.rules.get(group)),
            _ => Value::Null,
        },
        Change::Offsite(offsite) => {
            match (&offsite.change, state.offsite.targets.get(&offsite.target)) {
                (TargetChange::Set { .. }, Some(target)) => {
                    json!([target.settings, Vec::from_iter(target.repositories.keys())])
                }
                (TargetChange::SetPolicy { name, .. }, Some(target)) => {
                    json!(target.policies.get(name).map(|policy| &policy.settings))
                }
                _ => Value::Null,
            }
        }
        Change::ClearUnusualChange { vm, expected } => {
            json!(state.clearance(vm, *expected).released)
        }
        Change::AcceptUnassessed { vm, expected, .. } => {
            json!([state.clearance(vm, *expected).released, state.unassessed_point(vm)])
        }
        _ => Value::Null,
    };

    blake3::hash(value.to_string().as_bytes()).to_hex().to_string()
}
