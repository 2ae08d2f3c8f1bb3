//! Holds the durations, sizes and rates of a configuration file to ranges around their defaults.

use outrider_proto::quantity::QuantityError;
use outrider_settings::ranges::PlausibleRange;
use toml::{Table, Value};

use super::{ProcessRole, sections};

/// The implausible values of a file, each as a sentence with its key.
#[derive(Debug, Default)]
pub struct ImplausibleValues {
    /// Their units are ambiguous, so the file cannot be used.
    pub refusals: Vec<String>,
    /// Their units are plain, so they may be meant.
    pub notes: Vec<String>,
}

impl ImplausibleValues {
    /// Finds them in a file of this role.
    pub fn of(role: ProcessRole, file: &Table) -> Self {
        let mut found = Self::default();

        for section in sections(role.reference()) {
            for (prefix, table) in tables(file, &section.name) {
                for key in &section.keys {
                    let range = match section.name.as_str() {
                        // By default there is no limit to compare with.
                        "bandwidth" => PlausibleRange::of("bandwidth"),
                        _ => PlausibleRange::around(key.value.trim_matches('"')),
                    };

                    if let Some((range, value)) = range.zip(table.get(&key.name)) {
                        found.judge(&format!("{prefix}{}", key.name), range, value);
                    }
                }
            }
        }
        found
    }

    /// Also judges the values within `value`, as in the windows of `[bandwidth]`.
    fn judge(&mut self, key: &str, range: PlausibleRange, value: &Value) {
        let text = match value {
            Value::String(text) => text.clone(),
            Value::Integer(bytes) => format!("{bytes}B"),
            Value::Array(items) => return items.iter().for_each(|it| self.judge(key, range, it)),
            Value::Table(fields) => {
                return fields.values().for_each(|it| self.judge(key, range, it));
            }
            _ => return,
        };

        match range.read(&text) {
            Ok(reading) => self.notes.extend(reading.warning.map(|note| format!("{key}: {note}"))),
            Err(error @ QuantityError::Ambiguous { .. }) => {
                self.refusals.push(format!("{key}: {error}"));
            }
            // The parser of the file reports it.
            Err(_) => {}
        }
    }
}

/// The tables that a section describes, each with what precedes its keys. A section such as
/// `commands.flush-erp` is an example for all tables of `commands`.
fn tables<'f>(file: &'f Table, section: &str) -> Vec<(String, &'f Table)> {
    if section.is_empty() {
        return vec![(String::new(), file)];
    }

    let table = |name: &str| file.get(name).and_then(Value::as_table);
    let Some((parent, _)) = section.split_once('.') else {
        return Vec::from_iter(table(section).map(|table| (format!("{section}."), table)));
    };

    let children = table(parent).into_iter().flatten();
    children.filter_map(|(name, it)| Some((format!("{parent}.{name}."), it.as_table()?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(role: ProcessRole, text: &str) -> ImplausibleValues {
        ImplausibleValues::of(role, &toml::from_str(text).expect("TOML"))
    }

    #[test]
    fn a_value_with_a_plain_unit_is_noted_with_its_key() {
        let text = "[limits]\nread_size = 4\nin_flight = '64 MB'\n\
                    [bandwidth]\nwindows = [{ hours = 'sat', limit = '100Mb' }]";
        let ImplausibleValues { refusals, notes } = found(ProcessRole::Node, text);

        assert!(refusals.is_empty() && notes.len() == 2, "{refusals:?} {notes:?}");
        assert!(notes[0].starts_with("limits.read_size: 4B means 4 B"), "{notes:?}");
        assert!(notes[1].starts_with("bandwidth.windows: 100Mb means 100 MB/s"), "{notes:?}");
    }

    #[test]
    fn a_value_with_an_ambiguous_unit_is_refused_in_any_table() {
        for (role, text, key) in [
            (ProcessRole::Coordinator, "retention.delete_delay = '3m'", "retention.delete_delay"),
            (ProcessRole::Node, "commands.dump.timeout = '5M'", "commands.dump.timeout"),
        ] {
            let refusals = found(role, text).refusals;
            assert!(matches!(&refusals[..], [only] if only.starts_with(key)), "{refusals:?}");
        }
    }
}
