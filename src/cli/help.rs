//! The form of all help: `-h` fits one screen and has examples, and `--help` has everything.

use std::fmt::Write;

use clap::{Arg, ArgAction, Command, CommandFactory};

use super::{Cli, examples};

/// The `-h` of a command with more options shows only those of its examples.
const MAX_SHORT_OPTIONS: usize = 9;
const TEMPLATE: &str = "{before-help}{usage-heading} {usage}\n\n{all-args}{after-help}";

const TASKS: [(&str, &[&str]); 7] = [
    ("Get started", &["up", "demo"]),
    ("Protect", &["vm", "group", "backup", "postgres", "target", "tape", "settings"]),
    (
        "Restore",
        &[
            "point", "rollback", "restore", "instant", "standby", "files", "export", "disk",
            "verify", "scan",
        ],
    ),
    ("Monitor", &["status", "alarm", "notification", "job", "report", "statistics", "audit"]),
    ("Administer", &["host", "storage", "coordinator", "user", "fabric", "key"]),
    ("Install", &["node", "service", "config", "support-bundle", "completions", "manual"]),
    ("Develop", &["lab", "bench"]),
];

/// The command line with its help.
pub(super) fn command() -> Command {
    let flag = |name: &'static str, short| Arg::new(name).long(name).short(short).global(true);
    let root = Cli::command()
        .disable_help_flag(true)
        .disable_version_flag(true)
        .arg(flag("help", 'h').action(ArgAction::Help).help("Print help; -h is shorter"))
        .arg(flag("version", 'V').action(ArgAction::Version).help("Print the version"))
        .mut_args(shared)
        .mut_subcommands(|inner| with_help(inner, ""));
    let styles = root.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    // Clap has no headings for commands. Scripts read from this one to the next empty line.
    let mut long = format!("{header}Commands:{header:#}\n");
    let mut short = long.clone();
    for (task, names) in TASKS {
        let commands: Vec<_> = names.iter().filter_map(|name| root.find_subcommand(name)).collect();
        if !commands.is_empty() {
            let names = Vec::from_iter(commands.iter().map(|it| it.get_name())).join(", ");
            let _ = writeln!(short, "  {task:<13}{literal}{names}{literal:#}");
            let _ = writeln!(long, " {header}{task}{header:#}");
        }
        for command in commands {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(long, "  {literal}{:<15}{literal:#}{about}", command.get_name());
        }
    }
    let shown = example_section(&root, &examples::of(&root, ""));
    root.help_template("{about}\n\n{usage-heading} {usage}{after-help}")
        .after_help(format!("{short}\n{shown}\n--help describes each command, and the exit codes."))
        .after_long_help(format!(
            "{long}\nEvery command has -h, --help, --version, and --json for scripts.\n\n{}",
            crate::report::help()
        ))
}

fn with_help(command: Command, parent: &str) -> Command {
    let path = format!("{parent}{} ", command.get_name());
    let examples = examples::of(&command, &path);
    let is_option = |arg: &Arg| !arg.is_positional() && !arg.is_global_set() && !arg.is_hide_set();
    let is_long = command.has_subcommands()
        || command.get_arguments().filter(|arg| is_option(arg)).count() > MAX_SHORT_OPTIONS;
    let words = || examples.iter().flat_map(|line| line.split([' ', '='])).chain(["--dry-run"]);
    let is_rare = |arg: &Arg| {
        is_long && is_option(arg) && words().all(|word| word.strip_prefix("--") != arg.get_long())
    };
    let shown = example_section(&command, &examples);
    let more = match command.get_arguments().filter(|arg| is_rare(arg)).count() {
        0 => String::new(),
        count => format!("\n--help shows {count} more options."),
    };
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let whole = command.get_long_about().map_or_else(|| about.clone(), ToString::to_string);
    let command = command.mut_args(|arg| {
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        let whole = arg.get_long_help().cloned().unwrap_or_else(|| help.clone().into());
        let is_hidden = is_rare(&arg);
        let is_switch = arg.is_require_equals_set();
        let arg = if is_switch { arg.hide_possible_values(true) } else { arg };
        shared(arg.help(first_sentence(&help)).long_help(whole).hide_short_help(is_hidden))
    });

    command
        .about(first_sentence(&about))
        .long_about(whole.clone())
        .before_help(about)
        .before_long_help(whole)
        .help_template(TEMPLATE)
        .after_help(format!("{shown}{more}"))
        .after_long_help(shown)
        .mut_subcommands(|inner| with_help(inner, &path))
}

fn shared(arg: Arg) -> Arg {
    if arg.is_global_set() { arg.hide_short_help(true).help_heading("Shared options") } else { arg }
}

fn first_sentence(text: &str) -> String {
    let mut ends = text.match_indices(". ").map(|(at, _)| at);
    let end = ends.find(|at| text[at + 2..].starts_with(char::is_uppercase));
    text[..end.unwrap_or(text.len())].to_owned()
}

fn example_section(command: &Command, examples: &[String]) -> String {
    let header = command.get_styles().get_header();
    format!("{header}Examples:{header:#}\n  outrider {}\n", examples.join("\n  outrider "))
}
