//! Converts times, time zones, intervals and rates as people write them, where they enter a coordinator.
//!
//! The state holds only the 24-hour clock and IANA names, which every release can read. Its parsers
//! know nothing else, so a text that is not converted is refused rather than stored.

use outrider_api::FabricSettings;
use outrider_process::config::ByteSize;
use outrider_proto::quantity;
use outrider_proto::time_window::with_24_hour_clock;
use outrider_proto::time_zone::iana_name;
use outrider_settings::alerts::DeliverySettings;

/// Converts the times in rules or windows.
pub(crate) fn convert_times<'t>(texts: impl IntoIterator<Item = &'t mut String>) {
    for text in texts {
        *text = stored_rule(text);
    }
}

/// A rule of a schedule, a window or a bandwidth limit, as every release can read it.
pub(crate) fn stored_rule(text: &str) -> String {
    let text = with_24_hour_clock(text);
    with_plain_interval(&text).or_else(|| with_plain_rate(&text)).unwrap_or(text)
}

/// The bandwidth limits of a target as they are stored, where a rate of 0 is a pause. As people write
/// them, 0 is no limit, as everywhere; only in a timetable does it close its hours.
pub(crate) fn stored_limits(rules: &[String]) -> Vec<String> {
    let rules = Vec::from_iter(rules.iter().map(|rule| rule.trim()).filter(|it| !it.is_empty()));
    if let [only] = rules[..]
        && quantity::rate(only) == Ok(0)
    {
        return Vec::new();
    }

    let stored = |rule: &str| match rule.strip_suffix(quantity::PAUSE) {
        Some(window) => stored_rule(&format!("{window}0")),
        None => stored_rule(rule),
    };
    rules.into_iter().map(stored).collect()
}

/// The reverse of [`stored_limits`].
pub(crate) fn written_limits(rules: &[String]) -> Vec<String> {
    match rules {
        [only] if quantity::rate(only.trim()) == Ok(0) => vec![quantity::PAUSE.to_owned()],
        rules => rules.iter().map(|rule| in_bits(rule).unwrap_or_else(|| rule.clone())).collect(),
    }
}

/// Stored limits as people type them: `sat=5MiB` becomes `sat=5 MiB/s`.
pub(crate) fn limits_in_words(rules: &[String]) -> Vec<String> {
    let in_bytes = |rule: &str| {
        let (window, rate) = split_rate(rule);
        let bytes = quantity::rate(rate.trim()).ok()?;
        if bytes == 0 {
            return Some(format!("{window}{}", quantity::PAUSE));
        }

        let words = quantity::size_words(bytes);
        let is_exact = quantity::size(&words) == Ok(bytes);
        Some(format!("{window}{}/s", if is_exact { words } else { quantity::stored_size(bytes) }))
    };

    let in_words = |rule: &String| in_bits(rule).or_else(|| in_bytes(rule));
    rules.iter().map(|rule| in_words(rule).unwrap_or_else(|| rule.clone())).collect()
}

/// A rule whose rate was typed in bits, as [`with_plain_rate`] has found it.
fn in_bits(rule: &str) -> Option<String> {
    let (window, rate) = split_rate(rule);
    let bits = rate.strip_suffix('B')?.parse::<u64>().ok()?.checked_mul(8)?;
    let units = [("Gbit", 1_000_000_000), ("Mbit", 1_000_000), ("kbit", 1000)];
    let (name, unit) =
        units.into_iter().find(|(_, unit)| bits > 0 && bits.is_multiple_of(*unit))?;

    Some(format!("{window}{} {name}/s", bits / unit))
}

/// The window with its `=`, and the rate.
fn split_rate(rule: &str) -> (&str, &str) {
    rule.split_at(rule.rfind('=').map_or(0, |place| place + 1))
}

/// `every 1,5h` becomes `every 1h 30m`. `None` if there is nothing to convert.
fn with_plain_interval(rule: &str) -> Option<String> {
    let rule = rule.to_lowercase();
    let (kind, interval) = rule.split_once("every ")?;
    if humantime::parse_duration(interval).is_ok() {
        return None;
    }

    let interval = quantity::duration(interval).ok()?;
    Some(format!("{kind}every {}", humantime::format_duration(interval)))
}

/// `sat=20 MiB/s` becomes `sat=20MiB`. `None` if there is nothing to convert.
///
/// A rate in bits is stored in single bytes, by which [`in_bits`] knows it.
fn with_plain_rate(rule: &str) -> Option<String> {
    let (window, rate) = split_rate(rule);
    if rate.trim().parse::<ByteSize>().is_ok() {
        return None;
    }

    let bytes = quantity::rate(rate.trim()).ok()?;
    let counts_bits =
        rate.to_lowercase().contains("bit") || rate.contains("bps") || rate.contains("b/s");
    let stored = if counts_bits { format!("{bytes}B") } else { quantity::stored_size(bytes) };
    Some(format!("{window}{stored}"))
}

pub(crate) fn convert_zone(zone: &mut Option<String>) {
    if let Some(name) = zone {
        *name = iana_name(name).to_owned();
    }
}

pub(crate) fn convert_delivery(delivery: &mut DeliverySettings) {
    convert_times(delivery.quiet.iter_mut().chain(&mut delivery.report));
    convert_zone(&mut delivery.zone);
}

/// Converts a whole document, so that a spelling does not count as a difference from the state.
pub(crate) fn convert_settings(settings: &mut FabricSettings) {
    for group in &mut settings.groups {
        let schedule = &mut group.settings.schedule;
        for texts in [&mut schedule.rules, &mut schedule.hours, &mut schedule.first_full_hours] {
            convert_times(texts.iter_mut().flatten());
        }
        convert_zone(&mut schedule.zone);
    }

    for target in &mut settings.targets {
        if let Some(rules) = &mut target.settings.bandwidth {
            *rules = written_limits(&stored_limits(rules));
        }
        convert_zone(&mut target.settings.zone);
    }
    for policy in &mut settings.copy_policies {
        convert_times(policy.settings.schedule.iter_mut().flatten());
    }
    for receiver in &mut settings.receivers {
        convert_delivery(&mut receiver.settings.delivery);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_of_zero_is_none_and_a_pause_survives_an_export() {
        let stored =
            |rules: &[&str]| stored_limits(&Vec::from_iter(rules.iter().map(|&it| it.into())));

        assert!(stored(&["0"]).is_empty() && stored(&["0 B"]).is_empty());
        assert_eq!(stored(&["sat=pause", "sun=0", "5MiB"]), ["sat=0", "sun=0", "5MiB"]);
        assert_eq!(stored(&["pause"]), ["0"]);
        assert_eq!(written_limits(&stored(&["pause"])), ["pause"]);
    }

    #[test]
    fn a_limit_is_shown_in_the_unit_in_which_it_was_typed() {
        let typed = ["sat=400 Mbit/s", "sun=pause", "mon=50 MB/s", "tue=1.5 MiB/s", "1 Gbit/s"];
        let stored = stored_limits(&typed.map(String::from));

        assert_eq!(limits_in_words(&stored), typed);
        assert_eq!(stored_limits(&written_limits(&stored)), stored);
    }

    #[test]
    fn rules_are_stored_as_every_release_reads_them() {
        for (typed, stored) in [
            ("22:00 - 06:00=100 Mbit/s", "22:00-06:00=12500000B"),
            ("20 MiB/s", "20MiB"),
            ("Full every 1,5 Hours", "full every 1h 30m"),
        ] {
            assert_eq!(stored_rule(typed), stored);
        }
        for released in
            ["100Mb", "sat= 5 MiB", "0", "every 15M", "every 2 days at 22:00", "sat,sun"]
        {
            assert_eq!(stored_rule(released), released);
        }
    }
}
