//! The first page of the help: commands grouped by task.

use std::fmt::Write;

use clap::Command;

const TASKS: [(&str, &[&str]); 7] = [
    ("Get started", &["up", "demo"]),
    ("Protect", &["vm", "group", "backup", "postgres", "target", "stream", "settings"]),
    ("Restore", &["point", "restore", "instant", "standby", "files", "export", "disk", "verify"]),
    ("Monitor", &["status", "alarm", "notification", "job", "report", "statistics", "audit"]),
    ("Administer", &["host", "storage", "coordinator", "user", "fabric", "key"]),
    ("Install", &["node", "service", "config", "completions", "manual"]),
    ("Develop", &["lab", "bench"]),
];

pub(super) trait GroupedHelp {
    /// Clap has headings for options, but none for commands.
    fn commands_by_task(self) -> Self;
}

impl GroupedHelp for Command {
    fn commands_by_task(self) -> Self {
        let styles = self.get_styles();
        let (header, literal) = (styles.get_header(), styles.get_literal());
        // Scripts read the commands from this heading to the next empty line.
        let mut page = format!(
            "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n"
        );
        for (task, names) in TASKS {
            let mut commands =
                names.iter().filter_map(|name| self.find_subcommand(name)).peekable();
            if commands.peek().is_some() {
                let _ = writeln!(page, " {header}{task}{header:#}");
            }
            for command in commands {
                let about = command.get_about().map(ToString::to_string).unwrap_or_default();
                let _ = writeln!(page, "  {literal}{:<13}{literal:#}{about}", command.get_name());
            }
        }
        let _ = write!(page, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
        self.help_template(page)
    }
}
