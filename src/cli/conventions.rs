//! Holds all commands to the conventions that let users guess them.

use clap::{Command, CommandFactory};

use super::Cli;

/// The commands that the help shows, with their words.
fn visible_commands() -> Vec<(String, Command)> {
    let mut root = Cli::command();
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
        check(!has("list") || has("show"), "what is listed has `show`");
        check(!["plan", "preview"].contains(&command.get_name()), "use --dry-run");
        check(option("plan").is_none(), "use --dry-run");
        check(["to-dir", "out", "output"].into_iter().all(|old| option(old).is_none()), "use --to");
        check(option("folder").is_none() || option("match").is_some(), "--folder chooses members");
        check(option("on-host").is_none(), "use --to-host");
        check(option("point").is_none() || option("vm").is_some(), "--point goes with --vm");
        if let Some(wait) = option("wait") {
            check(!wait.get_action().takes_values(), "--wait is a switch");
            check(option("timeout").is_some(), "--wait goes with --timeout");
        }
    }
    assert!(flaws.is_empty(), "{}", flaws.join("\n"));
}

#[test]
fn the_first_page_of_the_help_has_every_command_and_fits_a_terminal() {
    let mut root = Cli::command().term_width(80);
    let help = root.render_help().to_string();
    for command in root.get_subcommands().filter(|c| !c.is_hide_set() && c.get_name() != "help") {
        let name = command.get_name();
        assert!(help.contains(&format!("\n  {name} ")), "add {name} to a task in help.rs");
    }
    let wide: Vec<_> = help.lines().filter(|line| line.chars().count() > 80).collect();
    assert!(wide.is_empty(), "{wide:#?}");
}
