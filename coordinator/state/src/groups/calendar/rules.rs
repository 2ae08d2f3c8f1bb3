//! Parses the rules of a schedule.
//!
//! ```text
//! [full|incremental|check] every 4h
//! [full|incremental|check] daily|weekdays|weekends|mon,wed|mon-fri at 06:00,18:00
//! [full|incremental|check] every 2 days at 22:00
//! [full|incremental|check] monthly|quarterly on 1,15|last|last fri|second tue at 22:00
//! [full|incremental|check] yearly on 12-31 at 22:00
//! [full|incremental|check] once on 2027-01-31 at 22:00
//! ```

use jiff::civil::{Date, Time, Weekday};
use outrider_proto::time_window::{TimeWindowError, index, tidy, time, week, weekday};

use crate::facts::BackupKind;

/// The shortest interval, milliseconds.
const MIN_INTERVAL_MS: u64 = 1_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ScheduleRule {
    pub(super) kind: BackupKind,
    pub(super) when: Recurrence,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Recurrence {
    /// At a fixed interval, in milliseconds.
    Every(u64),
    Days {
        days: DaySelection,
        times: Vec<Time>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DaySelection {
    /// Days of the week, starting with Monday.
    Week([bool; 7]),
    /// Months, starting with January, and days in them.
    Month { months: [bool; 12], on: Vec<OnDay> },
    /// Every given number of days.
    Cycle(i64),
    /// One day only.
    Once(Date),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum OnDay {
    Number(i8),
    Last,
    /// The first to the fourth, or the last (-1) such day of the month.
    Nth(i8, Weekday),
}

impl ScheduleRule {
    /// The day of a rule that does not repeat.
    pub(super) fn only_day(&self) -> Option<Date> {
        match self.when {
            Recurrence::Days { days: DaySelection::Once(day), .. } => Some(day),
            _ => None,
        }
    }
}

impl DaySelection {
    /// Whether `date` is one of the days. Cycles are counted from `origin`.
    pub(super) fn contain(&self, date: Date, origin: Date) -> bool {
        match self {
            Self::Week(days) => days[index(date.weekday())],
            Self::Once(day) => date == *day,
            Self::Month { months, on } => {
                usize::try_from(date.month() - 1).is_ok_and(|month| months[month])
                    && on.iter().any(|on| match on {
                        OnDay::Number(day) => date.day() == *day,
                        OnDay::Last => date.day() == date.days_in_month(),
                        OnDay::Nth(nth, weekday) => {
                            date.nth_weekday_of_month(*nth, *weekday).ok() == Some(date)
                        }
                    })
            }
            Self::Cycle(every) => {
                let days = date.duration_since(origin).as_secs() / (24 * 60 * 60);
                days.rem_euclid(*every) == 0
            }
        }
    }
}

/// Parses a rule.
///
/// # Errors
/// What is wrong, as the second half of a sentence.
pub(super) fn parse(text: &str) -> Result<ScheduleRule, String> {
    let text = tidy(text);
    let mut words: Vec<&str> = text.split(' ').filter(|word| !word.is_empty()).collect();
    let kind = match words.first() {
        Some(&"full") => Some(BackupKind::Full),
        Some(&"incremental") => Some(BackupKind::Incremental),
        Some(&"check") => Some(BackupKind::ConsistencyCheck),
        Some(&"differential") => {
            return Err("there are no differential runs, because each recovery point is complete; write `incremental` to read only what \
                        changed"
                .to_owned());
        }
        _ => None,
    };
    if kind.is_some() {
        words.remove(0);
    }
    let when = when(&words)?;
    Ok(ScheduleRule { kind: kind.unwrap_or(BackupKind::Incremental), when })
}

fn when(words: &[&str]) -> Result<Recurrence, String> {
    let Some((last, before)) = words.split_last() else {
        return Err("it is empty; write for example `daily at 22:00`".to_owned());
    };
    if !last.contains(':') {
        return match words {
            [.., hour, half @ ("am" | "pm")] => {
                Err(TimeWindowError::Time(format!("{hour} {half}")).to_string())
            }
            ["every", interval @ ..] if !interval.is_empty() => every(&interval.join(" ")),
            _ => {
                Err("it names no time of day; write for example `mon-fri at 22:00`, or `every 4h`"
                    .to_owned())
            }
        };
    }
    let times = last.split(',').map(time).collect::<Result<_, _>>().map_err(|e| e.to_string())?;
    let days = match before {
        [days @ .., "at"] => days,
        days => days,
    };
    Ok(Recurrence::Days { days: days_of(days)?, times })
}

fn every(interval: &str) -> Result<Recurrence, String> {
    let wrong =
        || format!("{interval:?} is not an interval; write for example `every 4h` or `every 90m`");
    let interval = humantime::parse_duration(interval).map_err(|_| wrong())?;
    match u64::try_from(interval.as_millis()) {
        Ok(ms) if ms >= MIN_INTERVAL_MS => Ok(Recurrence::Every(ms)),
        _ => Err("the shortest interval is one second".to_owned()),
    }
}

fn days_of(words: &[&str]) -> Result<DaySelection, String> {
    const QUARTERS: [bool; 12] =
        [true, false, false, true, false, false, true, false, false, true, false, false];
    match words {
        ["every", days @ ..] => {
            let number = match days {
                ["day"] => Some("1"),
                [number, "day" | "days"] => Some(*number),
                [days] => days.strip_suffix("days").or_else(|| days.strip_suffix('d')),
                _ => None,
            };
            let number = number.and_then(|number| number.parse().ok());
            match number.filter(|number| (1..=366).contains(number)) {
                Some(number) => Ok(DaySelection::Cycle(number)),
                None => Err("write `every N days`, with N from 1 to 366".to_owned()),
            }
        }
        ["monthly", on @ ..] => Ok(DaySelection::Month { months: [true; 12], on: on_days(on)? }),
        ["quarterly", on @ ..] => Ok(DaySelection::Month { months: QUARTERS, on: on_days(on)? }),
        ["yearly", "on", day] => yearly(day),
        ["yearly", ..] => Err("write `yearly on MM-DD`, for example `yearly on 12-31`".to_owned()),
        ["once", "on", day] | ["once", day] => day.parse().map(DaySelection::Once).map_err(|_| {
            format!("{day:?} is not a date; write YYYY-MM-DD, for example 2027-01-31")
        }),
        ["once", ..] => Err("write for example `once on 2027-01-31 at 22:00`".to_owned()),
        [days] => Ok(DaySelection::Week(week(days).map_err(|e| e.to_string())?)),
        [] => Err("it names no days; write for example `daily at 22:00`".to_owned()),
        more => Err(format!(
            "{:?} are not days; write daily, weekdays, weekends, mon,wed or mon-fri",
            more.join(" ")
        )),
    }
}

fn on_days(words: &[&str]) -> Result<Vec<OnDay>, String> {
    let days = match words {
        ["on", days @ ..] if !days.is_empty() => days.join(" "),
        _ => {
            return Err(
                "it names no day of the month; write for example `monthly on last fri`, `on 1,15` or `on last`"
                    .to_owned(),
            );
        }
    };
    days.split(',').map(on_day).collect()
}

fn on_day(text: &str) -> Result<OnDay, String> {
    if matches!(text, "last" | "last day") {
        return Ok(OnDay::Last);
    }
    if let Ok(day) = text.parse::<i8>() {
        return match day {
            1..=31 => Ok(OnDay::Number(day)),
            _ => Err(format!("no month has a day {day}")),
        };
    }
    let nth = text.split_once(' ').and_then(|(nth, day)| {
        let nth = match nth {
            "first" | "1st" => 1,
            "second" | "2nd" => 2,
            "third" | "3rd" => 3,
            "fourth" | "4th" => 4,
            "last" => -1,
            _ => return None,
        };
        Some(OnDay::Nth(nth, weekday(day)?))
    });
    nth.ok_or_else(|| {
        format!(
            "{text:?} is not a day of the month; write 1 to 31, last, or for example `second tue`"
        )
    })
}

fn yearly(day: &str) -> Result<DaySelection, String> {
    let (month, day) = month_and_day(day)?;
    let months = std::array::from_fn(|index| index + 1 == usize::from(month.unsigned_abs()));
    Ok(DaySelection::Month { months, on: vec![OnDay::Number(day)] })
}

/// Parses a month and day such as `12-31`, in any year.
pub(super) fn month_and_day(text: &str) -> Result<(i8, i8), String> {
    let wrong = || format!("{text:?} is not a day of the year; write MM-DD, for example 12-31");
    let (month, day) = text.split_once('-').ok_or_else(wrong)?;
    let (month, day) = (month.parse().map_err(|_| wrong())?, day.parse().map_err(|_| wrong())?);
    // 2024 is a leap year and so contains every day.
    Date::new(2024, month, day)
        .map(|_| (month, day))
        .map_err(|_| format!("no year has a day {text}"))
}
