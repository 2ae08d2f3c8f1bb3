//! Where the tasks of this member post their alarms.

use std::collections::BTreeMap;

use outrider_control::alarm::Alarm;
use parking_lot::Mutex;

#[derive(Debug, Default)]
pub(crate) struct AlarmBoard(Mutex<BTreeMap<&'static str, Vec<Alarm>>>);

impl AlarmBoard {
    /// Replaces everything that this task posted before. An empty list clears its alarms.
    pub(crate) fn set(&self, task: &'static str, alarms: Vec<Alarm>) {
        self.0.lock().insert(task, alarms);
    }

    pub(crate) fn active(&self) -> Vec<Alarm> {
        self.0.lock().values().flatten().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use outrider_control::alarm::AlarmCode;

    use super::*;

    #[test]
    fn a_task_replaces_its_own_alarms_only() {
        let board = AlarmBoard::default();
        let offline = Alarm::new(AlarmCode::StorageOffline, "b", "y", "start it");
        board.set("hosts", vec![Alarm::new(AlarmCode::HostDown, "a", "x", "start it")]);
        board.set("storage", vec![offline.clone()]);
        board.set("hosts", vec![]);
        assert_eq!(board.active(), [offline]);
    }
}
