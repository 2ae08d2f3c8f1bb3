//! Alarms about VMs whose test restores are overdue. A failed one is part of the VM's condition.
//! Pure.

use std::collections::BTreeMap;

use outrider_api::{Remedy, advice};
use outrider_proto::ids::GroupId;
use outrider_state::State;
use outrider_state::points::test_restores::TestRestoreResult;

use crate::alarm::{Alarm, AlarmCode};
use crate::protection::ProtectionOverview;
use crate::schedule::timing::span;
use crate::test_restores::due;
use crate::test_restores::due::TestCandidate;

/// If more VMs than this are affected, there is one alarm per group.
const MAX_SEPARATE_ALARMS: usize = 50;

pub fn alarms(state: &State, overview: &ProtectionOverview, now_ms: u64) -> Vec<Alarm> {
    let alarms: Vec<(GroupId, Alarm)> = due::candidates(state, overview)
        .filter_map(|wanted| Some((wanted.group, alarm(state, &wanted, now_ms)?)))
        .collect();
    if alarms.len() <= MAX_SEPARATE_ALARMS {
        return alarms.into_iter().map(|(_, alarm)| alarm).collect();
    }
    let mut groups: BTreeMap<(AlarmCode, GroupId), usize> = BTreeMap::new();
    for (group, alarm) in alarms {
        *groups.entry((alarm.code, group)).or_default() += 1;
    }
    let alarm = groups.into_iter().map(|((code, group), vms)| {
        let group = state.groups.get(&group).map_or("", |group| group.name.as_str());
        let what = "have not passed a test restore for more than twice as long as the group allows";
        let what = format!("{vms} VMs of protection group {group:?} {what}");
        Alarm::new(code, format!("group/{group}"), what, "`outrider vm list` shows each")
    });
    alarm.collect()
}

fn alarm(state: &State, wanted: &TestCandidate<'_>, now_ms: u64) -> Option<Alarm> {
    let name = &wanted.vm.name;
    let object = format!("vm/{}", wanted.key);
    if wanted.names_foreign_guest(state) {
        let host = &wanted.rule.host;
        let what = format!(
            "database {name:?} gets no test restores, because its group names host {host} for \
             them, which has no keys for its newest base backup"
        );
        let next = "give the database a group whose `--test-restore-host` is in its guest cluster; \
                    if the database has just joined that cluster, make a base backup";
        return Some(Alarm::new(AlarmCode::ProofLate, object, what, next));
    }

    if wanted.last.is_some_and(|last| matches!(last.result, TestRestoreResult::Failed(_))) {
        return None;
    }
    let age = now_ms.saturating_sub(wanted.proven_ms());
    if age <= wanted.rule.every_ms.saturating_mul(2) {
        return None;
    }
    if wanted.last.and_then(|last| last.passed_ms) != wanted.passed_ms {
        let what = format!(
            "VM {name:?} has had no proven restore for {}: its tested recovery points may be \
             encrypted or infected, or are suspect",
            span(age)
        );
        let next = "restore the VM from a clean point, or end the doubt if it is a false alarm; \
                    `outrider point list` marks these points";
        return Some(Alarm::new(AlarmCode::ProofLate, object, what, next));
    }
    let what = format!(
        "VM {name:?} has not passed a test restore for {}, and its group requires one every {}",
        span(age),
        span(wanted.rule.every_ms)
    );
    let next = advice!(
        "test restores wait while a host of the cluster is missing: see {}, and {} for those that \
         run; if there are too many VMs, choose a longer `--test-restore-every`",
        Remedy::ListHosts,
        Remedy::ListJobs
    );
    Some(Alarm::new(AlarmCode::ProofLate, object, what, next))
}

#[cfg(test)]
mod tests {
    use outrider_proto::time::HOUR_MS;
    use outrider_state::groups::{BackupPolicy, Group};
    use outrider_state::jobs::AttemptReport;
    use outrider_state::points::test_restores::TestRestorePolicy;
    use outrider_state::testing::{World, attempt, backed_up, test_restore};

    use super::*;
    use crate::testing::create_group;

    #[test]
    fn a_failed_test_restore_and_one_twice_as_old_as_required_are_alarms() {
        let mut w = World::new();
        let (vm, point) = backed_up(&mut w, 1, "hv1");
        let proof = TestRestorePolicy {
            every_ms: HOUR_MS,
            after_backup: false,
            host: String::new(),
            folder: String::new(),
            boot: true,
            since_ms: HOUR_MS,
        };
        let policy = BackupPolicy { test_restore: Some(proof), ..BackupPolicy::default() };
        let group = Group::new("nightly".into(), policy, 1);
        create_group(&mut w, Group { vms: [vm.clone()].into(), ..group });
        let alarms = |w: &World, now: u64| {
            let overview = ProtectionOverview::of(&w.state, now);
            [
                crate::alarm_rules::backups::alarms(&w.state, &overview),
                alarms(&w.state, &overview, now),
            ]
            .concat()
        };
        let codes = |w: &World, now: u64| -> Vec<AlarmCode> {
            alarms(w, now).into_iter().map(|alarm| alarm.code).collect()
        };
        assert_eq!(codes(&w, 3 * HOUR_MS), []);
        assert_eq!(codes(&w, 3 * HOUR_MS + 1), [AlarmCode::ProofLate]);
        let job = w.create(&vm, test_restore(point, "hv1")).expect("created");
        let failed = AttemptReport {
            host_clean: true,
            message: "no memory".into(),
            ..AttemptReport::default()
        };
        attempt(&mut w, job, failed, None);
        assert_eq!(codes(&w, 3 * HOUR_MS + 1), [AlarmCode::ProofFailed]);
        let text = alarms(&w, HOUR_MS)[0].to_string();
        assert!(text.contains("no memory") && text.contains(&job.to_string()), "{text}");
        let job = w.create(&vm, test_restore(point, "hv1")).expect("created");
        let good = AttemptReport { data_safe: true, host_clean: true, ..AttemptReport::default() };
        attempt(&mut w, job, good, None);
        assert_eq!(codes(&w, HOUR_MS), []);
    }
}
