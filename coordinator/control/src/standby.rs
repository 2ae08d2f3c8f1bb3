//! Gives the VMs of a standby policy their standbys, keeps these current, and drives their operations.

pub mod destination;
mod disks;
pub mod downtime;
mod fitness;
mod peers;
pub mod plan;
mod problems;
mod rebuild;
pub mod risks;
mod sides;
mod stalls;
pub mod start_point;
pub mod status;
mod steps;
mod strays;
#[cfg(test)]
mod switch_tests;
pub mod warnings;
pub mod witnesses;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_proto::ids::{GroupId, VmKey};
use outrider_proto::model::HostFeature;
use outrider_proto::rpc::{StandbyOperation as Kind, StandbyPhase, StandbyReports};
use outrider_proto::workload::WorkloadAction;
use outrider_state::groups::roster::MembershipIndex;
use outrider_state::inventory::power::PowerState;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::Work;
use outrider_state::points::Point;
use outrider_state::standby::{
    Operation, Standby, StandbyChange, StandbyPolicy, StandbyReport, Step,
};
use outrider_state::{Change, State};

pub use self::stalls::stranded_switch;
use self::strays::IdleStandbys;
use crate::action::Action;
use crate::context::Context;
use crate::instances::present;
use crate::schedule::LeaderFacts;

const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// After a failed update, unless there is a newer point.
const RETRY_MS: u64 = 5 * 60_000;

/// A standby outlives its host by this, so that the result of its last operation can be read.
const RESULT_MS: u64 = 30_000;

#[derive(Debug, Default)]
pub(crate) struct StandbyController {
    last_review: Option<Duration>,
    /// The last reports of each host, by the key of the original.
    reports: BTreeMap<String, BTreeMap<String, StandbyReport>>,
    /// Hosts whose last reports were not compared with the state yet.
    unread: BTreeSet<String>,
    /// Originals in an unknown power state, with their hosts.
    refreshed: BTreeSet<(VmKey, String)>,
    pub(crate) idle: IdleStandbys,
}

impl StandbyController {
    pub(crate) fn reported(&mut self, host: &str, reports: StandbyReports) {
        self.reports.insert(
            host.to_owned(),
            reports.all.into_iter().map(|it| (it.vm.clone(), it.into())).collect(),
        );
        self.unread.insert(host.to_owned());
    }

    pub(crate) fn tick(&mut self, live: &LeaderFacts, cx: &Context<'_>) -> Vec<Action> {
        let (standbys, unread) = (&cx.state.standbys.vms, std::mem::take(&mut self.unread));
        let reported = standbys.iter().filter(|(_, it)| unread.contains(&it.host));
        let mut changes: Vec<_> =
            reported.filter_map(|(vm, it)| self.news(vm, it, cx.state)).collect();

        changes.extend(
            standbys.iter().filter_map(|(vm, standby)| steps::advance(vm, standby, live, cx)),
        );

        if self.last_review.is_none_or(|last| cx.now.since(last) >= REVIEW_INTERVAL) {
            self.last_review = Some(cx.now.monotonic);
            changes.extend(self.additions(live, cx));
            changes.extend(standbys.iter().filter_map(|(vm, it)| routine(vm, it, live, cx)));
            changes.extend(due_tests(live, cx));
            changes.extend(self.idle.review(cx.state));
        }
        let proposals =
            changes.into_iter().map(|change| Action::propose(Change::Standby(Box::new(change))));
        proposals.chain(self.refresh_originals(live, cx.state)).collect()
    }

    /// A failover makes the power state of the original unknown. Its agent reports all VMs when it attaches again.
    fn refresh_originals(&mut self, live: &LeaderFacts, state: &State) -> Vec<Action> {
        let failed_over = state.standbys.vms.iter().filter(|(_, it)| it.failover.is_some());
        let unknown = failed_over.filter_map(|(vm, _)| {
            Some((
                vm.clone(),
                present(state, vm).filter(|it| it.state == PowerState::Unknown)?.host.clone()?,
            ))
        });
        let before = std::mem::replace(&mut self.refreshed, unknown.collect());
        let hosts = self
            .refreshed
            .difference(&before)
            .map(|(_, host)| host)
            .filter(|it| live.attached.contains_key(*it));
        hosts.cloned().map(Action::CloseAgent).collect()
    }

    fn news(&self, vm: &VmKey, standby: &Standby, state: &State) -> Option<StandbyChange> {
        let report =
            report_of(self.reports.get(&standby.host)?, vm, state).cloned().unwrap_or_default();
        let step = standby.operation.as_ref().and_then(|it| it.steps.front());
        // The job of that step brings the same report, and its end waits for the inventory.
        let is_early = step == Some(&Step::Deactivate) && state.overtakes_inventory(vm, &report);
        (standby.is_news(&report) && !is_early).then(|| StandbyChange::Report {
            vm: vm.clone(),
            host: standby.host.clone(),
            report,
        })
    }

    /// A host may have the standby from before a recovery, so all attached hosts report first.
    fn additions(&self, live: &LeaderFacts, cx: &Context<'_>) -> Vec<StandbyChange> {
        let state = cx.state;
        let mut load: BTreeMap<&String, usize> = BTreeMap::new();
        state.standbys.vms.values().for_each(|it| *load.entry(&it.host).or_default() += 1);
        let mut changes = Vec::new();
        for (key, vm, policy) in without_standby(state) {
            // A standby that takes over is in the inventory before its host reports the failover.
            let may_be_it = |it: &Standby| {
                let starts = it.operation.iter().any(|it| it.steps.contains(&Step::Activate));
                it.name == vm.name
                    && Some(&it.host) == vm.host.as_ref()
                    && (starts || cx.now.unix_ms.abs_diff(vm.first_seen_ms) < RETRY_MS)
                    && it.failover.is_none()
            };
            if state.standbys.vms.values().any(may_be_it) {
                continue;
            }
            let hosts =
                suitable_hosts(state, key, vm, policy).filter(|it| live.attached.contains_key(*it));
            let ranks = hosts.map(|host| {
                Some((
                    report_of(self.reports.get(host)?, key, state).is_none(),
                    load.get(host).copied(),
                    host,
                ))
            });
            // An original that was failed over gets only the standby that has taken its place.
            if let Some((is_new, _, host)) = ranks.min().flatten()
                && (!is_new || state.listed_instance(key) == key)
            {
                *load.entry(host).or_default() += 1;
                changes.push(StandbyChange::Add { vm: key.clone(), host: host.clone() });
            }
        }
        changes
    }
}

/// A host keeps its record under the instance for which it has made the standby.
fn report_of<'r>(
    reports: &'r BTreeMap<String, StandbyReport>,
    vm: &VmKey,
    state: &State,
) -> Option<&'r StandbyReport> {
    let recorded = state.standbys.vms.get(vm).map(|standby| standby.report.vm.clone());
    let instances = state.workloads.instances(vm).iter().rev();
    let free = instances.filter(|key| *key == vm || !state.standbys.vms.contains_key(*key));
    recorded.into_iter().chain(free.map(ToString::to_string)).find_map(|key| reports.get(&key))
}

/// The VMs for which a policy asks for a standby that they do not have.
pub fn without_standby(state: &State) -> Vec<(&VmKey, &Vm, &StandbyPolicy)> {
    if state.standbys.policies.is_empty() {
        return Vec::new();
    }
    let roster = MembershipIndex::of(state);
    let vms = state.vms.iter().filter(|(key, vm)| {
        let is_present = vm.gone_since_ms.is_none()
            && vm.host.as_ref().is_some_and(|host| state.hosts.contains_key(host));
        is_present && state.kind_of(key).supports(WorkloadAction::Standby)
    });
    let covered = vms.filter_map(|(key, vm)| {
        let (current, listed) = state.vms.get_key_value(state.listed_instance(key))?;
        Some((key, vm, state.standbys.policies.get(&roster.group_of(current, listed)?.0)?))
    });
    // A restore names its VM only at its end.
    let is_being_restored = |vm: &Vm| {
        state.jobs.restores().any(|job| match &job.work {
            Work::Restore(it) => it.name == vm.name && Some(&it.host) == vm.host.as_ref(),
            _ => false,
        })
    };
    let lacking = covered.filter(|(key, ..)| state.standbys.of(key).is_none());
    lacking.filter(|(key, vm, _)| !state.is_restored_copy(key) && !is_being_restored(vm)).collect()
}

/// The members of a group to which its policy gives no standby, by name, with the reasons.
pub fn uncovered(state: &State, group: GroupId) -> Vec<(String, String)> {
    let explain = |key: &VmKey| {
        let vm = state.vms.get(key).filter(|vm| !key.is_log() && vm.gone_since_ms.is_none())?;
        let kind = state.kind_of(key);
        let why = if !kind.supports(WorkloadAction::Standby) {
            format!("a {} can have no standby: restore it separately", kind.profile().noun)
        } else if state.is_restored_copy(key) && state.standbys.of(key).is_none() {
            "a restored copy gets a standby only if you add it to the group by name".to_owned()
        } else {
            return None;
        };
        Some((vm.name.clone(), why))
    };
    state.members(group).iter().filter_map(explain).collect()
}

/// A failback could not convert the VM back, so both sides need the same hypervisor.
fn suitable_hosts<'s>(
    state: &'s State,
    key: &VmKey,
    vm: &'s Vm,
    policy: &'s StandbyPolicy,
) -> impl Iterator<Item = &'s String> {
    let own = vm.host.as_ref().and_then(|it| state.hosts.get(it)).map(|it| &it.hypervisor);
    // A former instance that has returned must not share the record of the current one's standby.
    let taken = state.standby_of_job(key).map(|(_, standby)| &standby.host);
    policy.hosts.iter().filter(move |name| Some(*name) != taken).filter(move |name| {
        let host = state
            .hosts
            .get(*name)
            .filter(|it| it.draining.is_none() && it.supports(HostFeature::Standbys));
        vm.host.as_ref() != Some(*name) && host.is_some_and(|it| Some(&it.hypervisor) == own)
    })
}

/// The point that an update writes. A standby goes back only from an unusual change: it may be the
/// last copy of a point that was damaged or deleted.
pub(crate) fn wanted_point<'s>(
    state: &'s State,
    vm: &VmKey,
    standby: &Standby,
) -> Option<&'s Point> {
    let held = state.standby_point(standby);
    let is_undone = held.is_some_and(|it| it.vm != *vm);
    let is_sound = |point: &&Point| state.suspicion(point).is_none() && !state.is_tainted(point);
    // A slow rise is noticed some points after it began.
    if let Some((clean, change)) = state.unusual_change_of(vm) {
        // It has run since, and was failed back.
        if !is_undone && held.is_some_and(|it| it.committed_ms > change.noticed_ms) {
            return held;
        }
        // Its own disks are intact, even if the point is damaged in storage.
        let candidates = state.back_to_intact(clean);
        let is_candidate = |point: &&Point| candidates.iter().any(|other| other.id == point.id);
        if let Some(held) = held.filter(is_candidate).filter(is_sound) {
            return Some(held);
        }

        let clean = state.last_intact(clean);
        let is_last_copy = held.is_none() && !state.is_ahead_of_standby(clean, standby);
        return Some(clean).filter(|it| !is_last_copy && is_sound(it)).or(held);
    }
    let latest = state.latest(vm).and_then(|latest| unless_tainted(state, latest));
    let latest = latest.filter(|point| is_sound(point) && state.unassessed_point(vm).is_none());
    latest
        .filter(|it| is_undone || state.is_ahead_of_standby(it, standby))
        .or(held.filter(|_| !is_undone))
}

/// The point that takes the place of a standby's changed data.
fn resync_point<'s>(state: &'s State, vm: &VmKey, standby: &Standby) -> Option<&'s Point> {
    let clean = state.unusual_change_of(vm).map(|(point, _)| state.last_intact(point));
    let best = clean.or(state.latest(vm)).and_then(|point| unless_tainted(state, point));

    best.or(state.standby_point(standby))
}

/// The point itself, or the last clean one if it has or follows a finding.
fn unless_tainted<'s>(state: &'s State, point: &'s Point) -> Option<&'s Point> {
    if !state.is_tainted(point) {
        return Some(point);
    }

    state.last_clean_point(&point.vm, u64::MAX).ok().map(|clean| clean.point)
}

fn routine(
    vm: &VmKey,
    standby: &Standby,
    live: &LeaderFacts,
    cx: &Context<'_>,
) -> Option<StandbyChange> {
    let (state, now_ms, phase) = (cx.state, cx.now.unix_ms, standby.report.phase());
    let is_over = match &standby.failover {
        Some(failover) => failover.is_permanent && !state.vms.contains_key(vm),
        None => {
            !state.hosts.contains_key(&standby.host)
                && standby
                    .last_operation
                    .iter()
                    .all(|it| now_ms.abs_diff(it.ended_unix_ms) > RESULT_MS)
        }
    };
    if is_over && standby.operation.is_none() {
        return Some(StandbyChange::Forget(vm.clone()));
    }
    if standby.operation.is_some() {
        return None;
    }
    let begin = |kind| {
        let operation =
            Operation { is_automatic: true, ..Operation::new(cx.ids.job(), kind, None) };
        Some(StandbyChange::begin(vec![(vm.clone(), operation)], cx.state))
    };
    let fence = |host: &String| {
        let has_failed = standby.last_update.as_ref().is_some_and(|it| {
            it.operation() == Kind::Fencing && now_ms.abs_diff(it.ended_unix_ms) < RETRY_MS
        });
        (live.attached.contains_key(host) && !has_failed).then(|| begin(Kind::Fencing))?
    };
    if let Some(failover) = &standby.failover {
        return fence(match failover.is_unannounced {
            true => &standby.host,
            false => plan::host_of(state, vm).filter(|_| !failover.is_fenced)?,
        });
    }
    let lost = standby.lost_original.as_ref().filter(|it| *it != vm && standby.to_verify.is_none());
    if let Some(fencing) = lost.and_then(|it| fence(plan::host_of(state, it)?)) {
        return Some(fencing);
    }
    if !live.attached.contains_key(&standby.host) {
        return None;
    }
    if standby.to_verify.is_some() {
        return begin(Kind::Verify);
    }
    // Until the original has started after an undo, the standby is the side that ran last.
    let is_undone = state.standby_point(standby).is_some_and(|point| point.vm != *vm);
    if is_undone && standby.interrupted_ms.is_some() && !sides::is_running(state, vm) {
        return None;
    }
    // The next instance had a standby of its own before it took the workload over.
    let heir = Some(state.listed_instance(vm)).filter(|heir| *heir != vm);
    if heir.and_then(|heir| state.standbys.vms.get(heir)).is_some_and(Standby::is_ready)
        && standby.is_ready()
        && standby.last_operation.as_ref().is_none_or(|last| last.failure.is_empty())
    {
        return begin(Kind::Remove);
    }
    state.standby_policy(vm).filter(|_| phase != StandbyPhase::Changed)?;
    let is_due = |point: &Point| match &standby.last_update {
        None => true,
        Some(last) if last.failure.is_empty() => {
            point.id.to_string() != standby.report.point_id
                || state.jobs.active(vm).is_none()
                    && is_record_outdated(vm, standby, point, live, cx)
        }
        Some(last) => {
            now_ms.abs_diff(last.ended_unix_ms) >= RETRY_MS
                || (last.ended_unix_ms..now_ms).contains(&point.committed_ms)
        }
    };
    wanted_point(state, vm, standby).is_some_and(is_due).then(|| begin(Kind::Update))?
}

/// A failover without coordinators relies on what the host has recorded of the original, and the
/// host learns that only with an update.
fn is_record_outdated(
    vm: &VmKey,
    standby: &Standby,
    held: &Point,
    live: &LeaderFacts,
    cx: &Context<'_>,
) -> bool {
    let (state, report) = (cx.state, &standby.report);

    report.is_dormant != plan::is_recorded_as_dormant(cx, live, vm, standby)
        || report.name != standby.name
        || report.is_discarded != state.is_rolled_back(vm, held)
}

/// When the test of a standby is due, all idle ones of its group are tested with it.
fn due_tests(live: &LeaderFacts, cx: &Context<'_>) -> Vec<StandbyChange> {
    let (state, mut groups) = (cx.state, BTreeMap::<_, Vec<_>>::new());
    for (vm, standby) in &state.standbys.vms {
        if let Some((group, _)) =
            state.group_of(vm).filter(|_| live.attached.contains_key(&standby.host))
        {
            groups.entry(group).or_default().push((vm, standby));
        }
    }
    let test = |(group, mut members): (GroupId, Vec<(&VmKey, &Standby)>)| {
        let policy = state.standbys.policies.get(&group).filter(|it| it.test_every_ms > 0)?;
        let is_awaited = |it: &Standby| {
            let is_new = it.report.phase() == StandbyPhase::Empty;
            it.operation.as_ref().is_some_and(|running| is_new || running.kind == Kind::Test)
        };
        if members.iter().any(|(_, it)| is_awaited(it)) {
            return None;
        }
        members.retain(|(vm, it)| {
            it.is_ready() && it.operation.is_none() && routine(vm, it, live, cx).is_none()
        });
        let age =
            |it: &Standby| Some(cx.now.unix_ms.abs_diff(it.last_test.as_ref()?.ended_unix_ms));
        members.iter().find(|(_, it)| age(it).is_none_or(|age| age >= policy.test_every_ms))?;
        let new =
            Operation { is_automatic: true, ..Operation::new(cx.ids.job(), Kind::Test, None) };
        let each = members.into_iter().map(|(vm, _)| {
            (vm.clone(), Operation { order: plan::start_order(state, vm), ..new.clone() })
        });
        Some(StandbyChange::begin(each.collect(), state))
    };
    groups.into_iter().filter_map(test).collect()
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::JobId;
    use outrider_state::testing::World;

    use super::*;

    #[test]
    fn a_vm_that_is_off_starts_with_its_group_only_if_it_went_down_with_it() {
        let mut w = World::new();
        let vms = [1, 2, 3].map(|number| w.vm(number, "hv1"));
        for vm in vms.clone() {
            w.apply(Change::Standby(Box::new(StandbyChange::Add { vm, host: "hv2".into() })));
        }
        let mut turn_off = |at: usize, after_minutes: u64| {
            w.now += after_minutes * 60_000;
            let mut seen = outrider_state::testing::sighting(&vms[at], "vm");
            seen.state = "off".into();
            w.apply(Change::VmSeen(seen.into()));
            let state = &w.state;
            let attached = [("hv1".to_owned(), 1)].into();
            let live = LeaderFacts { attached, ..LeaderFacts::default() };
            vms.each_ref().map(|vm| plan::is_dormant(state, &live, vm, &state.standbys.vms[vm]))
        };
        assert_eq!(turn_off(0, 1), [true, false, false]);
        assert_eq!(turn_off(1, 60), [true, true, false]);
        assert_eq!(turn_off(2, 1), [true, false, false]);
    }

    #[test]
    fn an_undo_ends_the_failover_after_the_last_event_about_its_vm() {
        let mut w = World::new();
        let (vm, active) = (w.vm(1, "hv1"), w.vm(2, "hv2"));
        let report = |revision, phase: StandbyPhase| StandbyReport {
            vm: vm.to_string(),
            id: "record".into(),
            revision,
            phase: phase.into(),
            guid: active.guid.to_string(),
            ..StandbyReport::default()
        };
        w.apply(Change::Standby(Box::new(StandbyChange::Add {
            vm: vm.clone(),
            host: "hv2".into(),
        })));
        let mut controller = StandbyController::default();
        let mut survey = |report: StandbyReport, state: &State| {
            controller.reported("hv2", StandbyReports { all: vec![report.into()] });
            controller
                .news(&vm, &state.standbys.vms[&vm], state)
                .map(|it| Change::Standby(Box::new(it)))
        };
        w.apply(survey(report(1, StandbyPhase::FailedOver), &w.state).expect("it begins"));

        let undo = Operation::new(JobId::random(), Kind::Undo, None);
        w.state.standbys.vms[&vm].operation =
            Some(Operation { steps: [Step::Deactivate].into(), ..undo });
        assert_eq!(survey(report(2, StandbyPhase::Changed), &w.state), None);
        w.apply(Change::VmGone { vm: active.clone() });
        w.apply(survey(report(2, StandbyPhase::Changed), &w.state).expect("it ends"));
        assert_eq!(Vec::from_iter(w.state.vms.keys()), [&vm]);
    }
}
