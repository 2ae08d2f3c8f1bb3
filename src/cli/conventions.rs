//! Holds all commands to the conventions that let users guess them.

use clap::{Command, CommandFactory};

use super::{Cli, help};

const SCREEN_LINES: usize = 32;

/// The commands that the help shows, with their words.
fn visible_commands() -> Vec<(String, Command)> {
    let mut root = help::command().term_width(100);
    root.build();
    let mut found = vec![("outrider".to_owned(), root)];
    let mut next = 0;
    while let Some((path, command)) = found.get(next).cloned() {
        let inner =
            command.get_subcommands().filter(|c| !c.is_hide_set() && c.get_name() != "help");
        found.extend(inner.map(|inner| (format!("{path} {}", inner.get_name()), inner.clone())));
        next += 1;
    }
    found
}

#[test]
fn each_thing_has_one_spelling() {
    let mut flaws = Vec::new();
    for (path, command) in visible_commands() {
        let option = |name: &str| {
            command.get_arguments().find(|arg| !arg.is_hide_set() && arg.get_long() == Some(name))
        };
        let mut check = |holds: bool, rule: &str| {
            flaws.extend((!holds).then(|| format!("{path}: {rule}")));
        };
        let has = |name| command.find_subcommand(name).is_some();
        check(!has("list") || has("show") || has("get"), "what is listed has `show`");
        check(!["plan", "preview"].contains(&command.get_name()), "use --dry-run");
        check(option("plan").is_none(), "use --dry-run");
        check(["to-dir", "out", "output"].into_iter().all(|old| option(old).is_none()), "use --to");
        check(option("folder").is_none() || option("match").is_some(), "--folder chooses members");
        check(option("on-host").is_none(), "use --to-host");
        let workload = option(if path.contains(" postgres ") { "name" } else { "vm" });
        check(option("point").is_none() || workload.is_some(), "--point goes with --vm");
        let deletes_data = path.contains(" point ") || path.ends_with("-points");
        check(!command.get_name().starts_with("delete") || deletes_data, "use `remove`");
        for time in ["before", "after", "since", "until", "timeout"].into_iter().filter_map(option)
        {
            let is_time = time.get_value_names().is_some_and(|names| names[0] == "TIME");
            check(is_time || path.contains(" bench "), &format!("{time} takes a TIME"));
        }
        let create = command.find_subcommand("create").or(command.find_subcommand("add"));
        if let Some((create, edit)) = create.zip(command.find_subcommand("edit")) {
            for arg in create.get_arguments().filter(|arg| !arg.is_required_set()) {
                let is_taken = edit.get_arguments().any(|it| it.get_long() == arg.get_long());
                check(is_taken, &format!("`edit` lacks {arg}"));
            }
        }
        if let Some(wait) = option("wait") {
            check(!wait.get_action().takes_values(), "--wait is a switch");
            check(option("timeout").is_some(), "--wait goes with --timeout");
        }
    }
    assert!(flaws.is_empty(), "{}", flaws.join("\n"));
}

#[test]
fn nothing_has_a_name_that_the_help_does_not_show() {
    // The program starts these itself.
    let entry_points = ["iscsi-daemon", "service", "run"];

    for (path, command) in visible_commands() {
        assert_eq!(command.get_all_aliases().next(), None, "{path}");
        for hidden in command.get_subcommands().filter(|inner| inner.is_hide_set()) {
            assert!(entry_points.contains(&hidden.get_name()), "{path} {hidden}");
        }
        for arg in command.get_arguments() {
            let choices = arg.get_possible_values();
            let has_alias = arg.get_all_aliases().is_some()
                || arg.get_all_short_aliases().is_some()
                || choices.iter().any(|choice| choice.get_name_and_aliases().count() > 1);
            assert!(!has_alias, "{path} {arg}");
        }
    }
}

#[test]
fn the_first_page_of_the_help_has_every_command_and_fits_a_terminal() {
    let mut root = help::command().term_width(80);
    let help = root.render_long_help().to_string();
    for command in root.get_subcommands().filter(|c| !c.is_hide_set() && c.get_name() != "help") {
        let name = command.get_name();
        assert!(help.contains(&format!("\n  {name} ")), "add {name} to a task in help.rs");
    }
    let wide: Vec<_> = help.lines().filter(|line| line.chars().count() > 80).collect();
    assert!(wide.is_empty(), "{wide:#?}");
}

#[test]
fn each_short_help_fits_a_screen_and_has_examples_that_parse() {
    let (mut root, mut flaws) = (Cli::command(), Vec::new());
    for (path, mut command) in visible_commands() {
        let lines = command.render_help().to_string().lines().count();
        flaws.extend((lines > SCREEN_LINES).then(|| format!("{path}: {lines} lines")));
        let text = command.get_after_help().expect("examples").to_string();
        let examples: Vec<_> = text.lines().filter(|it| it.starts_with("  outrider ")).collect();
        assert!(!examples.is_empty(), "{path}");
        for line in examples {
            let parts = line.split('#').next().unwrap_or(line).split('\'').enumerate();
            let words = parts.flat_map(|(n, part)| match n % 2 {
                0 => part.split_whitespace().collect(),
                _ => vec![part],
            });
            let error = root.try_get_matches_from_mut(words).err().filter(clap::Error::use_stderr);
            flaws.extend(error.map(|error| format!("{line}: {}", error.kind())));
        }
    }
    assert!(flaws.is_empty(), "see src/cli/examples.txt:\n{}", flaws.join("\n"));
}
