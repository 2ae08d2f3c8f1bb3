//! Object paths.

use outrider_wmi::Object;

use super::quoted;

/// An object path, `[\\host\namespace:]Class.Key="value",Key=...`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ObjectPath {
    pub(crate) class: String,
    keys: Vec<(String, String)>,
}

impl ObjectPath {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let relative = if text.starts_with(r"\\") { text.split_once(':')?.1 } else { text };
        let (class, mut rest) = match relative.split_once(['.', '=']) {
            // `Class=@` refers to the only instance.
            Some(_) if relative.ends_with("=@") => (relative.trim_end_matches("=@"), ""),
            Some((class, rest)) => (class, rest),
            None => (relative, ""),
        };
        let mut keys = Vec::new();
        while !rest.is_empty() {
            let (key, after) = rest.split_once('=')?;
            let quote = after.chars().next()?;
            let (value, after) = if matches!(quote, '"' | '\'') {
                quoted(&after[1..], quote)?
            } else {
                let end = after.find(',').unwrap_or(after.len());
                (after[..end].to_owned(), &after[end..])
            };
            keys.push((key.trim().to_owned(), value));
            rest = after.strip_prefix(',').unwrap_or(after);
        }
        Some(Self { class: class.to_owned(), keys })
    }

    /// Whether the path refers to this instance.
    pub(crate) fn names(&self, object: &Object) -> bool {
        self.class.eq_ignore_ascii_case(&object.class)
            && self.keys.iter().all(|(key, value)| {
                object.str(key).is_some_and(|v| v.to_lowercase() == value.to_lowercase())
            })
    }

    /// Name and value of each key.
    pub(crate) fn keys(&self) -> Vec<(&str, &str)> {
        self.keys.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect()
    }

    /// The value of a key.
    pub(crate) fn key(&self, name: &str) -> Option<&str> {
        self.keys.iter().find(|(k, _)| k.eq_ignore_ascii_case(name)).map(|(_, v)| v.as_str())
    }
}

/// Formats a relative object path.
pub(crate) fn path_of(class: &str, keys: &[(&str, &str)]) -> String {
    let keys: Vec<String> = keys
        .iter()
        .map(|(k, v)| format!("{k}=\"{}\"", v.replace('\\', r"\\").replace('"', "\\\"")))
        .collect();
    format!("{class}.{}", keys.join(","))
}
