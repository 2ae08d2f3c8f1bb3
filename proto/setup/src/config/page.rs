//! `docs/reference/configuration.md`, and the tests that keep the description of the keys complete and true.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use outrider_coordinator::config::section_name;
use outrider_coordinator::config::shared::{KeyScope, scope};
use outrider_process::config::{ConfigError, substitute};

use super::reference::KeyDescription;
use super::{KeyDefault, ProcessRole, sections};

/// How to add a key.
const REMEDY: &str = "describe it in proto/setup/src/config/reference as the others are, then run OUTRIDER_DOCS=write cargo test -p outrider-setup config";

fn page() -> String {
    let mut page = String::from(
        "# Configuration files\n\nGenerated from `proto/setup/src/config/reference`; a test fails when it is out of date.\n\n\
         Each process reads one TOML file. `outrider fabric init` writes a ready one for every member, and these commands help with it:\n\n\
         ```sh\n\
         outrider config example storage         # a file with every key, to start from\n\
         outrider config check storage.toml      # all problems of a file, with their lines; starts nothing\n\
         outrider config show storage            # every key with its default\n\
         ```\n\n\
         Sizes are written as `\"64 MiB\"`, times as `\"30s\"`, `\"5m\"` or `\"2h 30m\"`. A key that does not exist is refused. \
         `${NAME}` in a value is replaced by the environment variable `NAME`. Two variables have a value without the environment: \
         `OUTRIDER_CONFIG_DIR` is the folder of the file, and `OUTRIDER_DATA_DIR` is the folder `data` in it. Other relative paths \
         start at the working directory of the process. A process reads its file when it starts. A file has at most 4 MiB, and `config check` reports its first 100 problems.\n",
    );
    // For each row, the file under which it is printed.
    let mut described = BTreeMap::new();
    for role in ProcessRole::ALL {
        let file = role.file_name();
        let _ = write!(page, "\n## {file}\n");
        if role == ProcessRole::Coordinator {
            page.push_str(
                "\nA key that is marked *fabric-wide* applies under every leader, [whichever file \
                 has it](../operations/coordinators.md#settings-of-the-whole-fabric). The others \
                 concern only their coordinator.\n",
            );
        }
        for section in sections(role.reference()) {
            if !section.name.is_empty() {
                let _ = write!(page, "\n### [{}]\n\n{}\n", section.name, section.meaning);
            }
            let (mut rows, mut repeated) = (String::new(), BTreeMap::<_, Vec<_>>::new());
            for key in &section.keys {
                let mark = scope_mark(role, &section.name, &key.name);
                let row =
                    format!("| `{}`{mark} | {} | {} |\n", key.name, default(key), meaning(key));
                let first = described.entry(row.clone()).or_insert_with(|| file.clone());
                if *first == file {
                    rows.push_str(&row);
                } else {
                    repeated.entry(first.clone()).or_default().push(format!("`{}`", key.name));
                }
            }
            if !rows.is_empty() {
                let _ = write!(page, "\n| key | default | meaning |\n| --- | --- | --- |\n{rows}");
            }
            for (first, keys) in repeated {
                let _ = write!(page, "\nAs in `{first}`: {}.\n", keys.join(", "));
            }
        }
    }
    page
}

/// Fails for a key of the coordinator that is neither local nor fabric-wide.
fn scope_mark(role: ProcessRole, section: &str, key: &str) -> &'static str {
    if role != ProcessRole::Coordinator {
        return "";
    }
    let path = if section.is_empty() { key.to_owned() } else { format!("{section}.{key}") };
    match scope(&path) {
        Some(KeyScope::Fabric) => " (fabric-wide)",
        Some(KeyScope::Local) => "",
        None => {
            panic!("add {path} to the local or shared keys in coordinator/src/config/shared.rs")
        }
    }
}

fn default(key: &KeyDescription) -> String {
    match &key.default {
        KeyDefault::Required => "required".to_owned(),
        KeyDefault::Shown => format!("`{}`", key.value),
        KeyDefault::Text(text) => text.clone(),
    }
}

fn meaning(key: &KeyDescription) -> String {
    let meaning = key.meaning.replace('|', "\\|");
    match key.default {
        KeyDefault::Shown | KeyDefault::Required => meaning,
        KeyDefault::Text(_) => format!("{meaning} Example: `{}`", key.value),
    }
}

#[test]
fn the_page_of_keys_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/configuration.md");
    let page = page();
    if std::env::var("OUTRIDER_DOCS").as_deref() == Ok("write") {
        std::fs::write(&path, &page).expect("docs folder is writable");
    }
    let found = std::fs::read_to_string(&path)
        .expect("docs/reference/configuration.md is in the repository");
    assert_eq!(
        found, page,
        "docs/reference/configuration.md is out of date: OUTRIDER_DOCS=write cargo test -p outrider-setup config"
    );
}

/// The description with its variables replaced, as a process reads it.
fn example(role: ProcessRole) -> String {
    let folder = |_: &str| Some("/x".to_owned());
    substitute(Path::new("x"), role.reference(), folder).expect("all variables have a value")
}

/// The keys that a role accepts in a section, or `None` if the section is not a struct. The parser
/// lists them when it meets an unknown key.
fn known(role: ProcessRole, header: &str) -> Option<Vec<String>> {
    match parse(role, &format!("{header}\nno_such_key = 1\n")) {
        Err(ConfigError::UnknownKey { key, known, .. }) if key.ends_with("no_such_key") => {
            Some(known)
        }
        _ => None,
    }
}

#[test]
fn every_key_is_described() {
    for role in ProcessRole::ALL {
        let described = sections(role.reference());
        let keys = |section: &str| -> Vec<&str> {
            let section = described.iter().find(|s| s.name == section);
            section.into_iter().flat_map(|s| &s.keys).map(|k| k.name.as_str()).collect()
        };
        let file = role.file_name();
        let keys_of_file = known(role, "").expect("a file is a struct");
        for key in keys_of_file.into_iter().filter(|key| section_name(key) == key) {
            if let Some(inner) = known(role, &format!("[{key}]")) {
                for name in inner {
                    assert!(
                        keys(&key).contains(&name.as_str()),
                        "{file} lacks {key}.{name}: {REMEDY}"
                    );
                }
            } else if let Some(inner) = known(role, &format!("[{key}.example]")) {
                let section = described.iter().find(|s| s.name.starts_with(&format!("{key}.")));
                let section =
                    section.unwrap_or_else(|| panic!("{file} lacks [{key}.NAME]: {REMEDY}"));
                for name in inner {
                    assert!(
                        keys(&section.name).contains(&name.as_str()),
                        "{file} lacks {key}.NAME.{name}: {REMEDY}"
                    );
                }
            } else {
                let found = described[0].keys.iter().find(|k| k.name == key);
                let found = found.unwrap_or_else(|| panic!("{file} lacks {key}: {REMEDY}"));
                for name in known(role, &format!("[[{key}]]")).unwrap_or_default() {
                    assert!(
                        found.value.contains(&format!("{name} = ")),
                        "the example of {key} in {file} lacks {name}"
                    );
                }
            }
        }
    }
}

/// The configuration that a process reads from a text, in a form that can be compared.
fn parse(role: ProcessRole, text: &str) -> Result<String, ConfigError> {
    fn debug<T: serde::de::DeserializeOwned + std::fmt::Debug>(
        text: &str,
    ) -> Result<String, ConfigError> {
        let config = outrider_process::config::parse::<T>(Path::new("x"), text, |_| None)?;
        Ok(format!("{config:?}"))
    }
    match role {
        ProcessRole::Coordinator => debug::<outrider_coordinator::Config>(text),
        ProcessRole::Storage => debug::<outrider_storage::Config>(text),
        ProcessRole::Node => debug::<outrider_node::Config>(text),
    }
}

fn read(role: ProcessRole, text: &str) -> String {
    parse(role, text).unwrap_or_else(|error| panic!("{error}\n{text}"))
}

#[test]
fn every_default_is_the_real_one_and_every_example_works() {
    for role in ProcessRole::ALL {
        let example = example(role);
        let plain = read(role, &example);
        for section in sections(&example) {
            // A section that does not exist by default is tested as a whole.
            let whole = example.contains(&format!("#[{}]", section.name));
            if whole {
                let begin = example.find(&format!("#[{}]", section.name)).expect("just found");
                let (before, after) = example.split_at(begin);
                let end = after.find("\n\n").unwrap_or(after.len());
                let on: Vec<_> =
                    after[..end].lines().map(|l| l.strip_prefix('#').unwrap_or(l)).collect();
                let on =
                    on.iter().map(|l| if l.starts_with(' ') { "" } else { l }).collect::<Vec<_>>();
                assert_ne!(
                    read(role, &format!("{before}{}{}", on.join("\n"), &after[end..])),
                    plain
                );
                continue;
            }
            for key in section.keys.iter().filter(|key| key.default != KeyDefault::Required) {
                let path = match section.name.as_str() {
                    "" => key.name.clone(),
                    section => format!("{section}.{}", key.name),
                };
                let set =
                    read(role, &super::reference::fill(&example, &[(&path, key.value.clone())]));
                let same = set == plain;
                let shown = key.default == KeyDefault::Shown;
                assert!(
                    same || !shown,
                    "{}: the default of {path} is not {}",
                    role.file_name(),
                    key.value
                );
            }
        }
    }
}
