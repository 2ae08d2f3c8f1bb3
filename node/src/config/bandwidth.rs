//! `[bandwidth]` of the agent's configuration.

use jiff::tz::TimeZone;
use outrider_proto::quantity;
use outrider_proto::time_window::TimeWindow;
use outrider_proto::time_zone::iana_name;
use serde::de::Error;
use serde::{Deserialize, Deserializer};

/// Limits between this host and the storage nodes, for all jobs of the host together.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(from = "WrittenLimits")]
pub struct BandwidthConfig {
    /// Limit for backups.
    pub limit: Rate,
    /// Limit for restores, also in windows without their own; that for backups when absent.
    pub restore_limit: Option<Rate>,
    /// Time windows with other limits. The first window that contains a time applies.
    pub windows: Vec<BandwidthWindow>,
    /// Time zone of the windows; that of the host when absent.
    pub time_zone: Option<TimeZone>,
}

/// [`BandwidthConfig`] as the file has it.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct WrittenLimits {
    limit: WrittenRate,
    restore_limit: Option<WrittenRate>,
    windows: Vec<BandwidthWindow>,
    #[serde(deserialize_with = "time_zone")]
    time_zone: Option<TimeZone>,
}

/// A rate of 0 is no limit, as everywhere. Only in a timetable does it close its hours.
#[derive(Default)]
enum WrittenRate {
    #[default]
    Absent,
    Zero,
    Plain(Rate),
}

impl WrittenRate {
    fn meaning(self, is_in_timetable: bool) -> Rate {
        match self {
            Self::Plain(rate) => rate,
            Self::Zero if is_in_timetable => Rate::Paused,
            Self::Zero | Self::Absent => Rate::Unlimited,
        }
    }
}

impl From<WrittenLimits> for BandwidthConfig {
    fn from(WrittenLimits { limit, restore_limit, windows, time_zone }: WrittenLimits) -> Self {
        let has_windows = !windows.is_empty();

        Self {
            limit: limit.meaning(has_windows),
            restore_limit: restore_limit.map(|rate| rate.meaning(has_windows)),
            windows,
            time_zone,
        }
    }
}

/// A weekly time window with limits of its own.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BandwidthWindow {
    /// When the limits apply.
    pub hours: TimeWindow,
    /// Limit for backups.
    pub limit: Rate,
    /// Limit for restores.
    #[serde(default)]
    pub restore_limit: Option<Rate>,
}

impl BandwidthConfig {
    /// Whether any transfer is ever limited.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        let windows = self.windows.iter().flat_map(|w| [Some(w.limit), w.restore_limit]);
        let mut all = windows.chain([Some(self.limit), self.restore_limit]).flatten();
        all.any(|rate| rate != Rate::Unlimited)
    }
}

/// How fast data may be transferred.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Rate {
    /// As fast as possible.
    #[default]
    Unlimited,
    /// Not at all.
    Paused,
    /// At least `MIN_RATE`.
    BytesPerSecond(u64),
}

impl Rate {
    /// In bytes per second. `None` is no limit, and 0 is a pause.
    pub(crate) fn limit(self) -> Option<u64> {
        match self {
            Self::Unlimited => None,
            Self::Paused => Some(0),
            Self::BytesPerSecond(bytes) => Some(bytes),
        }
    }
}

impl std::fmt::Display for Rate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Unlimited => f.write_str("no limit"),
            Self::Paused => f.write_str("paused"),
            Self::BytesPerSecond(bytes) => write!(f, "{bytes} bytes a second"),
        }
    }
}

/// The lowest limit that is not a pause. Below it, a number is more likely a missing unit, and jobs
/// would seem to hang.
const MIN_RATE: u64 = 64 << 10;

/// The limit of a window.
impl<'de> Deserialize<'de> for Rate {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(WrittenRate::deserialize(deserializer)?.meaning(true))
    }
}

impl<'de> Deserialize<'de> for WrittenRate {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Form {
            Number(u64),
            Text(String),
        }
        let (text, bytes) = match Form::deserialize(deserializer)? {
            Form::Text(text) if ["none", "no limit"].contains(&text.as_str()) => {
                return Ok(Self::Plain(Rate::Unlimited));
            }
            Form::Text(text) if text == quantity::PAUSE => return Ok(Self::Plain(Rate::Paused)),
            Form::Text(text) => (format!("{text:?}"), quantity::rate(&text).ok()),
            Form::Number(bytes) => (bytes.to_string(), Some(bytes)),
        };
        match bytes {
            Some(0) => Ok(Self::Zero),
            Some(bytes) if bytes >= MIN_RATE => Ok(Self::Plain(Rate::BytesPerSecond(bytes))),
            Some(_) => Err(Error::custom(format!(
                "{text} is too low for a backup to end: write for example \"20 MiB\" (at least \
                 \"64 KiB\"), or \"pause\""
            ))),
            None => Err(Error::custom(format!(
                "{text} is not a limit: write for example \"20 MiB/s\", \"100 Mbit/s\", \
                 \"pause\", or \"none\""
            ))),
        }
    }
}

fn time_zone<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<TimeZone>, D::Error> {
    let name = String::deserialize(deserializer)?;
    let unknown = |_| {
        Error::custom(format!(
            "time zone {name:?} is not known; write for example \"Europe/Berlin\" or \"UTC\""
        ))
    };
    TimeZone::get(iana_name(&name)).map(Some).map_err(unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<BandwidthConfig, String> {
        let path = std::path::Path::new("node.toml");
        outrider_process::config::parse(path, text, |_| None).map_err(|e| e.to_string())
    }

    #[test]
    fn a_limit_of_zero_is_none_except_in_a_timetable() {
        let limit = |text| parse(text).expect("valid").limit;

        assert_eq!(limit("limit = 0"), Rate::Unlimited);
        assert_eq!(limit("limit = 'pause'"), Rate::Paused);
        assert_eq!(limit("limit = 0\nwindows = [{ hours = 'sat', limit = 'none' }]"), Rate::Paused);
    }

    #[test]
    fn limits_are_sizes_a_pause_or_none() {
        let config = parse(
            "limit = \"200 MiB\"\ntime_zone = \"Europe/Berlin\"\n[[windows]]\nhours = \"Mon-Fri 08:00-18:00\"\n\
             limit = \"0 B\"\nrestore_limit = \"none\"\n",
        );
        let config = config.expect("good");
        assert_eq!(config.limit, Rate::BytesPerSecond(200 << 20));
        let window = &config.windows[0];
        assert_eq!((window.limit, window.restore_limit), (Rate::Paused, Some(Rate::Unlimited)));
        assert!(config.is_limited() && !parse("").expect("empty").is_limited());
    }

    #[test]
    fn a_wrong_value_is_refused_with_its_line_and_a_remedy() {
        for (text, says) in [
            ("limit = 20", "limit: 20 is too low"),
            ("limit = \"fast\"", "\"fast\" is not a limit: write for example \"20 MiB/s\""),
            ("time_zone = \"Mars\"", "time zone \"Mars\" is not known"),
            ("windows = [{ hours = \"someday\", limit = 0 }]", "\"someday\" is not a day"),
            ("windows = [{ hours = \"sat\" }]", "missing field `limit`"),
        ] {
            let error = parse(text).expect_err(text);
            assert!(error.starts_with("node.toml:1: ") && error.contains(says), "{error}");
        }
    }
}
