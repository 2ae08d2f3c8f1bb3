//! Reads answers of other products, in which one odd field must not hide the others.

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

/// For `#[serde(with = "lenient")]`: a value of another type reads as the default.
///
/// # Errors
/// The input is malformed.
pub fn deserialize<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    input: D,
) -> Result<T, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Field<T> {
        Expected(T),
        Other(IgnoredAny),
    }
    Ok(match Field::deserialize(input)? {
        Field::Expected(value) => value,
        Field::Other(_) => T::default(),
    })
}
