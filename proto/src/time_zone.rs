//! The names that Windows has for time zones.

const WINDOWS_ZONES: &str = include_str!("time_zone/windows_zones.tsv");

/// The IANA name for a Windows id such as `W. Europe Standard Time`. Any other text is returned as
/// it is.
#[must_use]
pub fn iana_name(name: &str) -> &str {
    // Windows maps its `UTC` to `Etc/UTC`, but the id is an IANA name already.
    if jiff::tz::TimeZone::get(name).is_ok() {
        return name;
    }

    let found = windows_zones().find(|(id, _)| id.eq_ignore_ascii_case(name.trim()));
    found.map_or(name, |(_, iana_name)| iana_name)
}

fn windows_zones() -> impl Iterator<Item = (&'static str, &'static str)> {
    let rows = WINDOWS_ZONES.lines().filter(|line| !line.starts_with('#'));
    rows.filter_map(|row| row.split_once('\t'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_windows_id_becomes_a_known_zone_and_other_names_stay() {
        assert!(windows_zones().count() > 130);
        for (id, _) in windows_zones() {
            assert!(jiff::tz::TimeZone::get(iana_name(id)).is_ok(), "{id}");
        }

        assert_eq!(iana_name("W. Europe Standard Time"), "Europe/Berlin");
        assert_eq!(iana_name("pacific standard time"), "America/Los_Angeles");
        assert_eq!(iana_name("UTC+12"), "Etc/GMT-12");
        for name in ["", "UTC", "Europe/Vienna", "Mars Standard Time"] {
            assert_eq!(iana_name(name), name);
        }
    }
}
