//! Finds all problems of a configuration file at once, each with its line.
//!
//! A parser stops at its first error. So each setting is tested alone, in a file that is otherwise
//! valid.

use std::ops::Range;
use std::path::Path;

use outrider_process::config::{
    ConfigError, explain, folder_of, line_at, parse, substitute, variable,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use toml::de::{DeTable, DeValue};
use toml::{Spanned, Table, Value};

use super::reference::{self, KeyDescription};
use super::{ImplausibleValues, ProcessRole};

/// Maximum number of problems that are reported. Finding the line of each takes a pass over the file.
const MAX_PROBLEMS: usize = 100;

/// Something wrong in a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ConfigProblem {
    /// Counted from 1. `None` if something is missing, or if settings contradict each other.
    pub line: Option<usize>,
    /// What is wrong, and how to correct it.
    pub message: String,
}

impl ConfigProblem {
    /// The problem, preceded by its file and line.
    pub fn located(&self, path: &Path) -> String {
        match self.line {
            Some(line) => format!("{}:{line}: {}", path.display(), self.message),
            None => format!("{}: {}", path.display(), self.message),
        }
    }
}

/// The problems that keep a process of this role from reading the file as `T`.
pub fn check<T: DeserializeOwned>(
    role: ProcessRole,
    path: &Path,
    text: &str,
) -> Vec<ConfigProblem> {
    let mut problems = search::<T>(role, path, text);
    if problems.len() > MAX_PROBLEMS {
        problems.truncate(MAX_PROBLEMS);
        let message = format!("it has more than {MAX_PROBLEMS} problems; the others are not shown");
        problems.push(ConfigProblem { line: None, message });
    }
    problems
}

fn search<T: DeserializeOwned>(role: ProcessRole, path: &Path, text: &str) -> Vec<ConfigProblem> {
    let mut problems = Vec::new();
    let text = replaced(path, text, &mut problems);
    let (document, errors) = DeTable::parse_recoverable(&text);
    if !errors.is_empty() {
        problems.extend(errors.iter().take(MAX_PROBLEMS + 1).map(|error| syntax(&text, error)));
        problems.dedup();
        return problems;
    }
    let Ok(table) = toml::from_str::<Table>(&text) else { return problems };
    let reference = Reference::of(role);
    for key in reference.required() {
        if !table.contains_key(&key.name) {
            let message = format!(
                "{} is missing. {} Example: {} = {}",
                key.name, key.meaning, key.name, key.value
            );
            problems.push(ConfigProblem { line: None, message });
        }
    }
    for part in parts(&table, document.get_ref(), &reference.good) {
        if problems.len() > MAX_PROBLEMS {
            break;
        }
        if let Err(error) = parse::<T>(path, &reference.with(&part), |_| None) {
            problems.push(explained(&text, &part, &reference, error));
        }
    }
    if problems.is_empty()
        && let Err(error) = parse::<T>(path, &text, |_| None)
    {
        problems.push(ConfigProblem { line: None, message: error.to_string() });
    }
    problems.sort_by_key(|problem| problem.line);

    let ambiguous_values = ImplausibleValues::of(role, &table).refusals.into_iter();
    problems.extend(ambiguous_values.map(|message| ConfigProblem { line: None, message }));
    problems
}

/// Replaces variables line by line, so that each missing one is reported.
fn replaced(path: &Path, text: &str, problems: &mut Vec<ConfigProblem>) -> String {
    let folder = folder_of(path);
    let mut out = String::with_capacity(text.len());
    for (line, content) in (1..).zip(text.split_inclusive('\n')) {
        match substitute(path, content, |name| variable(&folder, name)) {
            Ok(content) => out.push_str(&content),
            Err(error) => {
                if let ConfigError::Variable { variable, .. } = error {
                    let message = format!(
                        "the environment variable {variable} is not set; set it or remove ${{{variable}}}"
                    );
                    problems.push(ConfigProblem { line: Some(line), message });
                }
                out.push_str(content);
            }
        }
    }
    out
}

fn syntax(text: &str, error: &toml::de::Error) -> ConfigProblem {
    let line = error.span().map(|span| line_at(text, span.start));
    ConfigProblem { line, message: explain(error.message(), text, line.unwrap_or(1)) }
}

/// The description of a role's keys, and a valid file with only the required ones.
struct Reference {
    sections: Vec<reference::SectionDescription>,
    good: Table,
}

impl Reference {
    fn of(role: ProcessRole) -> Self {
        let folder = |_: &str| Some("/".to_owned());
        let text = substitute(Path::new(""), role.reference(), folder).unwrap_or_default();
        let good = toml::from_str(&text).unwrap_or_default();
        Self { sections: reference::sections(role.reference()), good }
    }

    fn required(&self) -> impl Iterator<Item = &KeyDescription> {
        let top = self.sections.first().into_iter().flat_map(|section| &section.keys);
        top.filter(|key| key.default == reference::KeyDefault::Required)
    }

    fn key(&self, name: &str) -> Option<&KeyDescription> {
        let (section, name) = name.rsplit_once('.').unwrap_or(("", name));
        let section = self.sections.iter().find(|s| s.name == section)?;
        section.keys.iter().find(|key| key.name == name)
    }

    /// The valid file with one part of another file.
    fn with(&self, part: &Fragment<'_>) -> String {
        let mut table = self.good.clone();
        // In files of 0.1, the part has another name for one of these sections.
        table.retain(|name, value| {
            part.path.first().is_some_and(|own| own == name)
                || !value.as_table().is_some_and(Table::is_empty)
        });
        match part.path.as_slice() {
            [section, key] => {
                if let Some(Value::Table(section)) = table.get_mut(section) {
                    section.insert(key.clone(), part.value.clone());
                }
            }
            [key] => {
                table.insert(key.clone(), part.value.clone());
            }
            _ => {}
        }
        toml::to_string(&table).unwrap_or_default()
    }
}

/// A part of a file that can be checked alone.
struct Fragment<'a> {
    path: Vec<String>,
    value: Value,
    span: Range<usize>,
    inside: &'a DeValue<'a>,
}

/// Splits a file into plain keys, keys of sections that can stand alone, and elements of lists of
/// tables.
fn parts<'a>(table: &Table, document: &'a DeTable<'a>, good: &Table) -> Vec<Fragment<'a>> {
    let mut parts = Vec::new();
    for (key, inside) in document {
        let name = key.get_ref().to_string();
        let Some(value) = table.get(&name) else { continue };
        match (value, inside.get_ref()) {
            (Value::Table(values), DeValue::Table(keys))
                if good.get(&name).is_some_and(Value::is_table) =>
            {
                for (key, inside) in keys {
                    let Some(value) = values.get(key.get_ref().as_ref()) else { continue };
                    let path = vec![name.clone(), key.get_ref().to_string()];
                    parts.extend(elements(path, key.span(), value, inside));
                }
            }
            _ => parts.extend(elements(vec![name], key.span(), value, inside)),
        }
    }
    parts
}

/// The elements of a list of tables, or the value of any other key as a whole.
fn elements<'a>(
    path: Vec<String>,
    span: Range<usize>,
    value: &Value,
    inside: &'a Spanned<DeValue<'a>>,
) -> Vec<Fragment<'a>> {
    match (value, inside.get_ref()) {
        (Value::Array(values), DeValue::Array(elements)) if values.iter().any(Value::is_table) => {
            let part = |(value, element): (&Value, &'a Spanned<DeValue<'a>>)| Fragment {
                path: path.clone(),
                value: Value::Array(vec![value.clone()]),
                span: element.span(),
                inside: element.get_ref(),
            };
            values.iter().zip(elements.iter()).map(part).collect()
        }
        (value, inside) => vec![Fragment { path, value: value.clone(), span, inside }],
    }
}

/// Finds a key below a value.
fn find(name: &str, value: &DeValue<'_>) -> Option<Range<usize>> {
    match value {
        DeValue::Table(keys) => keys.iter().find_map(|(key, inside)| {
            if key.get_ref() == name { Some(key.span()) } else { find(name, inside.get_ref()) }
        }),
        _ => None,
    }
}

/// Converts a parser's error into a problem at its place in the real file.
fn explained(
    text: &str,
    part: &Fragment<'_>,
    reference: &Reference,
    error: ConfigError,
) -> ConfigProblem {
    let (key, mut message) = match &error {
        ConfigError::UnknownKey { path, line, key, .. } => {
            let place = format!("{}:{line}: ", path.display());
            (key.clone(), error.to_string().replacen(&place, "", 1))
        }
        ConfigError::Value { key, problem, .. } => (key.clone(), format!("{key}: {problem}")),
        other => (String::new(), other.to_string()),
    };
    let last = key.rsplit('.').next().unwrap_or_default();
    let span = find(last, part.inside).unwrap_or_else(|| part.span.clone());
    if matches!(error, ConfigError::Value { .. })
        && !message.contains("write for example")
        && let Some(known) = reference.key(&part.path.join("."))
    {
        message.push_str(&format!("; write for example {} = {}", known.name, known.value));
    }
    ConfigProblem { line: Some(line_at(text, span.start)), message }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_invalid_element_of_a_list_in_a_section_has_its_line() {
        let text = ProcessRole::Node.file("", &[]).replace(
            "[bandwidth]",
            "[bandwidth]\nlimit = 20\nwindows = [\n  { hours = \"sat\", limit = \"0 B\" },\n  { hours = \"someday\", limit = \"0 B\" },\n\
             \x20 { hours = \"sun\", limit = \"fast\" },\n]",
        );
        let section = text.lines().position(|line| line == "[bandwidth]").expect("a section") + 1;
        let found =
            check::<outrider_node::Config>(ProcessRole::Node, Path::new("node.toml"), &text);
        let lines: Vec<_> = found.iter().map(|problem| problem.line.map(|l| l - section)).collect();
        assert_eq!(lines, [Some(1), Some(4), Some(5)], "{found:?}");
        assert!(found[1].message.contains("\"someday\" is not a day of the week"), "{found:?}");
    }

    #[test]
    fn only_the_first_problems_of_a_file_are_reported() {
        for line in ["unknown_N = 1\n", "key_N = = \n"] {
            let text: String = (0..5_000).map(|n| line.replace('N', &n.to_string())).collect();
            let problems = check::<outrider_storage::Config>(
                ProcessRole::Storage,
                Path::new("storage.toml"),
                &text,
            );
            assert_eq!(problems.len(), MAX_PROBLEMS + 1);
            assert!(
                problems[MAX_PROBLEMS].message.contains("more than 100"),
                "{:?}",
                problems.last()
            );
        }
    }

    #[test]
    fn sections_are_checked_under_their_former_names_too() {
        let checked = |text: &str| {
            check::<outrider_coordinator::Config>(ProcessRole::Coordinator, Path::new("c"), text)
        };
        let file = ProcessRole::Coordinator.file("", &[]);
        for (name, former) in [("[orphans]", "[leftovers]"), ("[state_backups]", "[copies]")] {
            let with =
                |value| file.replace(&format!("\n{name}"), &format!("\n{former}\nevery = {value}"));
            assert_eq!(checked(&with("'5m'")), [], "{former}");
            let found = checked(&with("'often'"));
            assert!(found.len() == 1 && found[0].message.contains("every"), "{found:?}");
        }
    }

    #[test]
    fn each_renamed_key_is_reported_at_its_line_with_its_new_name() {
        let text = ProcessRole::Node
            .file("", &[])
            .replace("#busy_timeout", "busy_patience")
            .replace("#storage_timeout", "storage_patience");
        let found = check::<outrider_node::Config>(ProcessRole::Node, Path::new("n"), &text);

        assert_eq!(found.len(), 2, "{found:?}");
        for (problem, wait) in found.iter().zip(["busy", "storage"]) {
            let line = text.lines().nth(problem.line.expect("a line") - 1).expect("in the file");
            assert!(line.starts_with(&format!("{wait}_patience")), "{line}");
            assert!(problem.message.contains(&format!("called {wait}_timeout")), "{problem:?}");
        }
    }

    #[test]
    fn a_windows_path_in_double_quotes_is_one_problem_with_its_remedy() {
        for folder in [r"C:\Users\ann", r"D:\xfer\user", r"C:\Program Files\Outrider"] {
            let (path, text) = (Path::new("node.toml"), format!("scratch_dir = \"{folder}\"\n"));
            let found = check::<outrider_node::Config>(ProcessRole::Node, path, &text);
            assert!(found.len() == 1 && found[0].message.contains("single quotes"), "{found:?}");
            let at_start = parse::<Table>(path, &text, |_| None).expect_err("not TOML");
            assert!(at_start.to_string().contains("single quotes"), "{at_start}");
        }
    }
}
