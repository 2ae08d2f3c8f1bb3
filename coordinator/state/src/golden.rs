//! Golden files for what coordinators store as JSON, where Rust's field names are the format.
//!
//! `tests/golden/VERSION/NAME.jsonl` holds one stored value a line. [`check`] fails if a line does not
//! survive being read and written again, or if the type has a field or variant that no line has.
//! `OUTRIDER_GOLDEN=add` appends samples of what is new to the file of the current version.

mod sampler;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io::Write;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::parsing::parse_state;

const ADD: &str = "OUTRIDER_GOLDEN=add cargo test --workspace --lib golden";

/// Compares a stored type with its golden files.
pub fn check<T: Serialize + DeserializeOwned + Debug>(name: &str) {
    let root = root();
    let file = format!("{name}.jsonl");
    let mut covered = BTreeSet::new();
    let mut faults = BTreeSet::new();
    for path in files(&root, &file) {
        let text = std::fs::read_to_string(&path).expect("a golden file");
        for (number, line) in (1..).zip(text.lines()) {
            covered.extend(features(&serde_json::from_str(line).expect("a line of JSON")));
            let place = format!("{}:{number}", path.display());
            faults.extend(losses::<T>(line).into_iter().map(|loss| format!("{place}: {loss}")));
        }
    }
    assert!(
        faults.is_empty(),
        "stored data would be lost or misread; keep the stored name with #[serde(rename)], and give new \
         fields a default: {faults:#?}"
    );

    let (mut lines, mut new) = (String::new(), Vec::new());
    for sample in sampler::samples::<T>() {
        let text = serde_json::to_string(&sample).expect("stored types serialize");
        let back: T = parse_state(&mut text.as_bytes()).expect("what is written can be read");
        assert_eq!(format!("{back:?}"), format!("{sample:?}"), "a field is read but not written");
        let mut value: Value = serde_json::from_str(&text).expect("JSON");
        keep_uncovered_parts(&mut value, &covered);
        let uncovered: Vec<String> = features(&value).difference(&covered).cloned().collect();
        if !uncovered.is_empty() {
            lines.push_str(&format!("{value}\n"));
            covered.extend(uncovered.iter().cloned());
            new.extend(uncovered);
        }
    }
    if !new.is_empty() {
        let adds = std::env::var("OUTRIDER_GOLDEN").as_deref() == Ok("add");
        assert!(adds, "no golden file has {new:#?}\nadd them with: {ADD}");
        let folder = root.join(env!("CARGO_PKG_VERSION"));
        std::fs::create_dir_all(&folder).expect("the repository is writable");
        let file = std::fs::File::options().create(true).append(true).open(folder.join(file));
        file.and_then(|mut file| file.write_all(lines.as_bytes())).expect("appended");
    }
}

/// The samples of a type that have a variant which no release before the current one knows, each with
/// its path. Those releases cannot read them, whereas they skip an unknown field.
pub fn unreadable_by_releases<T: Serialize + DeserializeOwned>(name: &str) -> Vec<(String, T)> {
    let mut paths = files(&root(), &format!("{name}.jsonl"));
    paths.retain(|path| !path.starts_with(root().join(env!("CARGO_PKG_VERSION"))));

    let mut known = BTreeSet::new();
    for path in paths {
        let text = std::fs::read_to_string(path).expect("a golden file");
        let lines = text.lines().map(|line| serde_json::from_str(line).expect("a line of JSON"));
        known.extend(lines.flat_map(|line: Value| features(&line)));
    }

    let is_known = |path: &str| {
        known
            .iter()
            .filter_map(|k| k.strip_prefix(path))
            .any(|r| !r.starts_with(char::is_alphanumeric))
    };
    let is_new_variant = |path: &String| {
        path.rsplit_once(['.', '=']).is_some_and(|(parent, last)| {
            last.starts_with(char::is_uppercase) && !is_known(path) && is_known(parent)
        })
    };
    let with_path = |sample: T| {
        let value = serde_json::to_value(&sample).expect("stored types serialize");
        Some((features(&value).into_iter().find(is_new_variant)?, sample))
    };
    sampler::samples().into_iter().filter_map(with_path).collect()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden")
}

/// The file of this name in the folder of each version that has it.
fn files(root: &Path, name: &str) -> Vec<PathBuf> {
    let versions = std::fs::read_dir(root).expect("the folder of golden files");
    let paths = versions.map(|version| version.expect("an entry").path().join(name));
    paths.filter(|path| path.exists()).collect()
}

/// What a stored text loses when it is read as `T` and written again.
fn losses<T: Serialize + DeserializeOwned>(stored: &str) -> Vec<String> {
    if let Err(error) = parse_state::<T>(&mut stored.as_bytes()) {
        return vec![format!("cannot be read: {error}")];
    }
    let mut found = Vec::new();
    for kind in RESTORE_KINDS {
        let mut stored = serde_json::from_str(stored).expect("JSON");
        keep_restore_kind(&mut stored, kind);
        let read: T =
            parse_state(&mut stored.to_string().as_bytes()).expect("each kind is optional");
        compare(
            &stored,
            &serde_json::to_value(read).expect("stored types serialize"),
            "",
            &mut found,
        );
        if !found.is_empty() {
            break;
        }
    }
    found
}

/// Samples set every field, but a restore has only one of these.
const RESTORE_KINDS: [&str; 4] = ["files", "disk", "test", "instant"];

fn keep_restore_kind(value: &mut Value, kind: &str) {
    match value {
        Value::Object(fields) => {
            if ["files", "instant"].iter().all(|kind| fields.contains_key(*kind)) {
                fields.retain(|name, _| name == kind || !RESTORE_KINDS.contains(&name.as_str()));
            }
            fields.values_mut().for_each(|field| keep_restore_kind(field, kind));
        }
        Value::Array(items) => items.iter_mut().for_each(|item| keep_restore_kind(item, kind)),
        _ => {}
    }
}

fn compare(stored: &Value, written: &Value, path: &str, losses: &mut Vec<String>) {
    match (stored, written) {
        (Value::Object(stored), Value::Object(written)) => {
            for (key, value) in stored {
                match written.get(key) {
                    Some(written) => compare(value, written, &format!("{path}.{key}"), losses),
                    None => losses.push(format!("{path}.{key} is unknown or not read")),
                }
            }
        }
        (Value::Array(stored), Value::Array(written)) if stored.len() == written.len() => {
            for (index, (stored, written)) in stored.iter().zip(written).enumerate() {
                compare(stored, written, &format!("{path}[{index}]"), losses);
            }
        }
        _ if stored == written => {}
        _ => losses.push(format!("{path} was {stored} and becomes {written}")),
    }
}

/// The fields and variants that a value has, as paths without the sampler's values.
fn features(value: &Value) -> BTreeSet<String> {
    let below = |step: String, value: &Value| -> Vec<String> {
        features(value).iter().map(|rest| format!("{step}{rest}")).collect()
    };
    match value {
        Value::Object(fields) => {
            let step = |key: &str| format!(".{}", if sampler::is_data(key) { "*" } else { key });
            let paths = fields.iter().flat_map(|(key, value)| below(step(key), value));
            paths.chain([String::new()]).collect()
        }
        Value::Array(items) => items.iter().flat_map(|item| below("[]".into(), item)).collect(),
        Value::String(variant) if !sampler::is_data(variant) => [format!("={variant}")].into(),
        Value::Null => ["=null".to_owned()].into(),
        _ => [String::new()].into(),
    }
}

/// Keeps an added snapshot short. All parts of the state have defaults, so any may be absent.
fn keep_uncovered_parts(sample: &mut Value, covered: &BTreeSet<String>) {
    if let Some(Value::Object(parts)) = sample.get_mut("state") {
        parts.retain(|key, part| {
            features(part).iter().any(|rest| !covered.contains(&format!(".state.{key}{rest}")))
        });
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Retention {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        holds: Vec<String>,
        lock: Option<Lock>,
    }

    #[derive(Debug, Serialize, Deserialize)]
    enum Lock {
        Forever,
        Until { ms: u64 },
    }

    #[test]
    fn a_renamed_field_is_a_loss_although_it_has_a_default() {
        assert_eq!(losses::<Retention>(r#"{"holds":["a"]}"#), [""; 0]);
        assert_eq!(losses::<Retention>(r#"{"held":["a"]}"#), [".held is unknown or not read"]);
        assert!(losses::<Retention>(r#"{"lock":"Always"}"#)[0].contains("unknown variant"));
    }

    #[test]
    fn samples_have_every_field_and_every_variant() {
        let values = sampler::samples::<Retention>().into_iter().map(serde_json::to_value);
        let all: BTreeSet<_> = values.flat_map(|value| features(&value.expect("JSON"))).collect();
        for feature in [".holds[]", ".lock=Forever", ".lock.Until.ms", ".lock=null"] {
            assert!(all.contains(feature), "{feature} in {all:?}");
        }
    }
}
