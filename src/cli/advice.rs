//! Checks that the commands exist that messages, help and documents advise.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::{Command, CommandFactory};
use outrider_api::Remedy;
use serde_json::{Value, json};

/// Part of a refusal that the audit log hashes. The API names the option `--replicas` in its place.
const AUDITED_ADVICE: &str = "storage layout apply --copies {}";

/// The commands in a text: what follows `outrider` in backquotes.
fn advised(text: &str) -> Vec<String> {
    // A string of the source continues on the next line after a backslash.
    let mut whole = String::with_capacity(text.len());
    for line in text.lines() {
        let continued = whole.ends_with('\\');
        if continued {
            whole.pop();
        }
        whole.push_str(if continued { line.trim_start() } else { line });
        if !whole.ends_with('\\') {
            whole.push('\n');
        }
    }
    let after = whole.split("`outrider ").skip(1);
    let lines = after.filter_map(|rest| Some(rest.split_once('`')?.0.to_owned()));
    // The formats of files have labels that begin with the name and end with a zero byte.
    lines.filter(|line| !line.ends_with("\\0")).collect()
}

/// The commands in the examples of a document: lines that begin with `outrider`.
fn shown(text: &str) -> Vec<String> {
    let text = text.replace("\\\n", " ");
    let (mut shown, mut fenced) = (Vec::new(), false);
    for line in text.lines().map(str::trim_start) {
        if line.starts_with("```") {
            fenced = !fenced && line.trim_end() == "```sh";
        } else if let Some(rest) = line.strip_prefix("outrider ").filter(|_| fenced) {
            let end = [" #", " |", " >", " &", ";"].iter().filter_map(|end| rest.find(end)).min();
            shown.push(rest[..end.unwrap_or(rest.len())].to_owned());
        }
    }
    shown
}

/// What is wrong with a command line; `None` if the commands and options in it exist.
fn flaw(root: &Command, line: &str) -> Option<String> {
    let mut command = root;
    let mut words = line.split_whitespace().peekable();
    while let Some(sub) = words.peek().and_then(|word| command.find_subcommand(word)) {
        command = sub;
        words.next();
    }
    let is_word = |word: &&str| word.chars().all(|c| c.is_ascii_lowercase() || c == '-');
    let takes_none = command.has_subcommands() && command.get_positionals().next().is_none();
    if let Some(word) =
        words.peek().filter(|word| takes_none && is_word(word) && !word.starts_with('-'))
    {
        return Some(format!("{:?} has no command {word:?}", command.get_name()));
    }
    let options = words.filter_map(|word| word.trim_start_matches(['[', '(']).strip_prefix("--"));
    let names = options.map(|option| {
        option.split(|c: char| !c.is_ascii_lowercase() && c != '-' && !c.is_ascii_digit()).next()
    });
    let mut unknown = names.flatten().filter(|name| {
        !name.is_empty() && !command.get_arguments().any(|it| it.get_long() == Some(*name))
    });
    unknown.next().map(|name| format!("{:?} has no option --{name}", command.get_name()))
}

fn files(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            files(&path, found);
        } else if path.extension().is_some_and(|kind| kind == "rs" || kind == "md") {
            found.push(path);
        }
    }
}

#[test]
fn every_advised_command_exists() {
    let mut root = crate::cli::Cli::command();
    root.build();
    for line in
        ["backup run --vm NAME --wait", "group edit {:?} --every=4h", "--version", "point list`"]
    {
        assert_eq!(flaw(&root, line), None, "{line}");
    }
    for line in ["vm retire web", "backup run --everything", "restore --plan"] {
        assert!(flaw(&root, line).is_some(), "{line}");
    }
    let top = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut found = vec![top.join("README.md")];
    for folder in ["src", "coordinator", "node", "storage", "proto", "tools", "docs"] {
        files(&top.join(folder), &mut found);
    }
    let mut flaws = Vec::new();
    for file in found.iter().filter(|file| !file.ends_with("src/cli/advice.rs")) {
        let text = std::fs::read_to_string(file).expect("a text file");
        let is_document = file.extension().is_some_and(|kind| kind == "md");
        let shown = if is_document { shown(&text) } else { Vec::new() };
        for line in advised(&text).into_iter().chain(shown).filter(|line| line != AUDITED_ADVICE) {
            let place = file.strip_prefix(top).unwrap_or(file).display();
            flaws.extend(
                flaw(&root, &line).map(|flaw| format!("{place}: `outrider {line}`: {flaw}")),
            );
        }
    }
    assert!(flaws.is_empty(), "{}", flaws.join("\n"));
}

/// The values of a schema, with each combination of its choices. All texts are `name`.
fn examples(schema: &Value, document: &Value, name: &str) -> Vec<Value> {
    let of = |schema: &Value| examples(schema, document, name);

    if let Some(reference) = schema["$ref"].as_str() {
        return of(document.pointer(&reference[1..]).expect("a schema"));
    }
    if let Some(choices) = schema["oneOf"].as_array() {
        return choices.iter().flat_map(of).collect();
    }
    if let Some(words) = schema["enum"].as_array() {
        return words.clone();
    }
    let Some(fields) = schema["properties"].as_object() else {
        return match schema["type"].as_str() {
            Some("boolean") => vec![json!(false), json!(true)],
            Some("null") => vec![Value::Null],
            Some(_) => vec![json!(name)],
            None => vec![Value::Null, json!(name)],
        };
    };

    let mut objects = vec![json!({})];
    for (key, field) in fields {
        let with = |object: &Value, value| {
            let mut object = object.clone();
            object[key] = value;
            object
        };
        let extended = of(field).into_iter().flat_map(|value| {
            Vec::from_iter(objects.iter().map(|object| with(object, value.clone())))
        });
        objects = extended.collect();
    }
    objects
}

#[test]
fn the_command_of_each_remedy_is_accepted_also_with_a_name_like_an_option() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/openapi.json");
    let document: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    let parsed = |remedy: Value| {
        let command = serde_json::from_value::<Remedy>(remedy).expect("a remedy").command();
        let words = command.split(' ').map(|word| match word {
            "RULE" | "TIME" => "4h",
            "LEVEL" => "crash",
            word => word,
        });

        let line = Vec::from_iter(words.map(OsString::from));
        match super::spellings::parse(&line) {
            Ok((cli, _)) => format!("{cli:?}"),
            Err(error) => panic!("{command}: {error}"),
        }
    };

    let [plain, hyphenated] = ["plain-name", "--wait"]
        .map(|name| examples(&document["components"]["schemas"]["Remedy"], &document, name));
    assert!(plain.len() > 50, "{plain:?}");
    for (plain, hyphenated) in plain.into_iter().zip(hyphenated) {
        assert_eq!(parsed(hyphenated), parsed(plain).replace("plain-name", "--wait"));
    }
}
