//! What the `show` commands share: finding one object, and printing its fields.

use std::collections::BTreeMap;

use outrider_proto::{error_code, letter_case};
use outrider_terminal::{CommandError, output};
use serde::Serialize;

/// The only one of `found`. `noun` is the command that lists all of its kind.
pub fn one<T>(
    noun: &str,
    wanted: &str,
    found: impl IntoIterator<Item = T>,
) -> Result<T, CommandError> {
    let list = format!("outrider {noun} list");
    let mut found = found.into_iter();
    match (found.next(), found.count()) {
        (Some(one), 0) => Ok(one),
        (None, _) => Err(CommandError::refused(format!("no {noun} {wanted:?} is known"))
            .hint(format!("`{list}` shows all."))),
        (_, more) => Err(CommandError::usage(format!("{wanted:?} has {} matches", more + 1))
            .hint(format!("Give the id of one, as `{list}` shows it."))),
    }
}

/// A typed name as it is spelled among the known ones. An unknown name stays as it is.
pub fn spelling<'n>(
    typed: &'n str,
    known_names: impl IntoIterator<Item = &'n String>,
) -> Result<String, CommandError> {
    letter_case::resolve(typed, known_names).map_err(ambiguous)
}

fn ambiguous(error: letter_case::AmbiguousName) -> CommandError {
    CommandError::refused(error.to_string()).with_code(error_code::AMBIGUOUS_NAME.code)
}

/// Like [`named`], for a host or a storage node, which is also found by its DNS name.
pub fn host<T>(
    noun: &str,
    wanted: &str,
    all: Vec<T>,
    name_of: fn(&T) -> &String,
) -> Result<T, CommandError> {
    let name =
        outrider_proto::host_name::resolve(wanted, all.iter().map(name_of)).map_err(ambiguous)?;
    named(noun, &name, all, name_of)
}

/// Like [`one`], for the one of `all` that has this name.
pub fn named<T>(
    noun: &str,
    wanted: &str,
    all: Vec<T>,
    name_of: fn(&T) -> &String,
) -> Result<T, CommandError> {
    let name = spelling(wanted, all.iter().map(name_of))?;
    one(noun, wanted, all.into_iter().filter(|object| *name_of(object) == name))
}

/// Prints `object` as JSON under `key`, or else its fields for people.
pub fn print<'a>(
    json: bool,
    (key, object): (&str, impl Serialize),
    fields: impl IntoIterator<Item = (&'a str, String)>,
) {
    match json {
        true => output::result(true, &BTreeMap::from([(key, object)])),
        false => output::fields(fields),
    }
}
