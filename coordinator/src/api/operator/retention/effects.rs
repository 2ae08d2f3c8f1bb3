//! Tells operators what a command means for retention: how many recovery points expire, and whether the
//! change would survive the loss of all coordinators.

use std::collections::BTreeSet;

use outrider_proto::ids::{GroupId, PointId, VmKey};
use outrider_proto::rpc::RetentionEffect;
use outrider_state::State;
use outrider_state::groups::roster::MembershipIndex;
use outrider_state::retention::policy::{KeepReason, RetentionVerdict};

use crate::api::operator::OperatorService;

impl OperatorService {
    /// Waits for a state backup with all changes so far. If there is none in time, the effect says why.
    pub(crate) async fn made_durable(&self, effect: RetentionEffect) -> RetentionEffect {
        RetentionEffect { not_durable: self.leader.await_durability().await, ..effect }
    }
}

/// What becomes of the points of these VMs after a change.
pub(crate) fn of_vms(before: &State, after: &State, vms: &[VmKey], now: u64) -> RetentionEffect {
    let failed = before.last_run_failed();
    let verdicts = vms
        .iter()
        .flat_map(|vm| before.verdicts(vm, &before.retention_of(vm), failed.contains(vm), now));
    let due: BTreeSet<PointId> =
        verdicts.filter(|(_, it)| *it == RetentionVerdict::Expire).map(|(id, _)| id).collect();
    let already_due = count(after, vms.iter(), |id| due.contains(id), now).expiring;
    RetentionEffect { already_due, ..count(after, vms.iter(), |_| true, now) }
}

/// What becomes of these points in this state.
pub(crate) fn of_points(state: &State, points: &[PointId], now: u64) -> RetentionEffect {
    let points: BTreeSet<&PointId> = points.iter().collect();
    let vms: BTreeSet<&VmKey> =
        points.iter().filter_map(|id| Some(&state.points.get(id)?.vm)).collect();
    count(state, vms.into_iter(), |id| points.contains(id), now)
}

/// What becomes of the points of the VMs whose group, or whose group's time zone, a change of the group
/// `id` has changed.
pub(crate) fn of_group_change(
    before: &State,
    after: &State,
    id: GroupId,
    now: u64,
) -> RetentionEffect {
    if !concerns_retention(before, after, id) {
        return RetentionEffect::default();
    }
    let (old, new) = (MembershipIndex::of(before), MembershipIndex::of(after));
    let changed = after.vms.iter().filter(|(key, vm)| {
        let [from, to] = [old.group_of(key, vm), new.group_of(key, vm)]
            .map(|group| group.map(|(id, group)| (id, group.zone_name())));
        from != to
    });
    of_vms(before, after, &Vec::from_iter(changed.map(|(key, _)| key.clone())), now)
}

/// Whether a change of the group `id` can influence how points are retained or locked.
pub(crate) fn concerns_retention(before: &State, after: &State, id: GroupId) -> bool {
    let [old, new] = [before, after].map(|state| {
        let group = state.groups.get(&id)?;
        let members = (&group.vms, &group.patterns, &group.only, group.rank);
        Some((members, group.zone_name(), group.lock_for_ms))
    });
    old != new
}

fn count<'v>(
    state: &State,
    vms: impl Iterator<Item = &'v VmKey>,
    counts: impl Fn(&PointId) -> bool,
    now: u64,
) -> RetentionEffect {
    let failed = state.last_run_failed();
    let mut effect = RetentionEffect::default();
    for vm in vms {
        let policy = state.retention_of(vm);
        if policy.rule.keeps_all() {
            continue;
        }
        let verdicts = state.verdicts(vm, &policy, failed.contains(vm), now);
        for (_, verdict) in verdicts.iter().filter(|(id, _)| counts(id)) {
            effect.expiring += u64::from(*verdict == RetentionVerdict::Expire);
            effect.expiring_later += u64::from(verdict.is_only(&KeepReason::LastRunFailed));
            effect.former_policy += u64::from(verdict.awaits_acceptance());
        }
    }
    effect
}
