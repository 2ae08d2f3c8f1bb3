//! Lists the keys in which two settings differ.

use serde::Serialize;
use serde_json::Value;

/// Their values are secret, or too long to show.
const HIDDEN_KEYS: [&str; 2] = ["credentials", "ca_pem"];

/// Of a new object, the keys that have a value. A key that `new` omits differs only if it `replaces` all.
pub(super) fn describe<T: Serialize>(old: Option<&T>, new: &T, replaces: bool) -> Vec<String> {
    let [old, new] =
        [old, Some(new)].map(|it| serde_json::to_value(it).expect("its keys are text"));
    let lines =
        compare("", &old, &new, replaces).into_iter().filter(|line| !line.starts_with("name:"));
    lines.map(|line| line.trim_start_matches("settings.").to_owned()).collect()
}

fn compare(path: &str, old: &Value, new: &Value, replaces: bool) -> Vec<String> {
    if old == new || new.is_null() && !replaces || is_blank(old) && is_blank(new) {
        return Vec::new();
    }
    if HIDDEN_KEYS.contains(&path) {
        return vec![format!("{path}: replaced")];
    }
    let Some(keys) = new.as_object() else {
        let (name, [from, to]) =
            (path.trim_end_matches("_ms"), [old, new].map(|it| readable(path, it)));
        return vec![if old.is_null() {
            format!("{name}: {to}")
        } else {
            format!("{name}: {from} -> {to}")
        }];
    };
    let dropped =
        old.as_object().into_iter().flat_map(|it| it.keys()).filter(|key| !keys.contains_key(*key));
    let below = |key: &String| {
        compare(format!("{path}.{key}").trim_start_matches('.'), &old[key], &new[key], replaces)
    };
    keys.keys().chain(dropped).flat_map(below).collect()
}

/// Milliseconds become a duration such as `30d`.
fn readable(path: &str, value: &Value) -> String {
    match value.as_u64() {
        Some(ms @ 1..) if path.ends_with("_ms") => outrider_settings::value::period(ms),
        _ => value.to_string(),
    }
}

pub(crate) fn is_blank(value: &Value) -> bool {
    value.is_null()
        || value == false
        || value == 0
        || value == ""
        || value.as_array().is_some_and(Vec::is_empty)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::describe;

    #[test]
    fn omitted_keys_keep_their_values_and_secrets_are_not_shown() {
        let old = json!({"keep": {"daily": 14, "last": 3}, "credentials": null});
        let new = json!({"keep": {"daily": 0, "last": null}, "credentials": {"secret": "s"}});
        let sorted = |mut lines: Vec<String>| {
            lines.sort();
            lines
        };
        assert_eq!(
            sorted(describe(Some(&old), &new, false)),
            ["credentials: replaced", "keep.daily: 14 -> 0"]
        );
        assert_eq!(sorted(describe(Some(&old), &new, true))[2], "keep.last: 3 -> null");
        assert_eq!(sorted(describe(None, &old, false)), ["keep.daily: 14", "keep.last: 3"]);
    }
}
