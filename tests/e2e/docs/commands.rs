//! The commands in the manual exist, and use the spellings that the help shows.

use std::collections::HashMap;

use super::consistency::pages;

/// Compares with `docs/reference/cli.md`, which is generated and omits hidden aliases.
#[test]
fn every_command_in_the_manual_exists() {
    let reference = read_reference();
    let helps: HashMap<&str, &str> =
        reference.split("\n## ").map(|section| (command_of(section), section)).collect();
    let (mut checked, mut flaws) = (0, Vec::new());
    for page in pages() {
        let text = std::fs::read_to_string(&page).expect("page is readable");
        // The formats quote contexts of key derivation, which also begin with the program's name.
        if text == reference || page.parent().is_some_and(|folder| folder.ends_with("formats")) {
            continue;
        }
        for command in commands(&text.replace("\\\n", " ")) {
            checked += 1;
            if let Some(word) = unknown_word(command, &helps) {
                flaws.push(format!("{}: `{word}` in `{command}`", page.display()));
            }
        }
    }
    assert!(flaws.is_empty(), "the help does not show:\n{}", flaws.join("\n"));
    assert!(checked > 200, "only {checked} commands were found");
}

/// The heading of a section, without the arguments.
fn command_of(section: &str) -> &str {
    let heading = section.trim_start_matches('`').split(['\n', '`', '<', '[']).next();
    heading.and_then(|it| it.split(" --").next()).unwrap_or_default().trim()
}

fn read_reference() -> String {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/cli.md");
    std::fs::read_to_string(path).expect(path)
}

/// The commands that begin a line or a code span, without comments and pipes.
fn commands(page: &str) -> impl Iterator<Item = &str> {
    page.split(['\n', '`'])
        .filter_map(|piece| piece.split(['#', '|']).next())
        .map(str::trim)
        .filter(|piece| piece.starts_with("outrider "))
}

/// The first subcommand or option of `command` that the help lacks.
fn unknown_word<'a>(command: &'a str, helps: &HashMap<&str, &str>) -> Option<&'a str> {
    let mut path = "outrider".to_owned();
    for word in command.split_whitespace().skip(1) {
        let help = helps[path.as_str()];
        let inner = format!("{path} {word}");
        if helps.contains_key(inner.as_str()) {
            path = inner;
        } else if word.starts_with("--") {
            let option = word.split('=').next()?;
            let mut known = [help, helps["Shared options"]]
                .into_iter()
                .flat_map(|text| text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-'));
            if !known.any(|name| name == option) {
                return Some(option);
            }
        } else if help.contains("<COMMAND>`\n") && word.starts_with(char::is_lowercase) {
            return Some(word);
        }
    }
    None
}
