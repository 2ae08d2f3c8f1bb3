//! The description of all keys, in files that are valid TOML.
//!
//! A comment describes the line below it. `key = value` is required, and the value is an example.
//! `#key = value` is optional: the value is the default, or an example if the comment ends with
//! "Default: ...". Sections work in the same way: `#[section]` does not exist unless the operator
//! adds it.

/// A table of a configuration file; the first one has no name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SectionDescription {
    /// Name in the header.
    pub name: String,
    /// What the table configures.
    pub meaning: String,
    /// Its keys, in the order of the description.
    pub keys: Vec<KeyDescription>,
}

/// A key of a configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyDescription {
    /// Name within its table.
    pub name: String,
    /// The default or an example, written as in TOML.
    pub value: String,
    /// What applies without the key.
    pub default: KeyDefault,
    /// What the key configures.
    pub meaning: String,
}

/// What applies when the key is missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyDefault {
    /// The key is required.
    Required,
    /// The value in the description is the default.
    Shown,
    /// A default that cannot be written as a value, described in words.
    Text(String),
}

enum Line<'a> {
    Blank,
    Comment(&'a str),
    Section { name: &'a str },
    Key { name: &'a str, value: &'a str, optional: bool },
}

fn line(text: &str) -> Line<'_> {
    let text = text.trim_end();
    if text.is_empty() {
        return Line::Blank;
    }
    if text == "#" || text.starts_with("# ") {
        return Line::Comment(text[1..].trim());
    }
    let (text, optional) = match text.strip_prefix('#') {
        Some(text) => (text, true),
        None => (text, false),
    };
    if let Some(name) = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')) {
        return Line::Section { name };
    }
    match text.split_once(" = ") {
        Some((name, value)) => Line::Key { name, value, optional },
        None => Line::Comment(text),
    }
}

/// Parses a description.
pub fn sections(reference: &str) -> Vec<SectionDescription> {
    let mut sections = vec![SectionDescription::default()];
    let mut comment = String::new();
    for text in reference.lines() {
        match line(text) {
            Line::Blank => comment.clear(),
            Line::Comment(text) => {
                if !comment.is_empty() {
                    comment.push(' ');
                }
                comment.push_str(text);
            }
            Line::Section { name } => sections.push(SectionDescription {
                name: name.to_owned(),
                meaning: std::mem::take(&mut comment),
                keys: Vec::new(),
            }),
            Line::Key { name, value, optional } => {
                let (meaning, default) = split(&std::mem::take(&mut comment), optional);
                let key = KeyDescription {
                    name: name.to_owned(),
                    value: value.to_owned(),
                    default,
                    meaning,
                };
                sections.last_mut().expect("there is always one").keys.push(key);
            }
        }
    }
    sections
}

/// Splits the default off the end of a comment.
fn split(comment: &str, optional: bool) -> (String, KeyDefault) {
    if let Some(meaning) = comment.strip_suffix(" Required.") {
        return (meaning.to_owned(), KeyDefault::Required);
    }
    match comment.split_once(" Default: ") {
        Some((meaning, default)) => {
            let default = default.trim_end_matches('.').to_owned();
            (meaning.to_owned(), KeyDefault::Text(default))
        }
        None if optional => (comment.to_owned(), KeyDefault::Shown),
        None => (comment.to_owned(), KeyDefault::Required),
    }
}

/// The description with other values: a file that a process can read.
pub(super) fn fill(reference: &str, values: &[(&str, String)]) -> String {
    let mut out = String::with_capacity(reference.len());
    let mut section = String::new();
    let mut used = 0;
    for text in reference.lines() {
        match line(text) {
            Line::Section { name } => section = format!("{name}."),
            Line::Key { name, .. } => {
                let path = format!("{section}{name}");
                if let Some((_, value)) = values.iter().find(|(wanted, _)| *wanted == path) {
                    out.push_str(&format!("{name} = {value}\n"));
                    used += 1;
                    continue;
                }
            }
            Line::Blank | Line::Comment(_) => {}
        }
        out.push_str(text);
        out.push('\n');
    }
    debug_assert_eq!(used, values.len(), "a key that the description does not have");
    out
}

/// A text as a TOML string.
pub fn quoted(text: impl std::fmt::Display) -> String {
    toml::Value::String(text.to_string()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    const REFERENCE: &str = "# Its name.\nname = \"a\"\n\n# A port.\n# Default: none.\n#port = 1\n\n\
                             # How long.\n[times]\n# A wait.\n#wait = \"5s\"\n";

    #[test]
    fn a_comment_gives_meaning_and_default() {
        let found = sections(REFERENCE);
        let [top, times] = found.as_slice() else { panic!("{found:?}") };
        assert_eq!(
            (top.keys[0].meaning.as_str(), &top.keys[0].default),
            ("Its name.", &KeyDefault::Required)
        );
        assert_eq!(top.keys[1].default, KeyDefault::Text("none".to_owned()));
        assert_eq!((times.name.as_str(), times.meaning.as_str()), ("times", "How long."));
        assert_eq!(times.keys[0].default, KeyDefault::Shown);
    }

    #[test]
    fn values_replace_what_is_shown_and_switch_options_on() {
        let text = fill(REFERENCE, &[("name", quoted("b\"")), ("times.wait", quoted("1s"))]);
        let table: toml::Table = toml::from_str(&text).expect("TOML");
        assert_eq!(table["name"].as_str(), Some("b\""));
        assert_eq!(table["times"]["wait"].as_str(), Some("1s"));
        assert!(table.get("port").is_none());
        assert!(text.contains("# A port."), "{text}");
    }
}
