//! Reads the values of settings, from the command line and from JSON.

use outrider_proto::quantity::{self, QuantityError};
use outrider_proto::time::DAY_MS;
use serde::{Deserialize, Deserializer};

/// Parses a duration into milliseconds.
pub(crate) fn millis(text: &str) -> Result<u64, QuantityError> {
    Ok(u64::try_from(quantity::duration(text)?.as_millis()).unwrap_or(u64::MAX))
}

/// Reads `null` like an omitted key.
pub(crate) fn null_as_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Replaces the field if a value was given.
pub(crate) fn set<T>(field: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *field = value;
    }
}

/// Formats a setting that is a duration, such as `30d` or `1h 30m`.
#[must_use]
pub fn period(ms: u64) -> String {
    match ms % DAY_MS {
        0 => format!("{}d", ms / DAY_MS),
        _ => humantime::format_duration(std::time::Duration::from_millis(ms)).to_string(),
    }
}
