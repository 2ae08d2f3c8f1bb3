//! `docs/reference/cli.md`, generated from the definition of the command line. After a change to the
//! commands, run `OUTRIDER_DOCS=write cargo test -p outrider`.

use clap::{Args, CommandFactory};
use outrider_cli_manage::connect::Connection;
use outrider_terminal::Exit;

fn page() -> String {
    let mut page = String::from(
        "# Command line\n\nGenerated from `src`; a test fails when it is out of date.\n\n\
         Standard output is data, \
         standard error is talk. Names are any Unicode.\n\n## Exit codes\n\n| code | meaning |\n| --- | --- |\n",
    );
    for (code, meaning) in Exit::MEANINGS {
        page.push_str(&format!("| {code} | {meaning} |\n"));
    }
    page.push_str(
        "\n## Shared options\n\nEvery command has `--help`, and `--json`, which prints one JSON object instead of tables. Commands \
         that ask the fabric also have these:\n\n```text\n",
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
    describe(&root, &mut page);
    page
}

fn trimmed(help: &str) -> String {
    let lines: Vec<_> = help.lines().map(str::trim_end).collect();
    lines.join("\n").trim_end().to_owned()
}

fn describe(command: &clap::Command, page: &mut String) {
    let name = command.get_bin_name().unwrap_or("outrider").to_owned();
    if name.ends_with(" help") {
        return;
    }
    let is_root = name == "outrider";
    let shown = command.clone().disable_help_subcommand(true).mut_args(|arg| {
        // Global options are those of `Connection`, and `--json`.
        let shared = arg.is_global_set() || matches!(arg.get_id().as_str(), "help" | "version");
        if shared && !is_root { arg.hide(true) } else { arg }
    });
    let help = trimmed(&shown.clone().render_help().to_string());
    page.push_str(&format!("\n## {name}\n\n```text\n{help}\n```\n"));
    for sub in command.get_subcommands() {
        describe(sub, page);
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
