//! Lengths of time. Those that end in `_MS` are milliseconds, the unit of all stored times.

use std::time::Duration;

/// One second.
pub const SECOND: Duration = Duration::from_secs(1);
/// One minute.
pub const MINUTE: Duration = Duration::from_mins(1);
/// One hour.
pub const HOUR: Duration = Duration::from_hours(1);
/// 24 hours. A day of a calendar can be shorter or longer.
pub const DAY: Duration = Duration::from_hours(24);

/// One second.
pub const SECOND_MS: u64 = 1000;
/// One minute.
pub const MINUTE_MS: u64 = 60 * SECOND_MS;
/// One hour.
pub const HOUR_MS: u64 = 60 * MINUTE_MS;
/// 24 hours.
pub const DAY_MS: u64 = 24 * HOUR_MS;
/// Seven times 24 hours.
pub const WEEK_MS: u64 = 7 * DAY_MS;
