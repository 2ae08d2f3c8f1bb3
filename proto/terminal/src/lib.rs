//! What all commands share: tables and JSON on standard output, error reports on standard error, and
//! exit codes.
//!
//! Import this crate with `#[macro_use]`, so that its [`println!`] and [`eprintln!`] replace the
//! standard ones.

mod error;
pub mod output;
mod table;
mod text;

use std::process::ExitCode;
use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

pub use error::{Classifier, CommandError, ErrorReport, Exit, INTERRUPTED, set_classifier};

/// The result of a command: its exit code, or the error to report.
pub type CommandResult = Result<ExitCode, CommandError>;

/// Parses an argument such as `15m` or `1h 30m`.
///
/// # Errors
/// The message for clap to show.
pub fn duration(text: &str) -> Result<Duration, String> {
    /// Up to this, a duration can be added to any clock, and gives a date that certificates can hold.
    const MAX_YEARS: u64 = 5000;
    match outrider_proto::quantity::duration(text) {
        Ok(duration) if duration.as_secs() / (366 * 24 * 3600) < MAX_YEARS => Ok(duration),
        Ok(_) => Err(format!("that is more than {MAX_YEARS} years; write for example 15min or 4h")),
        Err(error) => Err(error.to_string()),
    }
}

/// Parses a time with an offset, or with the name of its zone as [`output::time`] prints it.
/// `None` for any other text.
///
/// # Errors
/// The name is neither `UTC` nor that of the local zone. Names such as `CST` have several meanings.
pub fn time_with_zone(text: &str) -> Result<Option<Timestamp>, String> {
    if let Ok(time) = text.parse() {
        return Ok(Some(time));
    }

    let text = outrider_proto::time_window::with_24_hour_clock(text);
    let Some((civil, name)) = text.rsplit_once(' ') else { return Ok(None) };
    let Ok(civil) = civil.parse::<DateTime>() else { return Ok(None) };
    if name.starts_with(['+', '-']) || name == "UTC" {
        return Ok(format!("{civil}{}", name.replace("UTC", "Z")).parse().ok());
    }
    if !name.starts_with(char::is_alphabetic) {
        return Ok(None);
    }

    // An hour occurs twice when summer time ends, and the name says which one is meant.
    let zone = TimeZone::system();
    let ambiguous = zone.to_ambiguous_timestamp(civil);
    let mut times = [ambiguous.earlier(), ambiguous.later()].into_iter().flatten();
    let time = times.find(|time| zone.to_offset_info(*time).abbreviation() == name);
    time.map(Some).ok_or_else(|| {
        format!(
            "{name} is not this machine's time zone on that day; write UTC, or an offset such as \
             -05:00"
        )
    })
}
