//! Sizes, and rates in bytes a second.

use bytesize::ByteSize;

use super::{QuantityError, number_and_unit};

/// From the largest to the smallest.
const UNITS: [(&str, u64); 11] = [
    ("PiB", 1 << 50),
    ("PB", 1_000_000_000_000_000),
    ("TiB", 1 << 40),
    ("TB", 1_000_000_000_000),
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
    ("KiB", 1 << 10),
    ("kB", 1000),
    ("B", 1),
];
const PREFIXES: [(&str, &str); 10] = [
    ("kilo", "k"),
    ("mega", "m"),
    ("giga", "g"),
    ("tera", "t"),
    ("peta", "p"),
    ("kibi", "ki"),
    ("mebi", "mi"),
    ("gibi", "gi"),
    ("tebi", "ti"),
    ("pebi", "pi"),
];
const PER_SECOND: [&str; 6] = ["/s", "/sec", "/second", " per second", " a second", "ps"];

/// Parses a size such as `512KiB`, `1.5 GB` or `20 gigabytes` into bytes.
///
/// # Errors
/// [`QuantityError::Size`].
pub fn size(text: &str) -> Result<u64, QuantityError> {
    let plain = text.parse::<ByteSize>().ok().map(|size| size.as_u64());
    let spelled_out = || number_and_unit(text).and_then(|(number, unit)| bytes_of(&number, unit));
    plain.or_else(spelled_out).ok_or_else(|| QuantityError::Size(text.to_owned()))
}

/// Parses a rate such as `20 MiB/s`, `100 Mbit/s` or `100Mbps` into bytes a second. A size counts
/// for each second.
///
/// # Errors
/// [`QuantityError`].
pub fn rate(text: &str) -> Result<u64, QuantityError> {
    if let Ok(bytes) = size(text) {
        return Ok(bytes);
    }

    let invalid = || QuantityError::Rate(text.to_owned());
    let (number, unit) = number_and_unit(text).ok_or_else(invalid)?;
    let lower = unit.to_ascii_lowercase();
    let amount = PER_SECOND.iter().find_map(|ending| lower.strip_suffix(ending));
    let amount = unit[..amount.ok_or_else(invalid)?.len()].trim_end();

    // Only letter case tells `Mb/s` from `MB/s`, so it must look deliberate. `mbps` is customary.
    let is_abbreviated = amount.len() <= 2 && amount.ends_with(['b', 'B']);
    let is_careless = unit == lower && !lower.ends_with("ps") || unit.ends_with("PS");
    if is_abbreviated && is_careless {
        return Err(QuantityError::BitsOrBytes(text.to_owned()));
    }

    let is_bits = is_abbreviated && amount.ends_with('b');
    let amount = if is_bits { format!("{amount}it") } else { amount.to_owned() };
    bytes_of(&number, &amount).ok_or_else(invalid)
}

fn bytes_of(number: &str, unit: &str) -> Option<u64> {
    if unit.is_empty() && number.contains('.') {
        return None;
    }

    let unit = unit.to_ascii_lowercase();
    let without = |endings: [&str; 2]| endings.into_iter().find_map(|end| unit.strip_suffix(end));
    let (prefix, parts_of_byte) = match (without(["bit", "bits"]), without(["byte", "bytes"])) {
        (Some(prefix), _) => (prefix, 8),
        (_, Some(prefix)) => (prefix, 1),
        _ => (unit.strip_suffix('b').unwrap_or(&unit), 1),
    };

    let short =
        PREFIXES.iter().find(|(long, _)| *long == prefix).map_or(prefix, |(_, short)| *short);
    let amount = format!("{number} {short}b").parse::<ByteSize>().ok()?.as_u64();
    // Rounding down could turn a limit into 0, which means no limit or a pause.
    Some(amount.div_ceil(parts_of_byte))
}

/// Whether a text such as `100Mb` counts bytes, although its unit is the usual one for bits.
#[must_use]
pub fn looks_like_bits(text: &str) -> bool {
    number_and_unit(text).is_some_and(|(_, unit)| unit.len() == 2 && unit.ends_with('b'))
}

/// An exact size in the spelling that is stored: `20MiB` or `12500kB`.
#[must_use]
pub fn stored_size(bytes: u64) -> String {
    let fitting = UNITS.into_iter().find(|(_, unit)| bytes >= *unit && bytes.is_multiple_of(*unit));
    let (name, unit) = fitting.unwrap_or(("B", 1));
    format!("{}{name}", bytes / unit)
}

/// A size in the unit that states it exactly, such as `1.5 GiB` or `12.5 MB`; or else rounded.
#[must_use]
pub fn size_words(bytes: u64) -> String {
    let is_exact = |unit: u64| (u128::from(bytes) * 10).is_multiple_of(unit.into());
    let fitting =
        UNITS.into_iter().find(|(_, unit)| (1..1024).contains(&(bytes / unit)) && is_exact(*unit));
    match fitting {
        Some((name, unit)) => format!("{} {name}", bytes as f64 / unit as f64),
        None => ByteSize(bytes).to_string(),
    }
}

/// A rate in bytes and in bits, such as `12.5 MB/s (100 Mbit/s)`.
#[must_use]
pub fn rate_words(bytes: u64) -> String {
    let bits = bytes as f64 * 8.0;
    let units = [("Gbit", 1e9), ("Mbit", 1e6), ("kbit", 1e3)];
    let (name, unit) = units.into_iter().find(|(_, unit)| bits >= *unit).unwrap_or(("bit", 1.0));
    format!("{}/s ({} {name}/s)", size_words(bytes), (bits / unit * 10.0).round() / 10.0)
}
