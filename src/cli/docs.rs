//! `docs/reference/cli.md`, generated from the definition of the command line. After a change to the
//! commands, run `OUTRIDER_DOCS=write cargo test -p outrider`.

use std::collections::BTreeMap;

use clap::{Args, CommandFactory};
use outrider_cli_manage::connect::Connection;
use outrider_terminal::Exit;

fn page() -> String {
    let mut page = String::from(
        "# Command line\n\nGenerated from `src`. Results go to standard output, and messages to \
         standard error.\n\n\
         - `-h` shows examples and the common options, and `--help` all options.\n\
         - `create` and `add` are synonyms. `remove` takes something out of the configuration, and \
         `delete` deletes recovery points.\n\
         - An argument can also be given as an option: `vm show --vm web`. Where a command needs a \
         VM and has no other argument, `--vm` can be left out: `restore web`.\n\
         - `--vm` names any workload: a VM, machine, stream or database.\n\
         - `--dry-run` shows what a command would do, and changes nothing.\n\n\
         ## Exit codes\n\n| code | meaning |\n| --- | --- |\n",
    );
    for (code, meaning) in Exit::MEANINGS {
        page.push_str(&format!("| {code} | {meaning} |\n"));
    }
    page.push_str(
        "\n## Shared options\n\nEvery command has `--help`, `--version`, and `--json`, which \
         prints one JSON object. Commands that ask the fabric also have these:\n\n```text\n",
    );
    let shared = Connection::augment_args(clap::Command::new("outrider")).disable_help_flag(true);
    let shared = shared.help_template("{options}").term_width(100).render_help().to_string();
    page.push_str(&trimmed(&shared));
    page.push_str(
        "\n```\n\nWithout them, `~/.config/outrider/operator.toml` is read, with `coordinators = [\"ip:port\"]` and \
         `identity = \"DIR\"`.\n",
    );
    let mut root = super::Cli::command().term_width(100);
    root.build();
    describe(&root, &mut BTreeMap::new(), &mut page);
    page
}

fn trimmed(help: &str) -> String {
    let lines: Vec<_> = help.lines().map(str::trim_end).filter(|it| !it.is_empty()).collect();
    lines.join("\n").trim_end().to_owned()
}

/// `described`: for each option with its text, the command whose section has it.
fn describe(command: &clap::Command, described: &mut BTreeMap<String, String>, page: &mut String) {
    let name = command.get_bin_name().unwrap_or("outrider");
    let path = name.trim_start_matches("outrider ");
    let mut repeated = BTreeMap::<String, Vec<String>>::new();
    let shown = command.clone().mut_args(|arg| {
        // Global options are those of `Connection`, and `--json`.
        let is_shared = arg.is_global_set() || matches!(arg.get_id().as_str(), "help" | "version");
        // The heading names it, and so few words add nothing.
        let is_obvious = arg.is_positional()
            && arg.get_possible_values().is_empty()
            && arg.get_help().is_none_or(|it| {
                it.to_string().split(' ').count() <= 4 && !it.to_string().contains('%')
            });
        if is_obvious || arg.get_long() == Some("dry-run") {
            return arg.hide_short_help(true);
        }
        if is_shared || arg.is_hide_set() {
            return arg.hide(true);
        }
        let key = format!("{arg} {:?} {:?}", arg.get_help(), arg.get_default_values());
        // The options of benchmarks are only named.
        let source = if path.starts_with("bench ") { "--help" } else { path };
        let first = described.entry(key).or_insert_with(|| source.to_owned());
        let is_repeated = first != path;
        if let Some(long) = arg.get_long().filter(|_| is_repeated) {
            repeated.entry(first.clone()).or_default().push(format!("`--{long}`"));
        }
        let is_bool = arg.get_value_names().is_some_and(|names| names[0] == "BOOL");
        let arg = if is_bool { arg.hide_possible_values(true) } else { arg };
        arg.hide_short_help(is_repeated)
    });
    let part = |template: &'static str| {
        trimmed(&shown.clone().help_template(template).render_help().to_string())
    };
    let usage = part("{usage}").replace(" [OPTIONS]", "");
    let usage = usage.lines().last().unwrap_or(name).trim();
    let has_dry_run = command.get_arguments().any(|it| it.get_long() == Some("dry-run"));
    let usage = format!("{usage}{}", if has_dry_run { " [--dry-run]" } else { "" });
    page.push_str(&format!("\n## `{usage}`\n\n{}\n", part("{about}")));
    let options = part("{positionals}\n{options}");
    if !options.is_empty() {
        page.push_str(&format!("\n```text\n{options}\n```\n"));
    }
    for (first, options) in repeated {
        page.push_str(&format!("\nSee `{first}`: {}.\n", options.join(", ")));
    }
    if path == "fabric kubernetes" {
        return page.push_str("\nIts `--help` lists its commands.\n");
    }
    for sub in command.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help") {
        describe(sub, described, page);
    }
}

#[test]
fn the_page_of_commands_is_up_to_date() {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/cli.md");
    let page = page();
    if std::env::var("OUTRIDER_DOCS").as_deref() == Ok("write") {
        std::fs::write(&path, &page).expect("docs folder is writable");
    }
    let found = std::fs::read_to_string(&path).expect("docs/reference/cli.md is in the repository");
    assert_eq!(
        found, page,
        "docs/reference/cli.md is out of date: OUTRIDER_DOCS=write cargo test -p outrider"
    );
}
