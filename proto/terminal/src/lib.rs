//! What all commands share: tables and JSON on standard output, error reports on standard error, and
//! exit codes.
//!
//! Import this crate with `#[macro_use]`, so that its [`println!`] replaces the standard one.

mod error;
pub mod output;
mod table;

use std::process::ExitCode;
use std::time::Duration;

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
    let problem = match humantime::parse_duration(text) {
        Ok(duration) if duration.as_secs() / (366 * 24 * 3600) < MAX_YEARS => return Ok(duration),
        Ok(_) => format!("that is more than {MAX_YEARS} years"),
        Err(error) => error.to_string(),
    };
    Err(format!("{problem}; write for example 15m or 4h"))
}
