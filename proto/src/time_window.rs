//! Time windows within a week, in local time, as operators write them: `mon-fri 20:00-06:00`.

mod twelve_hours;

use jiff::civil::{Date, DateTime, Time, Weekday};
use serde::Deserialize;
pub use twelve_hours::with_24_hour_clock;

/// A time range on certain days of the week. It may extend past midnight.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct TimeWindow {
    days: [bool; 7],
    start: Time,
    /// If it is not later than the start, it is on the next day.
    end: Time,
}

/// Why a text does not name hours or days.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TimeWindowError {
    /// The hours have no end.
    #[error("{0:?} has no beginning and end; write for example 20:00-06:00")]
    NoEnd(String),
    /// Not a time of day.
    #[error(
        "{0:?} is not a time of day; write each time from 00:00 to 23:59, or each with AM or PM"
    )]
    Time(String),
    /// Not a day of the week.
    #[error("{0:?} is not a day of the week; write daily, weekdays, weekends, mon,wed or mon-fri")]
    Day(String),
}

impl TimeWindow {
    /// Parses `20:00-06:00`, `mon-fri 20:00-06:00` or `sat,sun`.
    ///
    /// # Errors
    /// [`TimeWindowError`], with the invalid part of the text.
    pub fn parse(text: &str) -> Result<Self, TimeWindowError> {
        let text = tidy(text);
        let (days, hours) = match text.split_once(' ') {
            Some((first_word, _)) if first_word.contains(':') => ("daily", Some(text.as_str())),
            Some((days, hours)) => (days, Some(hours)),
            None if text.contains(':') => ("daily", Some(text.as_str())),
            None => (text.as_str(), None),
        };
        let days = week(days)?;
        let midnight = Time::midnight();
        let (start, end) = match hours {
            None => (midnight, midnight),
            Some(hours) => {
                let (start, end) = hours
                    .split_once('-')
                    .ok_or_else(|| TimeWindowError::NoEnd(hours.to_owned()))?;
                (time(start)?, if end == "24:00" { midnight } else { time(end)? })
            }
        };
        Ok(Self { days, start, end })
    }

    /// Whether a local time is within the hours.
    #[must_use]
    pub fn contain(&self, at: DateTime) -> bool {
        let on = |date: Date| self.days[index(date.weekday())];
        let time = at.time();
        if self.start < self.end {
            return on(at.date()) && self.start <= time && time < self.end;
        }
        on(at.date()) && time >= self.start
            || time < self.end && at.date().yesterday().is_ok_and(on)
    }

    /// The time of day at which the hours begin.
    #[must_use]
    pub fn start(&self) -> Time {
        self.start
    }

    /// The time of day at which the hours end. If it is not later than the start, it is on the next
    /// day.
    #[must_use]
    pub fn end(&self) -> Time {
        self.end
    }
}

impl TryFrom<String> for TimeWindow {
    type Error = TimeWindowError;
    fn try_from(text: String) -> Result<Self, TimeWindowError> {
        Self::parse(&with_24_hour_clock(&text))
    }
}

/// Converts to lower case, and removes spaces within lists.
#[must_use]
pub fn tidy(text: &str) -> String {
    let text = text.to_lowercase().replace(',', " , ");
    text.split_whitespace().collect::<Vec<_>>().join(" ").replace(" , ", ",")
}

/// Parses a time such as `22:00`.
///
/// # Errors
/// [`TimeWindowError::Time`].
pub fn time(text: &str) -> Result<Time, TimeWindowError> {
    let parts = text.split_once(':').filter(|(h, m)| (1..=2).contains(&h.len()) && m.len() == 2);
    let number = |text: &str| text.bytes().all(|b| b.is_ascii_digit()).then(|| text.parse().ok());
    parts
        .and_then(|(h, m)| Time::new(number(h)??, number(m)??, 0, 0).ok())
        .ok_or_else(|| TimeWindowError::Time(text.to_owned()))
}

/// Parses `daily`, `weekdays`, `weekends`, `mon,wed` or `fri-mon`. The result starts with Monday.
///
/// # Errors
/// [`TimeWindowError::Day`].
pub fn week(text: &str) -> Result<[bool; 7], TimeWindowError> {
    let mut week = [false; 7];
    for part in text.split(',') {
        let (from, to) = match part {
            "daily" => (0, 6),
            "weekdays" => (0, 4),
            "weekends" => (5, 6),
            part => {
                let (from, to) = part.split_once('-').unwrap_or((part, part));
                match (weekday(from), weekday(to)) {
                    (Some(from), Some(to)) => (index(from), index(to)),
                    _ => return Err(TimeWindowError::Day(part.to_owned())),
                }
            }
        };
        for day in from..=if from <= to { to } else { to + 7 } {
            week[day % 7] = true;
        }
    }
    Ok(week)
}

/// Parses an English weekday, complete or abbreviated to at least three letters.
#[must_use]
pub fn weekday(text: &str) -> Option<Weekday> {
    const NAMES: [&str; 7] =
        ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
    let place = NAMES.iter().position(|name| text.len() >= 3 && name.starts_with(text))?;
    Weekday::from_monday_zero_offset(i8::try_from(place).ok()?).ok()
}

/// Index of a weekday, starting with Monday at 0.
#[must_use]
pub fn index(weekday: Weekday) -> usize {
    usize::from(weekday.to_monday_zero_offset().unsigned_abs())
}
