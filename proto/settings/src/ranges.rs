//! The plausible range of each setting that is a duration, a size or a rate.
//!
//! A value outside of its range is refused if its unit is easily misread. With a plain unit it may be
//! meant, and gets a note. 0 turns a setting off, and is always plausible.

use std::time::Duration;

use outrider_proto::quantity::{self, QuantityError};
use outrider_proto::risk::{Risk, UnacceptedRisk};
use outrider_proto::time::{DAY_MS, HOUR_MS, MINUTE_MS, SECOND_MS};
use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const PIB: u64 = 1 << 50;

/// The longest lock that needs no confirmation.
const MAX_USUAL_LOCK: u64 = 400 * DAY_MS;

/// Each range with the names of its settings: the keys in JSON, and the fields of flags.
const RANGES: [(&[&str], PlausibleRange); 17] = [
    (&["every"], time(5 * MINUTE_MS, 31 * DAY_MS)),
    (&["lock_for_ms", "lock_until"], time(HOUR_MS, MAX_USUAL_LOCK).of_lock()),
    (&["immutable_for_ms"], time(DAY_MS, MAX_USUAL_LOCK).of_lock()),
    (&["min_billed_age_ms", "min_immutability_ms"], time(DAY_MS, 400 * DAY_MS)),
    (
        &["every_ms", "test_every", "test_every_ms", "verify_every_ms", "max_restore_age_ms"],
        time(HOUR_MS, 400 * DAY_MS),
    ),
    (&["check_within_ms", "compare_within_ms", "hold_for_ms"], time(HOUR_MS, 400 * DAY_MS)),
    (
        &["max_point_age_ms", "max_copy_age_ms", "alarm_after_ms"],
        time(15 * MINUTE_MS, 100 * DAY_MS),
    ),
    (&["max_lag", "max_lag_ms", "after_ms", "digest_ms"], time(SECOND_MS, 14 * DAY_MS)),
    (
        &["timeout", "storage_timeout", "connect_timeout", "connect", "wait", "boot_check"],
        time(1, 14 * DAY_MS),
    ),
    (&["delay_ms"], time(1, DAY_MS)),
    (&["valid"], time(15 * MINUTE_MS, 3700 * DAY_MS)),
    (
        &["bandwidth", "bandwidth_limit", "backups", "backup_limit", "restores", "restore_limit"],
        PlausibleRange::new(Measure::Rate, 64 * KIB, 50 * GIB),
    ),
    (&["checkpoint_space"], size(100 * MIB, 16 * 1024 * GIB)),
    (&["quota"], size(MIB, PIB)),
    (&["size", "capacity_bytes"], size(MIB, 100 * PIB)),
    (&["chunk_size", "block_size"], size(64 * KIB, 256 * MIB)),
    (&["max_size"], size(KIB, PIB)),
];

/// What a setting counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Measure {
    /// Milliseconds.
    Time,
    /// Bytes.
    Size,
    /// Bytes a second.
    Rate,
}

/// The values that people normally mean for a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlausibleRange {
    measure: Measure,
    min: u64,
    max: u64,
    /// Whether the value is the length of a lock, which nobody can shorten.
    is_lock: bool,
}

/// How a text was understood.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct QuantityReading {
    /// Milliseconds, bytes, or bytes a second.
    pub value: u64,
    /// The value in words, such as `30 months`.
    pub words: String,
    /// Why the value may not be what was meant, with the likely meaning.
    pub warning: Option<String>,
    /// The value is implausible and cannot be undone, so a person should confirm it.
    pub needs_confirmation: bool,
}

const fn time(min: u64, max: u64) -> PlausibleRange {
    PlausibleRange::new(Measure::Time, min, max)
}

const fn size(min: u64, max: u64) -> PlausibleRange {
    PlausibleRange::new(Measure::Size, min, max)
}

impl PlausibleRange {
    /// For a duration without a range of its own, of which only a length of months is doubtful.
    pub const BELOW_A_MONTH: Self = time(1, 30 * DAY_MS);

    const fn new(measure: Measure, min: u64, max: u64) -> Self {
        Self { measure, min, max, is_lock: false }
    }

    const fn of_lock(self) -> Self {
        Self { is_lock: true, ..self }
    }

    /// The range of the setting with this JSON key, or with this field of a flag.
    #[must_use]
    pub fn of(name: &str) -> Option<Self> {
        RANGES.iter().find(|(names, _)| names.contains(&name)).map(|(_, range)| *range)
    }

    /// The range of a key in a configuration file, from the value that the reference gives it.
    /// `None` if that is not a quantity with a unit.
    #[must_use]
    pub fn around(usual_text: &str) -> Option<Self> {
        quantity::number_and_unit(usual_text).filter(|(_, unit)| !unit.is_empty())?;
        let range = |(measure, factor): (Measure, u64)| {
            let usual = measure.parse(usual_text).ok().filter(|usual| *usual > 0)?;
            Some(Self::new(measure, (usual / factor).max(1), usual.saturating_mul(factor)))
        };
        [(Measure::Time, 100), (Measure::Size, 1 << 13), (Measure::Rate, 1 << 10)]
            .into_iter()
            .find_map(range)
    }

    /// Reads a text, and judges its value.
    ///
    /// # Errors
    /// [`QuantityError`].
    pub fn read(self, text: &str) -> Result<QuantityReading, QuantityError> {
        let value = self.measure.parse(text)?;
        let words = self.measure.words(value);
        let needs_confirmation = self.is_lock && value > self.max;

        let is_plausible = value == 0 || (self.min..=self.max).contains(&value);
        if !is_plausible && let Some(spellings) = self.plain_spellings(text.trim()) {
            return Err(QuantityError::Ambiguous {
                text: text.trim().to_owned(),
                words,
                spellings,
            });
        }

        let mut doubts = Vec::new();
        if value > 0 && value < self.min {
            doubts.push(format!("less than the usual minimum of {}", self.measure.words(self.min)));
        } else if value > self.max {
            doubts.push(format!("more than the usual maximum of {}", self.measure.words(self.max)));
        }
        if needs_confirmation {
            doubts.push("nobody can shorten a lock".to_owned());
        }
        if !doubts.is_empty() {
            doubts.extend(self.likely_meaning(text));
        }
        if value > 0 && self.may_mean_bits(text) {
            let bits = format!("{}it", text.trim());
            doubts.push(format!("its b counts as bytes; for bits, write {bits}"));
        }

        let warning = (!doubts.is_empty())
            .then(|| format!("{} means {words}: {}", text.trim(), doubts.join("; ")));
        Ok(QuantityReading { value, words, warning, needs_confirmation })
    }

    /// Like [`Self::read`], but an ambiguous text is described, with its refusal as the warning.
    ///
    /// # Errors
    /// The text is no quantity.
    pub fn describe(self, text: &str) -> Result<QuantityReading, QuantityError> {
        match self.read(text) {
            Err(refusal @ QuantityError::Ambiguous { .. }) => {
                let value = self.measure.parse(text)?;
                let words = self.measure.words(value);
                let warning = Some(refusal.to_string());
                Ok(QuantityReading { value, words, warning, needs_confirmation: false })
            }
            reading => reading,
        }
    }

    /// The value of a text.
    ///
    /// # Errors
    /// Those of [`Self::read`].
    pub fn value(self, text: &str) -> Result<u64, QuantityError> {
        self.read(text).map(|reading| reading.value)
    }

    /// If the unit is easily misread: the plain spellings of what it means, and of what it may mean.
    fn plain_spellings(self, text: &str) -> Option<[String; 2]> {
        if self.measure == Measure::Time
            && let Some((before, after)) = around_capital_m(text)
        {
            return Some(["months", "min"].map(|unit| format!("{before}{unit}{after}")));
        }

        let (number, unit) = quantity::number_and_unit(text)?;
        let units = match (self.measure, unit) {
            (Measure::Time, "m") => ["min".to_owned(), "months".to_owned()],
            (Measure::Size, "") => {
                let likely_unit = self.plausible_unit(&number).unwrap_or("GiB");
                ["B".to_owned(), likely_unit.to_owned()]
            }
            (Measure::Rate, _) if quantity::looks_like_bits(text) => {
                let prefix = unit.strip_suffix('b')?.to_uppercase();
                [format!("{prefix}B/s"), format!("{prefix}bit/s")]
            }
            _ => return None,
        };
        Some(units.map(|unit| format!("{number}{unit}")))
    }

    /// `10gb` of space is surely bytes, while `100mb` of a link may well be bits.
    fn may_mean_bits(self, text: &str) -> bool {
        quantity::looks_like_bits(text)
            && (self.measure == Measure::Rate || text.contains(char::is_uppercase))
    }

    /// The same number with the unit that was probably meant.
    fn likely_meaning(self, text: &str) -> Option<String> {
        let (number, _) = quantity::number_and_unit(text)?;
        self.plausible_unit(&number).map(|unit| format!("for {unit}, write {number}{unit}"))
    }

    fn plausible_unit(self, number: &str) -> Option<&'static str> {
        let units: &[&str] = match self.measure {
            Measure::Time => &["days", "hours", "minutes"],
            Measure::Size => &["GiB", "MiB", "KiB"],
            Measure::Rate => &["MiB/s"],
        };

        units.iter().copied().find(|unit| {
            let value = self.measure.parse(&format!("{number}{unit}"));
            value.is_ok_and(|value| (self.min..=self.max).contains(&value))
        })
    }
}

/// What precedes and follows the unit `M`, as in `30M` or `1h 30M`. ISO 8601 has no ambiguous `M`.
fn around_capital_m(text: &str) -> Option<(&str, &str)> {
    let (before, after) = text.split_once('M')?;
    let is_unit = before.trim_end().ends_with(|letter: char| letter.is_ascii_digit())
        && !after.starts_with(char::is_alphabetic)
        && !text.starts_with(['P', 'p']);

    is_unit.then_some((before, after))
}

/// Checks the interval of a schedule's rule such as `every 15M`. Rules ignore letter case, so their
/// `M` is minutes.
///
/// # Errors
/// [`QuantityError::Ambiguous`].
pub fn read_interval(rule: &str) -> Result<Option<QuantityReading>, QuantityError> {
    let rule = rule.to_lowercase();
    let interval = rule.split_once("every ").zip(PlausibleRange::of("every"));

    match interval.map(|((_, text), range)| range.read(text)) {
        Some(Err(error @ QuantityError::Ambiguous { .. })) => Err(error),
        reading => Ok(reading.and_then(Result::ok)),
    }
}

/// Refuses an unusually long lock, unless it is accepted.
///
/// # Errors
/// The risk is not accepted.
pub fn check_lock(length_ms: u64, is_accepted: bool) -> Result<(), UnacceptedRisk> {
    let harm = format!(
        "a lock of {} days is unusually long; nobody can shorten it, or free its space",
        length_ms.div_ceil(DAY_MS)
    );

    Risk::new(harm, "--long-lock").unless(is_accepted || length_ms <= MAX_USUAL_LOCK)
}

impl Measure {
    fn parse(self, text: &str) -> Result<u64, QuantityError> {
        match self {
            Self::Time => crate::value::millis(text),
            Self::Size => quantity::size(text),
            Self::Rate => quantity::rate(text),
        }
    }

    fn words(self, value: u64) -> String {
        match self {
            Self::Time => quantity::duration_words(Duration::from_millis(value)),
            Self::Size => quantity::size_words(value),
            Self::Rate => quantity::rate_words(value),
        }
    }
}

/// Replaces texts such as `"30d"` by their numbers, in all keys of a document that hold a quantity.
///
/// # Errors
/// The key with its problem.
pub fn texts_to_numbers(document: &mut Value) -> Result<(), String> {
    match document {
        Value::Array(items) => items.iter_mut().try_for_each(texts_to_numbers),
        Value::Object(fields) => fields.iter_mut().try_for_each(|(key, value)| {
            // A number in quotes has no unit, and stays a mistake.
            let text = value.as_str().filter(|text| text.parse::<u64>().is_err());
            let Some((text, range)) = text.zip(range_of_key(key)) else {
                return texts_to_numbers(value);
            };
            *value = range.value(text).map_err(|error| format!("{key}: {error}"))?.into();
            Ok(())
        }),
        _ => Ok(()),
    }
}

fn range_of_key(key: &str) -> Option<PlausibleRange> {
    let range = PlausibleRange::of(key);
    if key.ends_with("_ms") && !key.ends_with("unix_ms") {
        return Some(range.unwrap_or(PlausibleRange::BELOW_A_MONTH));
    }
    range.filter(|range| range.measure != Measure::Time)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(setting: &str, text: &str) -> QuantityReading {
        PlausibleRange::of(setting).expect("a setting").read(text).expect("a quantity")
    }

    #[test]
    fn an_implausible_value_is_repeated_with_its_likely_meaning() {
        for (setting, text, words, advice) in [
            ("immutable_for_ms", "3min", "3 minutes", "write 3days"),
            ("lock_for_ms", "30y", "30 years", "write 30days"),
            ("checkpoint_space", "20B", "20 B", "write 20GiB"),
            ("bandwidth", "100Mb", "100 MB/s (800 Mbit/s)", "write 100Mbit"),
        ] {
            let warning = read(setting, text).warning.expect(text);
            assert!(warning.contains(words) && warning.ends_with(advice), "{warning}");
        }
        for (setting, text) in
            [("every", "15m"), ("lock_for_ms", "3M"), ("lock_for_ms", "0"), ("quota", "10gb")]
        {
            assert_eq!(read(setting, text).warning, None, "{text}");
        }
    }

    #[test]
    fn an_ambiguous_unit_with_an_implausible_value_is_refused_with_both_spellings() {
        for (setting, text, expected) in [
            ("immutable_for_ms", "3m", ["3min", "3months"]),
            ("max_point_age_ms", "30M", ["30months", "30min"]),
            ("delay_ms", "5 M", ["5 months", "5 min"]),
            ("every", "1h 30M", ["1h 30months", "1h 30min"]),
            ("checkpoint_space", "20", ["20B", "20GiB"]),
            ("bandwidth", "100Gb", ["100GB/s", "100Gbit/s"]),
        ] {
            let refusal = PlausibleRange::of(setting).expect("a setting").read(text);
            let Err(QuantityError::Ambiguous { spellings, .. }) = refusal else {
                panic!("{text}: {refusal:?}");
            };

            assert_eq!(spellings, expected);
            for spelling in spellings {
                read(setting, &spelling);
            }
        }

        for text in ["3min", "3months", "30 Months", "P30M", "PT3M", "2m 30s", "0m"] {
            read("lock_for_ms", text);
        }
        assert!(read_interval("full every 3M").is_err() && read_interval("every 15M").is_ok());
        assert!(texts_to_numbers(&mut json!({"objectives": {"max_point_age_ms": "30M"}})).is_err());
    }

    #[test]
    fn only_a_long_lock_needs_a_confirmation() {
        assert!(read("lock_until", "30months").needs_confirmation);
        assert!(check_lock(401 * DAY_MS, false).is_err());
        assert_eq!(check_lock(401 * DAY_MS, true).and(check_lock(400 * DAY_MS, false)), Ok(()));

        for (setting, text) in [("lock_until", "30min"), ("lock_until", "1y"), ("every", "3y")] {
            assert!(!read(setting, text).needs_confirmation, "{setting} {text}");
        }
    }

    #[test]
    fn json_may_have_texts_in_the_place_of_quantities() {
        let document_with = |lock: Value, limit: Value| {
            let group = json!({"lock_for_ms": lock, "policy": {"bandwidth_limit": limit}});
            json!({"name": "4h", "groups": [group]})
        };
        let mut document = document_with("1 min".into(), "8 Mbit/s".into());
        assert_eq!(texts_to_numbers(&mut document), Ok(()));
        assert_eq!(document, document_with(60_000.into(), 1_000_000.into()));

        let refusal = texts_to_numbers(&mut json!({"quota": "much"})).expect_err("no size");
        assert!(refusal.starts_with("quota: \"much\" is not a size"), "{refusal}");
    }
}
