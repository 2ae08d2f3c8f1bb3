//! Decides which VMs get a test restore, and how old the last successful one of each VM is. Pure.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::{GroupId, PointId, VmKey};
use outrider_proto::source::is_guest;
use outrider_proto::time::HOUR_MS;
use outrider_proto::workload::WorkloadAction;
use outrider_state::State;
use outrider_state::facts::BackupKind;
use outrider_state::groups::Group;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::{Job, Work};
use outrider_state::points::Point;
use outrider_state::points::test_restores::{
    TestRestorePolicy, TestRestoreRecord, TestRestoreResult,
};

use crate::instances::answers;
use crate::protection::{Condition, Protection, ProtectionOverview};
use crate::schedule::LeaderFacts;

/// Number of test restores that run at a time, on different hosts. They read from storage and write
/// to hosts that also have backups to make.
const MAX_CONCURRENT: usize = 2;
/// Time after which a test restore that did not succeed is repeated. Most causes need a person.
const RETRY_INTERVAL_MS: u64 = 24 * HOUR_MS;

/// A test restore that starts now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueTestRestore {
    pub vm: VmKey,
    pub group: GroupId,
    pub point: PointId,
    pub host: String,
    pub folder: String,
    pub boot: bool,
}

/// A VM that needs test restores.
pub struct TestCandidate<'s> {
    pub key: &'s VmKey,
    pub vm: &'s Vm,
    pub group: GroupId,
    pub rule: &'s TestRestorePolicy,
    pub last: Option<&'s TestRestoreRecord>,
    /// See [`State::proven_test_ms`].
    pub passed_ms: Option<u64>,
}

impl TestCandidate<'_> {
    /// When the VM last passed a test restore. Before the first test restore, the time since which one is
    /// wanted.
    pub fn proven_ms(&self) -> u64 {
        self.passed_ms.unwrap_or_else(|| self.rule.since_ms.max(self.vm.first_seen_ms))
    }

    /// Whether it is a database whose group has it tested on a guest that may not read it. It is then
    /// not tested at all, because the operator wants that load kept away from its own server.
    pub fn names_foreign_guest(&self, state: &State) -> bool {
        let base_backup = state.latest(self.key).filter(|point| point.log_entry().is_some());
        base_backup.is_some_and(|point| !state.may_have_keys(&self.rule.host, point.domain))
    }

    fn is_due(&self, state: &State, now_ms: u64) -> bool {
        let Some(last) = self.last else { return true };
        let is_new = |point: &Point| point.id != last.point;
        // A failover makes backups, and should not share its hosts with their tests.
        let is_busy =
            || state.standbys.of(self.key).is_some_and(|(_, standby)| standby.operation.is_some());
        if self.rule.after_backup && state.latest(self.key).is_some_and(is_new) && !is_busy() {
            return true;
        }
        let pause = match last.result {
            TestRestoreResult::Passed => self.rule.every_ms,
            TestRestoreResult::Failed(_) | TestRestoreResult::Cancelled(_) => {
                self.rule.every_ms.min(RETRY_INTERVAL_MS)
            }
        };
        let by_wrong_clock = last.ended_ms > now_ms.saturating_add(HOUR_MS);
        by_wrong_clock || last.ended_ms.saturating_add(pause) <= now_ms
    }
}

/// All VMs with recovery points whose groups want test restores. Paused groups want none.
pub fn candidates<'s>(
    state: &'s State,
    overview: &'s ProtectionOverview,
) -> impl Iterator<Item = TestCandidate<'s>> {
    let rules: BTreeMap<GroupId, &TestRestorePolicy> = state
        .groups
        .iter()
        .filter(|(_, group)| group.paused.is_none())
        .filter_map(|(id, group): (_, &Group)| Some((*id, group.policy.test_restore.as_ref()?)))
        .collect();
    let vms = if rules.is_empty() { None } else { Some(&overview.vms) };
    vms.into_iter().flatten().filter_map(move |(key, found): (_, &Protection)| {
        let group = found.group.filter(|_| found.condition != Condition::Copy)?;
        let rule = *rules.get(&group)?;
        found.newest_ms?;
        let vm = state.vms.get(key).filter(|vm| vm.is_workable() && vm.paused.is_none())?;
        let kind = state.latest(key)?.workload_kind();
        let is_tested =
            kind.supports(WorkloadAction::BootTest) || kind.supports(WorkloadAction::TestRestore);
        is_tested.then(|| TestCandidate {
            key,
            vm,
            group,
            rule,
            last: state.test_restores.get(key),
            passed_ms: state.proven_test_ms(key),
        })
    })
}

/// The test restores that start now. The VM whose last test restore is oldest comes first.
pub fn due(
    state: &State,
    overview: &ProtectionOverview,
    live: &LeaderFacts,
    now_ms: u64,
) -> Vec<DueTestRestore> {
    let running: Vec<&Job> =
        state.jobs.restores().filter(|job| job.test_restore().is_some()).collect();
    // A host where a test VM cannot be removed gets no other one, and does not hold up the others.
    let mut busy: BTreeSet<&str> =
        running.iter().filter_map(|job| Some(job.test_restore()?.host.as_str())).collect();
    let checking = |job: &&&Job| job.test_restore().is_some_and(|restore| !restore.only_discards());
    let room = MAX_CONCURRENT.saturating_sub(running.iter().filter(checking).count());
    if room == 0 {
        return Vec::new();
    }
    let mut vms: Vec<TestCandidate<'_>> = candidates(state, overview)
        .filter(|wanted| wanted.is_due(state, now_ms) && !wanted.names_foreign_guest(state))
        .filter(|wanted| running.iter().all(|job| job.vm != *wanted.key))
        .collect();
    vms.sort_by_key(|wanted| {
        let last = wanted.last;
        (last.and_then(|last| last.passed_ms), last.map(|last| last.ended_ms), wanted.key)
    });
    let mut due = Vec::new();
    for TestCandidate { key, vm, group, rule, .. } in vms {
        let latest = state.latest(key).filter(|point| state.missing(&point.id) == 0);
        let Some(point) = latest else { continue };
        let boots = !super::only_reads(state, point, &rule.host);
        let plan = super::recovery_plan(state, point);
        let recovers = plan.is_some();
        // The base backup of a replica opens only with the primary's next WAL file.
        let awaits_wal =
            plan.is_some_and(|plan| !plan.is_base_complete && plan.to_ms <= point.committed_ms);
        if awaits_wal && now_ms.abs_diff(point.committed_ms) < HOUR_MS {
            continue;
        }
        // A group may have both kinds, and a host suits only one.
        let host = match rule.host.as_str() {
            host if boots && !host.is_empty() && !is_guest(host) => host,
            host if recovers && is_guest(host) => host,
            _ => vm.host.as_deref().unwrap_or_default(),
        };
        if busy.contains(host) || !is_complete(state, live, host) || is_read_in_full(state, key) {
            continue;
        }
        busy.insert(host);
        due.push(DueTestRestore {
            vm: key.clone(),
            group,
            point: point.id,
            host: host.to_owned(),
            folder: rule.folder.clone(),
            boot: boots && rule.boot,
        });
        if due.len() == room {
            break;
        }
    }
    due
}

/// Whether the host can be given a test restore, and no other host of its cluster is missing. The
/// VMs of a missing host need the memory of the others.
fn is_complete(state: &State, live: &LeaderFacts, host: &str) -> bool {
    let Some(target) = state.hosts.get(host).filter(|host| host.draining.is_none()) else {
        return false;
    };
    let mut cluster = state.hosts.iter().filter(|(_, other)| other.realm == target.realm);
    cluster.all(|(name, other)| other.draining.is_some() || answers(state, live, name))
}

/// Whether a backup reads the whole VM at this time. The point that it makes is worth waiting for.
fn is_read_in_full(state: &State, vm: &VmKey) -> bool {
    state.jobs.active(vm).is_some_and(|job| match job.work {
        Work::Backup { kind, .. } => kind != BackupKind::Incremental,
        Work::Restore(_) | Work::Cleanup { .. } | Work::Standby(_) | Work::WayBack(_) => false,
    })
}

/// For each group that wants test restores, the oldest of its VMs' last passed test restores, Unix
/// milliseconds.
pub fn oldest_by_group(state: &State, overview: &ProtectionOverview) -> BTreeMap<GroupId, u64> {
    let mut oldest: BTreeMap<GroupId, u64> = BTreeMap::new();
    for wanted in candidates(state, overview) {
        let proven = wanted.proven_ms();
        let known = oldest.entry(wanted.group).or_insert(proven);
        *known = proven.min(*known);
    }
    oldest
}

#[cfg(test)]
mod tests {
    use outrider_proto::rpc::{self, agent_down, agent_up};
    use outrider_proto::time::DAY_MS;
    use outrider_state::Change;
    use outrider_state::facts::DiskInfo;
    use outrider_state::groups::BackupPolicy;
    use outrider_state::groups::change::{GroupChange, GroupEdit};
    use outrider_state::jobs::AttemptReport;
    use outrider_state::testing::{World, attempt, backed_up, test_restore};

    use super::*;
    use crate::testing::{TestLeader, create_group, to_agent};

    fn rule(host: &str) -> TestRestorePolicy {
        let host = host.to_owned();
        TestRestorePolicy {
            every_ms: 30 * DAY_MS,
            after_backup: false,
            host,
            folder: String::new(),
            boot: true,
            since_ms: 7,
        }
    }

    fn group(w: &mut World, rule: TestRestorePolicy) -> GroupId {
        let policy = BackupPolicy { test_restore: Some(rule), ..BackupPolicy::default() };
        let group = Group::new("nightly".into(), policy, 1);
        create_group(w, Group { patterns: vec!["*".into()], ..group })
    }

    fn live(hosts: &[&str]) -> LeaderFacts {
        LeaderFacts {
            attached: hosts.iter().map(|h| ((*h).to_owned(), 1)).collect(),
            ..LeaderFacts::default()
        }
    }

    /// VMs and hosts of the test restores that start.
    fn starts(w: &World, live: &LeaderFacts, now_ms: u64) -> Vec<(VmKey, String)> {
        let due = due(&w.state, &ProtectionOverview::of(&w.state, now_ms), live, now_ms);
        due.into_iter().map(|due| (due.vm, due.host)).collect()
    }

    /// Runs a test restore that ends at `now`.
    fn tested(w: &mut World, (vm, point): &(VmKey, PointId), now: u64, error: &str) {
        let job = w.create(vm, test_restore(*point, "hv1")).expect("created");
        w.now = now - 2;
        let report = AttemptReport {
            data_safe: true,
            host_clean: true,
            error_code: error.into(),
            ..AttemptReport::default()
        };
        attempt(w, job, report, None);
    }

    #[test]
    fn the_oldest_test_restore_comes_first_and_few_run_at_once_on_different_hosts() {
        let mut w = World::new();
        let all = live(&["hv1", "hv2", "hv3"]);
        let vms: Vec<_> = [(1, "hv1"), (2, "hv1"), (3, "hv2"), (4, "hv3")]
            .map(|(n, h)| backed_up(&mut w, n, h))
            .into();
        assert_eq!(starts(&w, &all, DAY_MS), [], "no group wants it");
        group(&mut w, rule(""));
        tested(&mut w, &vms[0], 2 * DAY_MS, "");
        tested(&mut w, &vms[2], DAY_MS, "");
        tested(&mut w, &vms[3], 3 * DAY_MS, "");
        let at = |n: usize, host: &str| (vms[n].0.clone(), host.to_owned());
        assert_eq!(starts(&w, &all, 4 * DAY_MS), [at(1, "hv1")], "the others have passed");
        assert_eq!(starts(&w, &all, 40 * DAY_MS), [at(1, "hv1"), at(2, "hv2")]);
        let (vm, point) = &vms[1];
        let job = w.create(vm, test_restore(*point, "hv1")).expect("created");
        assert_eq!(starts(&w, &all, 40 * DAY_MS), [at(2, "hv2")], "there is room for one more");
        w.create(&vms[2].0, test_restore(vms[2].1, "hv2")).expect("created");
        assert_eq!(starts(&w, &all, 40 * DAY_MS), []);
        // A VM that cannot be removed blocks its host only.
        let stuck = AttemptReport { data_safe: true, ..AttemptReport::default() };
        attempt(&mut w, job, stuck, None);
        assert_eq!(starts(&w, &all, 40 * DAY_MS), [at(3, "hv3")]);
    }

    #[test]
    fn each_new_point_is_tested_once_if_the_group_asks_for_that() {
        for after_backup in [false, true] {
            let mut w = World::new();
            let all = live(&["hv1", "hv2", "hv3"]);
            let vm = backed_up(&mut w, 1, "hv1");
            group(&mut w, TestRestorePolicy { after_backup, ..rule("") });
            tested(&mut w, &vm, DAY_MS, "");
            assert_eq!(starts(&w, &all, 2 * DAY_MS), []);
            let (job, epoch) = w.leased(&vm.0, "hv1");
            w.commit(job, epoch);
            w.finish(job, epoch, true, None);
            assert_eq!(starts(&w, &all, 2 * DAY_MS).len(), usize::from(after_backup));
        }
    }

    #[test]
    fn a_scheduled_test_is_planned_onto_a_volume_with_room_if_there_is_one() {
        const GIB: u64 = 1 << 30;

        for free_bytes in [50 * GIB, 2 * GIB] {
            let mut leader = TestLeader::new();
            let agents = ["hv1", "hv2", "hv3"].map(|host| leader.attach_agent(host));
            let vm = leader.w.vm(1, "hv1");
            let (backup, epoch) = leader.w.leased(&vm, "hv1");
            let mut proposal = leader.w.proposal(backup, epoch);
            proposal.disks =
                vec![DiskInfo { id: "d".into(), size_bytes: 10 * GIB, slot: "0".into() }];
            proposal.stats.changed_bytes = 10 * GIB;
            leader.w.apply(Change::Commit(Box::new(proposal)));
            leader.w.finish(backup, epoch, true, None);
            group(&mut leader.w, rule(""));

            let actions = leader.dispatch();
            let messages = to_agent(&actions, "hv1");
            assert!(messages.iter().any(|message| matches!(message, agent_down::What::Room(_))));

            let room = |path: &str, free_bytes| rpc::Room {
                path: path.into(),
                free_bytes,
                ..Default::default()
            };
            let volumes = vec![room("V1", GIB), room("V2", free_bytes)];
            leader.agent_sends(
                &agents[0],
                agent_up::What::Room(rpc::RoomAnswer { volumes, ..Default::default() }),
            );
            leader.dispatch();

            let mut jobs = leader.w.state.jobs.iter();
            let (job, test) = jobs.find_map(|job| Some((job, job.test_restore()?))).expect("a job");
            assert_eq!(test.options.disk_places[0].volume, "V2");
            assert!(!job.has_ended(), "an estimate stops no test: {job:?}");
        }
    }

    #[test]
    fn what_failed_is_repeated_after_a_day() {
        let mut w = World::new();
        let all = live(&["hv1", "hv2", "hv3"]);
        let vm = backed_up(&mut w, 1, "hv1");
        group(&mut w, rule(""));
        tested(&mut w, &vm, 2 * DAY_MS, "OUT-N-0025");
        assert_eq!(starts(&w, &all, 3 * DAY_MS - 1), []);
        assert_eq!(starts(&w, &all, 3 * DAY_MS).len(), 1);
        assert_eq!(starts(&w, &all, DAY_MS).len(), 1, "a clock was a day ahead");
        tested(&mut w, &vm, 3 * DAY_MS, "");
        assert_eq!(starts(&w, &all, 33 * DAY_MS - 1), []);
        assert_eq!(starts(&w, &all, 33 * DAY_MS).len(), 1);
    }

    #[test]
    fn nothing_starts_while_a_host_of_the_cluster_is_missing_or_the_vm_is_read_in_full() {
        let mut w = World::new();
        let all = live(&["hv1", "hv2", "hv3", "spare"]);
        w.attach("spare", "elsewhere");
        let (vm, _) = backed_up(&mut w, 1, "hv1");
        let id = group(&mut w, rule(""));
        let without_one = live(&["hv1", "hv2", "spare"]);
        assert_eq!(starts(&w, &without_one, DAY_MS), [], "hv3 is unreachable");
        let policy = BackupPolicy { test_restore: Some(rule("spare")), ..BackupPolicy::default() };
        let edit = Box::new(GroupEdit { policy: Some(policy), ..GroupEdit::default() });
        w.apply(Change::Group(Box::new(GroupChange::Edit { id, edit })));
        assert_eq!(starts(&w, &without_one, DAY_MS), [(vm.clone(), "spare".to_owned())]);
        let full =
            Work::Backup { kind: BackupKind::Full, why: String::new(), point: PointId::random() };
        let job = w.create(&vm, full).expect("created");
        assert_eq!(starts(&w, &all, DAY_MS), []);
        w.apply(Change::Cancel { job, by: "ann".into() });
        assert_eq!(starts(&w, &all, DAY_MS).len(), 1);
        w.apply(Change::RetireHost { host: "spare".into(), by: "ann".into() });
        assert_eq!(starts(&w, &all, DAY_MS), [], "it leaves");
    }

    #[test]
    fn the_test_restore_age_of_a_group_is_that_of_its_worst_vm() {
        let mut w = World::new();
        let vms = [backed_up(&mut w, 1, "hv1"), backed_up(&mut w, 2, "hv1")];
        let id = group(&mut w, TestRestorePolicy { since_ms: 5 * DAY_MS, ..rule("") });
        let oldest = |w: &World| {
            oldest_by_group(&w.state, &ProtectionOverview::of(&w.state, 9 * DAY_MS))[&id]
        };
        assert_eq!(
            oldest(&w),
            5 * DAY_MS,
            "no test restore has passed since the group requires it"
        );
        tested(&mut w, &vms[0], 7 * DAY_MS, "");
        tested(&mut w, &vms[1], 6 * DAY_MS, "");
        assert_eq!(oldest(&w), 6 * DAY_MS);
    }
}
