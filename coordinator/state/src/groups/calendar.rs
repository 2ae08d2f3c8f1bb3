//! Calculates when a protection group runs, from rules in local time, backup windows in which runs
//! may start, and days without runs.
//!
//! The state keeps the text as it was written ([`Schedule`]); a [`Calendar`] is its parsed form.
//! The module is pure: times in, times out. Only the leader reads calendars, because members may
//! have different time zone rules. Commands carry the resulting times.
//!
//! - A local time that a clock change skips runs at the first moment after the gap. One that exists
//!   twice runs once.
//! - A run that is due outside the backup window starts when the next one opens. All runs that
//!   become due meanwhile are merged into it.
//! - On a day without runs, nothing is due and nothing starts.

mod blackout;
mod rules;
#[cfg(test)]
mod tests;

use blackout::Blackout;
use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use jiff::tz::{AmbiguousOffset, TimeZone};
use outrider_proto::time::DAY_MS;
use outrider_proto::time_window::{TimeWindow, TimeWindowError};
use rules::{DaySelection, Recurrence, ScheduleRule};
use serde::{Deserialize, Serialize};

use crate::facts::BackupKind;

/// How far ahead the next run of a rule is searched for. The next 29 February may be eight years
/// away.
const HORIZON_DAYS: u32 = 9 * 366;
/// Maximum number of texts of one kind in a schedule, and maximum characters in one of them.
const MAX_RULES: usize = 50;
const MAX_RULE_LEN: usize = 200;

/// A group's schedule, as stored and displayed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Schedule {
    /// Rules such as `full sun at 02:00`.
    pub rules: Vec<String>,
    /// IANA name of the time zone.
    pub zone: String,
    /// Backup windows, in which runs may start, such as `mon-fri 20:00-06:00`. Empty: always.
    #[serde(rename = "hours")]
    pub window: Vec<String>,
    /// Days without runs, such as `12-24..12-26`.
    pub blackouts: Vec<String>,
    /// Start of the count of intervals and cycles, Unix milliseconds.
    pub from_ms: u64,
    /// Backup windows in which first full backups may start, such as `sat,sun`. Empty: those of all
    /// runs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "first_full_hours")]
    pub first_full_window: Vec<String>,
    /// Whether backups stop when their backup window closes. They continue in the next one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stops: bool,
}

impl Schedule {
    /// Whether jobs of the group may have to wait or stop because of its backup window.
    pub fn bounds_jobs(&self) -> bool {
        self.stops || !self.first_full_window.is_empty()
    }
}

/// Why a schedule is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    #[error(
        "time zone {0:?} is not known; write an IANA name such as Europe/Berlin or UTC, or the Id \
         that Get-TimeZone shows"
    )]
    Zone(String),
    #[error("{text:?} is not a schedule: {why}")]
    Rule { text: String, why: String },
    #[error("{text:?} is not a backup window: {why}")]
    Window { text: String, why: TimeWindowError },
    #[error("{text:?} is not a blackout day: {why}")]
    Blackout { text: String, why: String },
    #[error("a schedule has at most {MAX_RULES} {0}, each of at most {MAX_RULE_LEN} characters")]
    TooLong(&'static str),
    #[error(
        "{0:?} never runs: each of its days is a blackout day; change the rule or the blackout days"
    )]
    RuleNever(String),
    #[error("{0:?} is in the past; choose a later time, or back up now with `outrider backup run`")]
    Past(String),
    #[error(
        "the schedule never runs: the backup windows and the blackout days leave no time; change one of them"
    )]
    Never,
}

/// A planned run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlannedRun {
    /// Start of the run, Unix milliseconds.
    pub at_ms: u64,
    pub kind: BackupKind,
}

/// The parsed form of a [`Schedule`].
#[derive(Debug, Clone)]
pub struct Calendar {
    zone: TimeZone,
    rules: Vec<(String, ScheduleRule)>,
    hours: Vec<TimeWindow>,
    /// Backup windows of first full backups, if they have their own.
    first: Vec<TimeWindow>,
    blackouts: Vec<Blackout>,
    from_ms: u64,
}

impl Calendar {
    /// Parses a schedule.
    ///
    /// # Errors
    /// [`ScheduleError`], with the invalid text.
    pub fn new(schedule: &Schedule) -> Result<Self, ScheduleError> {
        let Schedule {
            rules,
            zone: name,
            window: hours,
            blackouts,
            from_ms,
            first_full_window: first,
            stops: _,
        } = schedule;
        let lists = [
            ("rules", rules),
            ("backup windows", hours),
            ("backup windows for first full backups", first),
            ("blackout days", blackouts),
        ];
        for (what, texts) in lists {
            if texts.len() > MAX_RULES
                || texts.iter().any(|text| text.chars().count() > MAX_RULE_LEN)
            {
                return Err(ScheduleError::TooLong(what));
            }
        }
        let known = TimeZone::get(if name.is_empty() { "UTC" } else { name });
        let zone = known.map_err(|_| ScheduleError::Zone(name.clone()))?;
        let rules = rules.iter().map(|text| match rules::parse(text) {
            Ok(rule) => Ok((text.clone(), rule)),
            Err(why) => Err(ScheduleError::Rule { text: text.clone(), why }),
        });
        let parse = |text: &String| {
            TimeWindow::parse(text).map_err(|why| ScheduleError::Window { text: text.clone(), why })
        };
        let blackouts = blackouts.iter().map(|text| {
            Blackout::parse(text).map_err(|why| ScheduleError::Blackout { text: text.clone(), why })
        });
        Ok(Self {
            zone,
            rules: rules.collect::<Result<_, _>>()?,
            hours: hours.iter().map(parse).collect::<Result<_, _>>()?,
            first: first.iter().map(parse).collect::<Result<_, _>>()?,
            blackouts: blackouts.collect::<Result<_, _>>()?,
            from_ms: *from_ms,
        })
    }

    /// Refuses a schedule with a part that never runs.
    pub fn check(&self, now_ms: u64) -> Result<(), ScheduleError> {
        // A single run that has taken place since the rules were set is not a fault.
        let since = |repeats: bool| if repeats { now_ms } else { self.from_ms };
        for (text, rule) in &self.rules {
            let day = rule.only_day();
            if self.due(rule, since(day.is_none())).is_none() {
                return Err(match day.is_some_and(|day| !self.is_blackout(day)) {
                    true => ScheduleError::Past(text.clone()),
                    false => ScheduleError::RuleNever(text.clone()),
                });
            }
        }
        self.next(since(self.repeats())).map(drop).ok_or(ScheduleError::Never)
    }

    /// Whether any rule runs again and again.
    pub fn repeats(&self) -> bool {
        self.rules.iter().any(|(_, rule)| rule.only_day().is_none())
    }

    /// The first run after `after_ms`.
    pub fn next(&self, after_ms: u64) -> Option<PlannedRun> {
        let due = self.rules.iter().filter_map(|(_, rule)| self.due(rule, after_ms)).min()?;
        let at_ms = self.opens(due, false)?;
        Some(PlannedRun { at_ms, kind: self.kind(after_ms.saturating_add(1), at_ms) })
    }

    /// The next runs after `after_ms` and before `until_ms`, at most `most`.
    pub fn runs(&self, after_ms: u64, until_ms: u64, most: usize) -> Vec<PlannedRun> {
        let next = |run: &PlannedRun| self.next(run.at_ms);
        std::iter::successors(self.next(after_ms), next)
            .take_while(|run| run.at_ms < until_ms)
            .take(most)
            .collect()
    }

    /// The kind of a run that replaces all runs due in this period: the most thorough of their
    /// kinds.
    pub fn kind(&self, from_ms: u64, to_ms: u64) -> BackupKind {
        let before = from_ms.saturating_sub(1);
        let due = |rule: &ScheduleRule| self.due(rule, before).is_some_and(|at| at <= to_ms);
        let kinds = self.rules.iter().filter(|(_, rule)| due(rule)).map(|(_, rule)| rule.kind);
        kinds.max_by_key(|kind| thoroughness(*kind)).unwrap_or(BackupKind::Incremental)
    }

    /// Whether a run may start now.
    pub fn is_open(&self, at_ms: u64) -> bool {
        self.allows(at_ms, false)
    }

    /// Whether a backup may start now. `first`: the first full backup of its VM.
    pub fn allows(&self, at_ms: u64, first: bool) -> bool {
        let Some(at) = timestamp(at_ms) else { return false };
        let local = self.zone.to_datetime(at);
        let hours = self.window_for(first);
        !self.is_blackout(local.date())
            && (hours.is_empty() || hours.iter().any(|hours| hours.contain(local)))
    }

    fn window_for(&self, first: bool) -> &[TimeWindow] {
        if first && !self.first.is_empty() { &self.first } else { &self.hours }
    }

    /// The longest time between two regular runs, milliseconds; 0 if there are none.
    pub fn longest_gap(&self, now_ms: u64) -> u64 {
        if !self.repeats() {
            return 0;
        }
        let mut regular = self.clone();
        regular.rules.retain(|(_, rule)| rule.only_day().is_none());
        let runs = regular.runs(now_ms, now_ms.saturating_add(800 * DAY_MS), 1_000);
        let gaps = runs.windows(2).map(|pair| pair[1].at_ms - pair[0].at_ms);
        gaps.max().unwrap_or(366 * DAY_MS)
    }

    /// When a rule is next due, ignoring the backup windows.
    fn due(&self, rule: &ScheduleRule, after_ms: u64) -> Option<u64> {
        match &rule.when {
            Recurrence::Every(every) => {
                let mut after = after_ms.max(self.from_ms);
                for _ in 0..HORIZON_DAYS {
                    let passed = (after - self.from_ms) / every;
                    let at = self.from_ms.checked_add(every.checked_mul(passed + 1)?)?;
                    let date = self.zone.to_datetime(timestamp(at)?).date();
                    if !self.is_blackout(date) {
                        return Some(at);
                    }
                    // Continue with the first moment of the next day.
                    after = self.instant(date.tomorrow().ok()?.at(0, 0, 0, 0))?.saturating_sub(1);
                }
                None
            }
            Recurrence::Days { days, times } => {
                let origin = self.zone.to_datetime(timestamp(self.from_ms)?).date();
                let today = self.zone.to_datetime(timestamp(after_ms)?).date();
                let (mut date, count) =
                    rule.only_day().map_or((today, HORIZON_DAYS), |day| (day, 1));
                for _ in 0..count {
                    if days.contain(date, origin) && !self.is_blackout(date) {
                        let at =
                            times.iter().filter_map(|time| self.instant(date.to_datetime(*time)));
                        if let Some(at) = at.filter(|at| *at > after_ms).min() {
                            return Some(at);
                        }
                    }
                    date = date.tomorrow().ok()?;
                }
                None
            }
        }
    }

    /// The first moment from `at_ms` on at which a backup may start.
    pub fn opens(&self, at_ms: u64, first: bool) -> Option<u64> {
        self.turns(at_ms, first, true)
    }

    /// The first moment from `at_ms` on at which no backup may start.
    pub fn closes(&self, at_ms: u64, first: bool) -> Option<u64> {
        if self.window_for(first).is_empty() && self.blackouts.is_empty() {
            return None;
        }
        self.turns(at_ms, first, false)
    }

    /// The first moment from `at_ms` on at which backups may start, or may not.
    fn turns(&self, at_ms: u64, first: bool, to: bool) -> Option<u64> {
        if self.allows(at_ms, first) == to {
            return Some(at_ms);
        }
        let mut date = self.zone.to_datetime(timestamp(at_ms)?).date();
        for _ in 0..HORIZON_DAYS {
            // Days without runs begin and end at midnight.
            let midnight = date.at(0, 0, 0, 0);
            let hours = self.window_for(first).iter();
            let edges = hours.flat_map(|hours| [hours.start(), hours.end()]);
            let edges = edges.map(|time| date.to_datetime(time)).chain([midnight]);
            let edges = edges.filter_map(|edge| self.instant(edge));
            if let Some(at) = edges.filter(|at| *at > at_ms && self.allows(*at, first) == to).min()
            {
                return Some(at);
            }
            date = date.tomorrow().ok()?;
        }
        None
    }

    fn is_blackout(&self, date: Date) -> bool {
        self.blackouts.iter().any(|blackout| blackout.contains(date))
    }

    /// Converts a local time to Unix milliseconds.
    fn instant(&self, local: DateTime) -> Option<u64> {
        let at = self.zone.to_ambiguous_timestamp(local);
        let at = match at.offset() {
            AmbiguousOffset::Gap { after, .. } => {
                // With the later offset, the time falls before the clock change that skips it.
                let before = after.to_timestamp(local).ok()?;
                self.zone.following(before).next()?.timestamp()
            }
            AmbiguousOffset::Unambiguous { .. } | AmbiguousOffset::Fold { .. } => {
                at.compatible().ok()?
            }
        };
        u64::try_from(at.as_millisecond()).ok()
    }
}

/// The interval of a rule that contains nothing else, milliseconds.
pub fn interval(rule: &str) -> Option<u64> {
    match rules::parse(rule) {
        Ok(ScheduleRule { kind: BackupKind::Incremental, when: Recurrence::Every(every) }) => {
            Some(every)
        }
        _ => None,
    }
}

/// Whether two rules mean the same, however they are spelled.
pub fn same_rule(one: &str, other: &str) -> bool {
    one == other || rules::parse(one).is_ok_and(|one| rules::parse(other) == Ok(one))
}

/// Whether the meaning of a rule depends on [`Schedule::from_ms`].
pub fn counts_from_start(rule: &str) -> bool {
    rules::parse(rule).is_ok_and(|rule| {
        matches!(
            rule.when,
            Recurrence::Every(_)
                | Recurrence::Days { days: DaySelection::Cycle(_) | DaySelection::Once(_), .. }
        )
    })
}

fn thoroughness(kind: BackupKind) -> u8 {
    match kind {
        BackupKind::Incremental => 0,
        BackupKind::ConsistencyCheck => 1,
        BackupKind::Full => 2,
    }
}

fn timestamp(ms: u64) -> Option<Timestamp> {
    i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok())
}
