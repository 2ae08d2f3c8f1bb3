//! The examples in the help: those of `examples.txt`, or else one that follows from the definition.

use clap::{Arg, Command};

const WRITTEN: &str = include_str!("examples.txt");
/// By the name of an argument, or of the command above it.
const SAMPLE_VALUES: [(&str, &str); 16] = [
    ("vm", "web"),
    ("group", "nightly"),
    ("host", "hv1"),
    ("target", "nas"),
    ("policy", "offsite"),
    ("point", "0fd33065"),
    ("job", "7c1e90ab"),
    ("node", "s1"),
    ("user", "ann"),
    ("notification", "ops"),
    ("postgres", "main"),
    ("coordinator", "2"),
    ("disk", "2"),
    ("code", "backup-late"),
    ("kit", "recovery-kit.txt"),
    ("config", "coordinator.toml"),
];

/// `path`: the words that lead to the command, each followed by a space.
pub(super) fn of(command: &Command, path: &str) -> Vec<String> {
    let own = WRITTEN.lines().filter_map(|line| match line.strip_prefix('[') {
        Some(rest) => rest.strip_prefix(path.trim_end())?.strip_prefix("] "),
        None => {
            let rest = line.strip_prefix(path.trim_end())?;
            let is_own = rest.is_empty() || rest.starts_with(' ');
            (is_own && !command.has_subcommands()).then_some(line)
        }
    });
    let own: Vec<_> = own.map(str::to_owned).collect();
    match command.get_subcommands().next() {
        _ if !own.is_empty() => own,
        Some(first) => of(first, &format!("{path}{} ", first.get_name()))[..1].to_vec(),
        None => vec![shortest(command, path)],
    }
}

/// The command with what it requires.
fn shortest(command: &Command, path: &str) -> String {
    let groups = || command.get_groups().filter(|group| group.is_required_set());
    let is_chosen = |arg: &Arg| arg.get_long() == Some("vm") && groups().next().is_some();
    let mut words = vec![path.trim_end().to_owned()];
    for arg in command.get_arguments().filter(|arg| arg.is_required_set() || is_chosen(arg)) {
        let id = arg.get_long().unwrap_or(arg.get_id().as_str());
        let noun = path.rsplit(' ').nth(2).filter(|_| ["name", "id"].contains(&id)).unwrap_or(id);
        let sample = SAMPLE_VALUES
            .iter()
            .find(|(name, _)| [noun, noun.trim_end_matches('s')].contains(name));
        let choice = arg.get_possible_values().first().map(|it| it.get_name().to_owned());
        words.extend(arg.get_long().map(|long| format!("--{long}")));
        words
            .push(choice.or(sample.map(|it| it.1.to_owned())).unwrap_or_else(|| id.to_uppercase()));
    }
    words.join(" ")
}
