//! Differences between two states in their stored form.
//!
//! A patch is `[VALUE]` for a new value, `[]` for a removed field, or an object with a patch for
//! each field or array index that changes.

use serde_json::{Map, Value, json};

pub(super) fn between(old: &Value, new: &Value) -> Value {
    let mut patches = Map::new();
    let mut add = |key: String, old: Option<&Value>, new: &Value| {
        if old != Some(new) {
            patches.insert(key, old.map_or_else(|| json!([new]), |old| between(old, new)));
        }
    };

    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (key, value) in new {
                add(key.clone(), old.get(key), value);
            }
            for key in old.keys().filter(|key| !new.contains_key(*key)) {
                patches.insert(key.clone(), json!([]));
            }
        }
        (Value::Array(old), Value::Array(new)) if old.len() <= new.len() => {
            for (index, value) in new.iter().enumerate() {
                add(index.to_string(), old.get(index), value);
            }
        }
        _ => return json!([new]),
    }
    patches.into()
}

pub(super) fn apply(value: &mut Value, patch: &Value) {
    let Value::Object(patches) = patch else { return value.clone_from(&patch[0]) };

    for (key, patch) in patches {
        match value {
            Value::Array(items) => {
                let index: usize = key.parse().expect("an index");
                items.resize(items.len().max(index + 1), Value::Null);
                apply(&mut items[index], patch);
            }
            Value::Object(fields) if *patch == json!([]) => drop(fields.remove(key)),
            _ => apply(&mut value[key], patch),
        }
    }
}

/// The path and the values of the first difference. A field that only one side has may be empty,
/// because a release adds fields with empty defaults.
pub(crate) fn first_difference(expected: &Value, found: &Value) -> Option<String> {
    match (expected, found) {
        (Value::Object(expected), Value::Object(found)) => {
            let added_keys = found.keys().filter(|key| !expected.contains_key(*key));
            expected.keys().chain(added_keys).find_map(|key| {
                let difference = match (expected.get(key), found.get(key)) {
                    (Some(expected), Some(found)) => first_difference(expected, found)?,
                    (Some(value), None) if !is_empty(value) => format!(" lacks {value}"),
                    (None, Some(value)) if !is_empty(value) => format!(" gains {value}"),
                    _ => return None,
                };
                Some(format!("/{key}{difference}"))
            })
        }
        (Value::Array(expected), Value::Array(found)) if expected.len() == found.len() => {
            expected.iter().zip(found).enumerate().find_map(|(index, (expected, found))| {
                Some(format!("/{index}{}", first_difference(expected, found)?))
            })
        }
        _ => (expected != found).then(|| format!(" is {found}, not {expected}")),
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
    }
}

#[test]
fn a_patch_leads_from_each_value_to_each_other() {
    let values = [
        json!(null),
        json!({"jobs": [], "level": 7}),
        json!({"jobs": [{"id": 1}, {"id": 2, "lease": null}], "level": 7}),
        json!({"jobs": [{"id": 2, "lease": {"host": "alpha"}}]}),
        json!({"jobs": (0..12).collect::<Vec<_>>(), "level": []}),
    ];
    for old in &values {
        for new in &values {
            let mut patched = old.clone();
            apply(&mut patched, &between(old, new));
            assert_eq!(patched, *new, "from {old}");
        }
    }
}

#[test]
fn only_an_empty_field_may_be_added_or_left_out() {
    let expected = json!({"jobs": [{"id": 1}], "holds": []});
    let difference = |found: Value| first_difference(&expected, &found);

    assert_eq!(difference(json!({"jobs": [{"id": 1, "steps": {"done": 0}}]})), None);
    for (found, message) in [
        (json!({"jobs": [{"id": 0}]}), "/jobs/0/id is 0, not 1"),
        (json!({"jobs": [{"id": 1, "late": true}]}), "/jobs/0/late gains true"),
        (json!({"jobs": [{}]}), "/jobs/0/id lacks 1"),
        (json!({"jobs": []}), r#"/jobs is [], not [{"id":1}]"#),
    ] {
        assert_eq!(difference(found).as_deref(), Some(message));
    }
}
