//! Holds the durations, sizes and rates of a command line to their [`PlausibleRange`].

use clap::ArgMatches;
use clap::parser::ValueSource;
use outrider_proto::quantity::QuantityError;
use outrider_settings::ranges::{PlausibleRange, read_interval};
use outrider_terminal::{CommandError, output};

/// Refuses an implausible value with an ambiguous unit, and notes one with a plain unit.
pub(crate) fn review(matches: &ArgMatches) -> Result<(), CommandError> {
    let notes =
        notes(innermost(matches)).map_err(|error| CommandError::usage(error.to_string()))?;

    notes.into_iter().for_each(output::note);
    Ok(())
}

fn innermost(matches: &ArgMatches) -> &ArgMatches {
    matches.subcommand().map_or(matches, |(_, inner)| innermost(inner))
}

fn notes(command: &ArgMatches) -> Result<Vec<String>, QuantityError> {
    let names = command.ids().map(clap::Id::as_str);
    let given_names =
        names.filter(|name| command.value_source(name) != Some(ValueSource::DefaultValue));

    let mut notes = Vec::new();
    for name in given_names {
        let values = command.try_get_raw(name).ok().flatten().into_iter().flatten();
        for value in values.filter_map(|value| value.to_str()) {
            match note(name, value) {
                Err(error @ QuantityError::Ambiguous { .. }) => return Err(error),
                // The command itself reports a value that it cannot read.
                note => notes.extend(note.ok().flatten()),
            }
        }
    }
    Ok(notes)
}

fn note(name: &str, value: &str) -> Result<Option<String>, QuantityError> {
    let text = match name {
        "rules" | "schedule" => return Ok(read_interval(value)?.and_then(|it| it.warning)),
        // Any age of a recovery point is plausible, if its unit is plain.
        "before" | "as_of" => return PlausibleRange::BELOW_A_MONTH.read(value).map(|_| None),
        "bandwidth" => value.rsplit('=').next().map(str::to_owned),
        "lock_until" => outrider_cli_data::lock_length(value),
        _ => Some(value.to_owned()),
    };

    let Some((range, text)) = PlausibleRange::of(name).zip(text) else { return Ok(None) };
    Ok(range.read(&text)?.warning)
}

#[cfg(test)]
mod tests {
    use clap::{Command, CommandFactory};

    use super::*;
    use crate::cli::Cli;

    fn reviewed(line: &[&str]) -> Result<Vec<String>, QuantityError> {
        notes(innermost(&Cli::command().get_matches_from(["outrider"].iter().chain(line))))
    }

    #[test]
    fn ambiguous_and_implausible_values_of_any_command_are_refused() {
        for line in [
            &["target", "edit", "t", "--immutable-for", "3m"][..],
            &["target", "edit", "t", "--bandwidth-limit", "sat=100Gb"],
            &["group", "edit", "g", "--max-point-age", "30M"],
            &["group", "edit", "g", "--schedule", "every 1M"],
            &["point", "lock", "p", "--until", "30M"],
        ] {
            assert!(reviewed(line).is_err(), "{line:?}");
        }

        let count = |line: &[&str]| reviewed(line).expect("plain units").len();
        assert_eq!(count(&["target", "edit", "t", "--immutable-for", "3min"]), 1);
        assert_eq!(count(&["group", "edit", "g", "--every", "4H", "--lock-for", "3M"]), 0);
    }

    #[test]
    fn each_flag_with_a_quantity_has_a_range() {
        /// These are points in time.
        const MOMENTS: [&str; 5] = ["as_of", "before", "since", "to", "until"];

        let is_shipped =
            |command: &&Command| !["bench", "demo", "lab"].contains(&command.get_name());
        let root = Cli::command();
        let mut commands = Vec::from_iter(root.get_subcommands().filter(is_shipped));
        let mut without_range = Vec::new();
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands());
            for flag in command.get_arguments() {
                let name = flag.get_id().as_str();
                let mut value_names = flag.get_value_names().into_iter().flatten();
                let is_quantity =
                    value_names.any(|value| ["TIME", "SIZE", "RATE"].contains(&value.as_str()));
                if is_quantity
                    && flag.get_long().is_some()
                    && !MOMENTS.contains(&name)
                    && PlausibleRange::of(name).is_none()
                {
                    without_range.push(format!("{} {name}", command.get_name()));
                }
            }
        }
        assert_eq!(without_range, Vec::<String>::new());
    }
}
