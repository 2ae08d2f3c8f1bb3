//! Keeps the log and the metrics up to date with the alarms and the protection of VMs.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_control::alarm::{Alarm, AlarmCode};
use outrider_control::protection::Condition;
use outrider_control::standby;
use outrider_control::test_restores::due;

use super::rules::own::no_quorum;
use crate::leader::Leader;
use crate::metrics::{AlarmLabel, ConditionLabel, GroupLabel, Metrics, gauge};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(crate) async fn run(leader: &Leader) {
    let mut log = AlarmLog::default();
    let mut last_leader = leader.now().monotonic;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = leader.now();
        if leader.has_leader() {
            last_leader = now.monotonic;
        }
        leader.board.set("quorum", Vec::from_iter(no_quorum(now.since(last_leader))));
        let active = super::active(leader);
        for code in AlarmCode::ALL {
            let count = active.iter().filter(|alarm| alarm.code == *code).count();
            let label = AlarmLabel { code: code.as_str() };
            leader.metrics.alarms.get_or_create(&label).set(gauge(count));
        }
        update_protection_gauges(leader);
        let (began, ended) = log.update(active);
        for Alarm { code, object, what, next, .. } in began {
            tracing::warn!(alarm = code.as_str(), object, what, next, "alarm");
        }
        for alarm in ended {
            tracing::info!(alarm = alarm.code.as_str(), object = alarm.object, "alarm ended");
        }
    }
}

/// Only the leader's are meaningful.
fn update_protection_gauges(leader: &Leader) {
    let Metrics { protection, point_age, proof_age, targets, recovery, standbys, .. } =
        &leader.metrics;
    if leader.member().leads().is_none() {
        protection.clear();
        point_age.clear();
        proof_age.clear();
        targets.clear();
        standbys.update(&[]);
        recovery.clear();
        return;
    }
    let overview = leader.refreshed_protection();
    let counts = overview.counts();
    for condition in Condition::ALL {
        let count = counts.get(&condition).copied().unwrap_or_default();
        protection
            .get_or_create(&ConditionLabel { condition: condition.as_str() })
            .set(gauge(count));
    }
    let now_ms = leader.now().unix_ms;
    let live = leader.live();
    leader.member().replica().read(|state| {
        targets.update(state, now_ms);
        standbys.update(&standby::status::list(state, &live, now_ms));
        recovery.update(state, &overview);
        let oldest = [
            (point_age, overview.oldest_by_group()),
            (proof_age, due::oldest_by_group(state, &overview)),
        ];
        for (ages, oldest) in oldest {
            ages.clear();
            for (group, at_ms) in oldest {
                if let Some(group) = state.groups.get(&group) {
                    let age = now_ms.saturating_sub(at_ms) / 1000;
                    let label = GroupLabel { group: group.name.clone() };
                    ages.get_or_create(&label).set(i64::try_from(age).unwrap_or(i64::MAX));
                }
            }
        }
    });
}

/// The alarms of the last check. Their wording may change while they last.
#[derive(Debug, Default)]
struct AlarmLog(BTreeMap<(AlarmCode, String), Alarm>);

impl AlarmLog {
    /// Returns the alarms that began, and those that ended.
    fn update(&mut self, active: Vec<Alarm>) -> (Vec<Alarm>, Vec<Alarm>) {
        let active = active.into_iter().map(|a| ((a.code, a.object.clone()), a)).collect();
        let before = std::mem::replace(&mut self.0, active);
        let began = self.0.iter().filter(|(key, _)| !before.contains_key(*key));
        let began = began.map(|(_, alarm)| alarm.clone()).collect();
        let ended = before.into_iter().filter(|(key, _)| !self.0.contains_key(key));
        (began, ended.map(|(_, alarm)| alarm).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alarm_begins_once_and_ends_once_whatever_its_wording() {
        let mut log = AlarmLog::default();
        let first = Alarm::new(AlarmCode::HostDown, "host/a", "down for 1 s", "start it");
        let later = Alarm::new(AlarmCode::HostDown, "host/a", "down for 2 s", "start it");
        assert_eq!(log.update(vec![first.clone()]), (vec![first], vec![]));
        assert_eq!(log.update(vec![later.clone()]), (vec![], vec![]));
        assert_eq!(log.update(vec![]), (vec![], vec![later]));
    }
}
