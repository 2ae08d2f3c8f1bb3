//! Alarms: conditions that an operator must act on now.
//!
//! Each part of this member reports its alarms under its own name ([`Board::set`]). Alarms that
//! follow from the replicated state and from the attached members are derived in `outrider_control::alarm_rules`.
//! `outrider status` shows both, the metric `outrider_coordinator_alarms` counts them by code, and
//! the log has a line when an alarm begins and when it ends.

pub mod notify;
pub(crate) mod rules;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use outrider_control::alarm::{Alarm, Code};

/// Collects the alarms that parts of this member report. Clones share the same board.
#[derive(Debug, Clone, Default)]
pub(crate) struct Board(Arc<Mutex<BTreeMap<&'static str, Vec<Alarm>>>>);

impl Board {
    /// Replaces everything that this part reported before. An empty list clears its alarms.
    pub(crate) fn set(&self, part: &'static str, alarms: Vec<Alarm>) {
        self.lock().insert(part, alarms);
    }

    /// All current alarms, of all parts.
    pub(crate) fn standing(&self) -> Vec<Alarm> {
        self.lock().values().flatten().cloned().collect()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<&'static str, Vec<Alarm>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Tracks which alarms began and ended between two checks. The wording may change while an alarm
/// lasts.
#[derive(Debug, Default)]
pub(crate) struct Changes(BTreeMap<(Code, String), Alarm>);

impl Changes {
    /// Records the current alarms and logs the difference.
    pub(crate) fn log(&mut self, standing: Vec<Alarm>) {
        let (began, ended) = self.take(standing);
        for alarm in began {
            let Alarm { code, object, what, next } = alarm;
            tracing::warn!(alarm = code.as_str(), object, what, next, "alarm");
        }
        for alarm in ended {
            tracing::info!(alarm = alarm.code.as_str(), object = alarm.object, "alarm ended");
        }
    }

    fn take(&mut self, standing: Vec<Alarm>) -> (Vec<Alarm>, Vec<Alarm>) {
        let now: BTreeMap<_, _> =
            standing.into_iter().map(|a| ((a.code, a.object.clone()), a)).collect();
        let before = std::mem::replace(&mut self.0, now);
        let began = self.0.iter().filter(|(key, _)| !before.contains_key(*key));
        let began = began.map(|(_, alarm)| alarm.clone()).collect();
        let ended = before.into_iter().filter(|(key, _)| !self.0.contains_key(key));
        (began, ended.map(|(_, alarm)| alarm).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alarm(code: Code, object: &str, what: &str) -> Alarm {
        Alarm::new(code, object, what, "look")
    }

    #[test]
    fn a_part_replaces_its_own_alarms_only() {
        let board = Board::default();
        let (one, two) = (alarm(Code::HostDown, "a", "x"), alarm(Code::StorageOffline, "b", "y"));
        board.set("hosts", vec![one]);
        board.clone().set("storage", vec![two.clone()]);
        board.set("hosts", vec![]);
        assert_eq!(board.standing(), [two]);
    }

    #[test]
    fn an_alarm_begins_once_and_ends_once_whatever_its_wording() {
        let mut changes = Changes::default();
        let first = alarm(Code::HostDown, "host/a", "down for 1 s");
        let later = alarm(Code::HostDown, "host/a", "down for 2 s");
        assert_eq!(changes.take(vec![first.clone()]), (vec![first], vec![]));
        assert_eq!(changes.take(vec![later.clone()]), (vec![], vec![]));
        assert_eq!(changes.take(vec![]), (vec![], vec![later]));
    }
}
