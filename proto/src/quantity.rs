//! Reads every duration, size and rate that a person writes, and repeats each in words.
//!
//! A text that `humantime` or `bytesize` can read has the value that they give it, because scripts
//! and stored rules rely on that. So `30M` is 30 months, and `100Mb` is 100 megabytes. Any other
//! spelling is accepted only if it has one meaning.

mod bytes;
pub mod config;
#[cfg(test)]
mod tests;
mod time;

pub use bytes::{looks_like_bits, rate, rate_words, size, size_words, stored_size};
pub use time::{duration, duration_words};

/// What stands in the place of a bandwidth limit to stop all transfers.
pub const PAUSE: &str = "pause";

/// Why a text is not a duration, a size or a rate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QuantityError {
    /// The text is not a duration.
    #[error("{0:?} is not a duration; write for example \"15min\", \"4h\" or \"30 days\"")]
    Duration(String),
    /// The text is not a size.
    #[error("{0:?} is not a size; write for example \"512 KiB\" or \"20 GB\"")]
    Size(String),
    /// The text is not a rate.
    #[error("{0:?} is not a rate; write for example \"20 MiB/s\" or \"100 Mbit/s\"")]
    Rate(String),
    /// An `M` stands where it could be minutes or months.
    #[error("in {0:?}, M can mean minutes or months; write for example \"30min\" or \"3months\"")]
    MinutesOrMonths(String),
    /// The letter case does not show whether the unit is bits or bytes.
    #[error("{0:?} can mean bits or bytes; write for example \"100 Mbit/s\" or \"100 MB/s\"")]
    BitsOrBytes(String),
    /// The unit is easily misread, and the value is implausible for its setting.
    #[error(
        "{text} would mean {words}, which is implausible here; write {} or {}",
        .spellings[0], .spellings[1]
    )]
    Ambiguous {
        /// As it was written.
        text: String,
        /// Its value.
        words: String,
        /// The plain spelling of that value, and that of the other meaning.
        spellings: [String; 2],
    },
}

/// Splits a text into its leading number and the rest, without the spaces between them.
///
/// A decimal comma becomes a point. `1,500` is not a number, since its comma may separate thousands.
fn split_number(text: &str) -> Option<(String, &str)> {
    let is_digit = |letter: char| letter.is_ascii_digit();
    let after_whole = text.trim_start_matches(is_digit);
    let whole = &text[..text.len() - after_whole.len()];
    let Some(from_fraction) = after_whole.strip_prefix(['.', ',']) else {
        return (!whole.is_empty()).then(|| (whole.to_owned(), after_whole.trim_start()));
    };

    let rest = from_fraction.trim_start_matches(is_digit);
    let fraction = &from_fraction[..from_fraction.len() - rest.len()];
    let may_be_thousands = after_whole.starts_with(',') && fraction.len() > 2;
    let is_number = !whole.is_empty() && !fraction.is_empty() && !may_be_thousands;
    is_number.then(|| (format!("{whole}.{fraction}"), rest.trim_start()))
}

/// The number and the unit of a text that has only one of each, such as `30M`.
#[must_use]
pub fn number_and_unit(text: &str) -> Option<(String, &str)> {
    split_number(text.trim()).filter(|(_, unit)| !unit.contains(|c: char| c.is_ascii_digit()))
}
