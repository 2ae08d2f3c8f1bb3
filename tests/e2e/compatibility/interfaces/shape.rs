//! The keys and types of a JSON answer, as lines: `outrider job list > jobs > [] > state: string`.

use std::collections::BTreeSet;

use serde_json::Value;

const STEP: &str = " > ";
/// Stands for every item of a list.
const ITEM: &str = "[]";

/// Adds the lines of a value. The keys of the objects named in `maps` are data, so they count as items.
pub(super) fn record(path: &str, value: &Value, maps: &[&str], lines: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            items.iter().for_each(|item| record(&format!("{path}{STEP}{ITEM}"), item, maps, lines));
            "list"
        }
        Value::Object(fields) => {
            let is_map = path.rsplit(STEP).next().is_some_and(|name| maps.contains(&name));
            for (key, field) in fields {
                let key = if is_map { ITEM } else { key };
                record(&format!("{path}{STEP}{key}"), field, maps, lines);
            }
            "object"
        }
    };
    lines.insert(format!("{path}: {kind}"));
}

/// Whether `lines` say nothing about a line that they lack, because one side has only null or an
/// empty list there. That depends on the moment of the call, not on the format.
pub(super) fn is_undecided(lines: &BTreeSet<String>, line: &str) -> bool {
    let kinds = |path: &str| -> Vec<&str> {
        let prefix = format!("{path}: ");
        let from = lines.range(prefix.clone()..);
        from.map_while(|line| line.strip_prefix(prefix.as_str())).collect()
    };
    let (mut path, kind) = line.rsplit_once(": ").expect("a path and a type");
    if !kinds(path).is_empty() {
        return kind == "null" || kinds(path) == ["null"];
    }
    while let Some((parent, step)) = path.rsplit_once(STEP) {
        if !kinds(parent).is_empty() {
            return step == ITEM || kinds(parent) == ["null"];
        }
        path = parent;
    }
    false
}

#[test]
fn a_renamed_or_retyped_key_is_a_difference_and_an_empty_list_is_none() {
    use serde_json::json;
    let lines = |value: Value| {
        let mut lines = BTreeSet::new();
        record("answer", &value, &[], &mut lines);
        lines
    };
    let pinned = lines(json!({ "holds": [{ "by": "ann" }], "lock": { "until": 1 } }));
    let is_kept = |value: Value| {
        let found = lines(value);
        pinned.difference(&found).all(|line| is_undecided(&found, line))
    };
    assert!(is_kept(json!({ "holds": [], "lock": null, "more": 1 })));
    assert!(!is_kept(json!({ "holds": [{ "user": "ann" }], "lock": null })));
    assert!(!is_kept(json!({ "holds": [], "lock": { "until": "1" } })));
    assert!(!is_kept(json!({ "lock": null })));
}
