//! Tells operators what a command means for retention: how many recovery points expire, and whether the
//! change would survive the loss of all coordinators.

use std::collections::BTreeSet;

use outrider_api::{ExpiryCount, RetentionEffect};
use outrider_proto::ids::{GroupId, PointId, VmKey};
use outrider_state::State;
use outrider_state::groups::roster::MembershipIndex;
use outrider_state::retention::assignment::RetentionPolicy;
use outrider_state::retention::policy::{KeepReason, RetentionVerdict};

use crate::api::operator::OperatorService;

impl OperatorService {
    /// Waits for a state backup with all changes so far. If there is none in time, the effect says why.
    pub(crate) async fn made_durable(&self, effect: RetentionEffect) -> RetentionEffect {
        let reason = self.leader.await_durability().await;

        RetentionEffect { not_durable: durability_warning(&reason), ..effect }
    }
}

/// `reason` says why no state backup contains a change. It is empty if one does.
pub(crate) fn durability_warning(reason: &str) -> Option<String> {
    (!reason.is_empty()).then(|| {
        format!(
            "the change is in effect, but not yet durable on the storage nodes, so a recovery of \
             the coordinators would lose it: {reason}. See `outrider status`"
        )
    })
}

/// The points of a VM that expire under a policy.
pub(super) fn expiring(
    state: &State,
    vm: &VmKey,
    policy: &RetentionPolicy,
    has_failed: bool,
    now: u64,
) -> BTreeSet<PointId> {
    if policy.rule.keeps_all() {
        return BTreeSet::new();
    }

    let verdicts = state.verdicts(vm, policy, has_failed, now).into_iter();
    verdicts.filter(|(_, it)| *it == RetentionVerdict::Expire).map(|(id, _)| id).collect()
}

/// What `policy` would remove now, if it applied to these VMs.
pub(crate) fn under_policy(
    state: &State,
    vms: &[VmKey],
    policy: &RetentionPolicy,
    now: u64,
) -> ExpiryCount {
    let failed = state.last_run_failed();
    let mut count = ExpiryCount::default();

    for vm in vms {
        let [due, gone] = [&state.retention_of(vm), policy]
            .map(|policy| expiring(state, vm, policy, failed.contains(vm), now));
        count.points += state.points.of(vm).count();
        count.expire += gone.len();
        count.already_due += gone.intersection(&due).count();
    }
    count
}

/// What becomes of the points of these VMs after a change.
pub(crate) fn of_vms(before: &State, after: &State, vms: &[VmKey], now: u64) -> RetentionEffect {
    let failed = before.last_run_failed();
    let due_points =
        |vm: &VmKey| expiring(before, vm, &before.retention_of(vm), failed.contains(vm), now);
    let due: BTreeSet<PointId> = vms.iter().flat_map(due_points).collect();

    let already_due = count(after, vms.iter(), |id| due.contains(id), now).expiring;
    RetentionEffect {
        already_due: already_due.filter(|count| *count > 0),
        ..count(after, vms.iter(), |_| true, now)
    }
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
        return RetentionEffect::NO_EXPIRY;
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
    let [mut expiring, mut expiring_later, mut former_policy] = [0; 3];
    for vm in vms {
        let policy = state.retention_of(vm);
        if policy.rule.keeps_all() {
            continue;
        }
        let verdicts = state.verdicts(vm, &policy, failed.contains(vm), now);
        for (_, verdict) in verdicts.iter().filter(|(id, _)| counts(id)) {
            expiring += u64::from(*verdict == RetentionVerdict::Expire);
            expiring_later += u64::from(verdict.is_only(&KeepReason::LastRunFailed));
            former_policy += u64::from(verdict.awaits_acceptance());
        }
    }

    RetentionEffect {
        expiring: Some(expiring),
        expiring_later: Some(expiring_later),
        former_policy: Some(former_policy),
        ..RetentionEffect::default()
    }
}
