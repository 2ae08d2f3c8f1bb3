//! Adds, changes, runs and removes copy policies, and estimates what they cost.

use std::collections::BTreeSet;

use outrider_api as api;
use outrider_proto::ids::{GroupId, PointId, TargetId};
use outrider_proto::target::Usage;
use outrider_proto::time::DAY_MS;
use outrider_settings::target::{CopyPolicyChanges, CopySelection};
use outrider_state::State;
use outrider_state::facts::RunStats;
use outrider_state::offsite::{
    CopyPolicy, CopyPolicySettings, OffsiteRefusal, Target, TargetChange, UnqueuedPoints,
};
use outrider_state::points::Point;
use tonic::Status;

use super::settings::{invalid, timed_rules};
use super::{applied, losses, refusal, shown, view};
use crate::api::facts;
use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, names};

const DEFAULT_ALARM_AFTER_MS: u64 = DAY_MS;
const DEFAULT_HOLD_MS: u64 = 14 * DAY_MS;
/// Number of days from whose backups the daily cost is estimated.
const ESTIMATE_DAYS: u64 = 7;

/// The name of a copy policy, with the target that has it or is to get it.
pub(in crate::api::operator) struct NamedPolicy {
    pub(super) name: String,
    pub(super) target_id: TargetId,
    pub(super) target: Target,
}

/// New settings of a copy policy that have passed all checks.
pub(in crate::api::operator) struct PlannedPolicy {
    change: TargetChange,
    /// The identity of the request, if it needs a second operator.
    pub(in crate::api::operator) approval: Option<String>,
    pub(in crate::api::operator) after: State,
}

impl NamedPolicy {
    /// A policy that this target is to get.
    pub(in crate::api::operator) fn new(
        state: &State,
        name: String,
        target: &str,
    ) -> Result<Self, Status> {
        if target.is_empty() {
            return Err(invalid("a new copy policy needs its `target`"));
        }
        if state.offsite.find_policy(&name).is_some() {
            return Err(refusal(OffsiteRefusal::PolicyExists(name)));
        }

        let target = names::target_spelling(state, target).map_err(named)?;
        match state.offsite.find(&target) {
            Some((target_id, target)) => Ok(Self { name, target_id, target: target.clone() }),
            None => Err(refusal(OffsiteRefusal::UnknownTarget(target))),
        }
    }

    pub(in crate::api::operator) fn find(state: &State, name: &str) -> Result<Self, Status> {
        let name = names::copy_policy_spelling(state, name).map_err(named)?;
        let Some((target_id, target, _)) = state.offsite.find_policy(&name) else {
            return Err(refusal(OffsiteRefusal::UnknownPolicy(name)));
        };

        Ok(Self { name, target_id, target: target.clone() })
    }

    pub(in crate::api::operator) fn plan(
        &self,
        before: &State,
        changes: CopyPolicyChanges,
        now: u64,
    ) -> Result<PlannedPolicy, Status> {
        let Self { name, target_id: id, target } = self;
        let old = target.policies.get(name).map(|policy| &policy.settings);
        let mut base = old.cloned().map_or_else(|| new(name), Ok)?;
        if let Some(group) = &changes.group {
            base.group = find_group(before, target, group)?;
        }
        let settings = changed(base, changes, target, now)?;
        let approval = old.filter(|old| is_weaker(&settings, old, before)).map(|_| {
            let undated = CopyPolicySettings { from_ms: 0, ..settings.clone() };
            format!("change copy policy {name:?} to {undated:?}")
        });

        let next_run_ms = next_run(&settings, target, now)?;
        let set = |points| {
            let (name, settings) = (name.clone(), settings.clone());
            TargetChange::SetPolicy { name, settings, next_run_ms, points }
        };
        let unqueued = applied(before.clone(), set(Vec::new()).of(*id), now)?.unqueued_points();
        let change = set(unqueued_of(&unqueued, *id, name));

        let after = applied(before.clone(), change.clone().of(*id), now)?;
        Ok(PlannedPolicy { change, approval, after })
    }

    /// The number of copies that expire in `after`, and do not in `before`.
    pub(in crate::api::operator) fn newly_expiring(&self, before: &State, after: &State) -> usize {
        let Some(planned) = after.offsite.targets.get(&self.target_id) else { return 0 };

        expired_copies(after, planned).difference(&expired_copies(before, &self.target)).count()
    }
}

impl OperatorService {
    pub async fn add_copy_policy(
        &self,
        request: api::NewCopyPolicy,
    ) -> Result<api::CopyPolicyChange, Status> {
        let api::NewCopyPolicy { name, target, group, settings: mut changes, dry_run } = request;
        let policy = self.read(|state| NamedPolicy::new(state, name, &target))?;

        changes.group.get_or_insert(group);
        self.set_copy_policy(&policy, changes, dry_run).await
    }

    pub async fn edit_copy_policy(
        &self,
        name: &str,
        changes: CopyPolicyChanges,
        dry_run: bool,
    ) -> Result<api::CopyPolicyChange, Status> {
        let policy = self.read(|state| NamedPolicy::find(state, name))?;

        self.set_copy_policy(&policy, changes, dry_run).await
    }

    pub async fn remove_copy_policy(
        &self,
        name: &str,
        dry_run: bool,
    ) -> Result<api::CopyPolicyChange, Status> {
        let before = self.read(State::clone);
        let NamedPolicy { name, target_id, target } = NamedPolicy::find(&before, name)?;
        let change = TargetChange::RemovePolicy { name: name.clone() };
        let after = self.preview(target_id, &change)?;
        let copy_loss = losses::between(&before, &after);
        facts::decide(|facts| {
            shown::policy_removal(facts, &before, &target, &name);
            losses::state_facts(facts, &before, &change.clone().of(target_id), &copy_loss);
        })?;

        let approval = format!("remove copy policy {name:?}");
        if !dry_run {
            self.change(target_id, change, Some(&approval)).await?;
        }

        let expiring = |repository| after.expired_copies(&target, repository, |_| false).len();
        let expiring = target.repositories.values().map(expiring).sum();
        Ok(api::CopyPolicyChange {
            needs_approval: dry_run && self.awaits_approval(Some(&approval)),
            ..answer(&before, &target, &name, expiring, copy_loss, self.now())
        })
    }

    async fn set_copy_policy(
        &self,
        policy: &NamedPolicy,
        changes: CopyPolicyChanges,
        dry_run: bool,
    ) -> Result<api::CopyPolicyChange, Status> {
        let NamedPolicy { name, target_id: id, target } = policy;
        let before = self.read(State::clone);
        let now = self.now();
        let may_reduce_protection = changes.reduce_protection;

        let PlannedPolicy { change, approval, after } = policy.plan(&before, changes, now)?;
        let copy_loss = losses::between(&before, &after);
        let planned = NamedPolicy::find(&after, name)?.target;
        let expiring = expired_copies(&after, &planned);
        let newly_expiring = policy.newly_expiring(&before, &after);
        facts::decide(|facts| {
            shown::stored_policy(facts, &before, target, name);
            shown::planned_policy(facts, &after, &planned, name, newly_expiring);
            losses::state_facts(facts, &before, &change.clone().of(*id), &copy_loss);
        })?;

        if !dry_run {
            api::check_losses(&api::describe_losses(&copy_loss), may_reduce_protection)?;
            self.change(*id, change, approval.as_deref()).await?;
        }

        Ok(api::CopyPolicyChange {
            newly_expiring: newly_expiring as u64,
            needs_approval: dry_run && self.awaits_approval(approval.as_deref()),
            ..answer(&after, &planned, name, expiring.len(), copy_loss, now)
        })
    }

    /// Makes all queues due, with all that the policies ask for and the latest point of each VM.
    pub(super) async fn run_policies(&self, id: TargetId, target: &Target) -> Result<(), Status> {
        if target.policies.is_empty() {
            return Err(Status::failed_precondition(
                "the target has no copy policy; add one with `outrider target policy add`",
            ));
        }
        let state = self.read(State::clone);
        if state.orphaned_policies(target).len() == target.policies.len() {
            return Err(Status::failed_precondition(
                "the protection groups of the target's copy policies were deleted; name others with `outrider target policy edit NAME --group GROUP`",
            ));
        }
        // Any disk may be connected by now. Those that have a point do not get it again.
        let only = target.repositories.keys().next().filter(|_| !target.settings.has_disks());
        let repository = only.cloned().unwrap_or_default();
        let unqueued = state.unqueued_points();
        for (name, mut points) in state.uncopied_latest(target, &repository) {
            points.extend(unqueued_of(&unqueued, id, &name));
            self.propose(TargetChange::RunPolicy { name, points, next_run_ms: None }.of(id))
                .await?;
        }
        Ok(())
    }
}

/// `target` has the policy.
fn answer(
    state: &State,
    target: &Target,
    name: &str,
    expiring: usize,
    copy_loss: api::CopyLoss,
    now: u64,
) -> api::CopyPolicyChange {
    let policy = &target.policies[name];

    api::CopyPolicyChange {
        policy: Some(view::policy(state, target, name, policy)),
        expiring: expiring as u64,
        first_copy: Some(estimate_queue(state, target, policy).into()),
        daily: Some(estimate_day(state, policy.settings.group, now).into()),
        copy_loss: Some(copy_loss),
        ..api::CopyPolicyChange::default()
    }
}

/// The copies that no policy keeps, each with the identity of its repository.
fn expired_copies(state: &State, target: &Target) -> BTreeSet<(String, PointId)> {
    let mut expired = BTreeSet::new();
    for (identity, repository) in &target.repositories {
        let ids = state.expired_copies(target, repository, |_| true);
        expired.extend(ids.into_iter().map(|id| (identity.clone(), id)));
    }
    expired
}

fn new(name: &str) -> Result<CopyPolicySettings, Status> {
    names::check_name("copy policy", name).map_err(named)?;
    Ok(CopyPolicySettings {
        alarm_after_ms: DEFAULT_ALARM_AFTER_MS,
        hold_for_ms: DEFAULT_HOLD_MS,
        ..CopyPolicySettings::default()
    })
}

fn find_group(state: &State, target: &Target, group: &str) -> Result<Option<GroupId>, Status> {
    match (group, target.settings.pulls()) {
        ("", true) => Ok(None),
        ("", false) => Err(invalid("name the protection group whose points are copied: --group")),
        (_, true) => Err(invalid(
            "the target holds the points of another fabric, so its policies have no group",
        )),
        (group, false) => names::group(state, group).map(Some).map_err(named),
    }
}

fn changed(
    old: CopyPolicySettings,
    changes: CopyPolicyChanges,
    target: &Target,
    now: u64,
) -> Result<CopyPolicySettings, Status> {
    let schedule =
        changes.schedule.map_or_else(|| old.schedule.clone(), |rules| timed_rules(&rules));
    let settings = CopyPolicySettings {
        group: old.group,
        from_ms: if schedule == old.schedule { old.from_ms } else { now },
        schedule,
        select: changes.select.unwrap_or(old.select),
        keep: changes.keep.map_or(old.keep, |keep| keep.applied_to(old.keep)),
        alarm_after_ms: changes.alarm_after_ms.unwrap_or(old.alarm_after_ms),
        hold_for_ms: changes.hold_for_ms.unwrap_or(old.hold_for_ms),
    };
    if target.settings.reader().is_some() && !settings.keep.keeps_all() {
        return Err(invalid(
            "the fabric that pulls decides what it keeps; set retention in its own policy",
        ));
    }
    if target.settings.pulls()
        && (!settings.schedule.is_empty() || settings.select != CopySelection::All)
    {
        return Err(invalid(
            "the other fabric's policy has the schedule and the selection; this one has only retention",
        ));
    }
    Ok(settings)
}

/// Whether fewer points may reach the target or stay there. Schedules cannot be compared.
fn is_weaker(new: &CopyPolicySettings, old: &CopyPolicySettings, state: &State) -> bool {
    new.keep.keeps_less_than(old.keep)
        || new.group != old.group && old.group.is_some_and(|id| state.groups.contains_key(&id))
        || new.hold_for_ms < old.hold_for_ms
        || new.select != old.select && new.select == CopySelection::Latest
        || new.schedule != old.schedule && !new.schedule.is_empty()
}

fn next_run(
    settings: &CopyPolicySettings,
    target: &Target,
    now: u64,
) -> Result<Option<u64>, Status> {
    if settings.schedule.is_empty() {
        return Ok(None);
    }
    let calendar = settings.calendar(&target.settings).map_err(invalid)?;
    // Points in the queue are exempt from retention until the next run.
    if !calendar.repeats() {
        return Err(invalid(
            "the schedule of a copy policy has to repeat; `outrider target copy` starts a single run",
        ));
    }
    calendar.check(now).map_err(invalid)?;
    Ok(calendar.next(now).map(|run| run.at_ms))
}

fn unqueued_of(unqueued: &[UnqueuedPoints], target: TargetId, policy: &str) -> Vec<PointId> {
    let own = unqueued.iter().find(|own| own.target == target && own.policy == policy);
    own.map(|own| own.points.clone()).unwrap_or_default()
}

/// A VM's first copy takes what its backups have sent, but not more than its disks hold. A later one
/// takes what its own backup has sent.
fn estimate_queue(state: &State, target: &Target, policy: &CopyPolicy) -> Usage {
    let of_vm = |vm| {
        let history = state.history(&vm);
        let (mut usage, mut uncopied_bytes) = (Usage::default(), 0_u64);
        for (index, point) in history.iter().enumerate() {
            let stats = &point.stats;
            // The backups before the oldest point are unknown.
            let new_bytes = if index == 0 && point.parent.is_some() {
                stats.disk_bytes
            } else if index == 0 || point.parent.is_some() {
                sealed_bytes(stats)
            } else {
                // What a later full backup found stored is of the VM's own points.
                stats.sent_bytes
            };
            uncopied_bytes =
                uncopied_bytes.saturating_add(new_bytes).min(stats.disk_bytes.max(new_bytes));
            if target.copies_of(point.id).next().is_some() {
                uncopied_bytes = 0;
            } else if policy.queue.contains_key(&point.id) {
                usage = usage + Usage::estimate_copy(std::mem::take(&mut uncopied_bytes));
            }
        }
        usage
    };
    let vms = policy.settings.group.map(|group| state.members(group)).unwrap_or_default();
    vms.into_iter().map(of_vm).fold(Usage::default(), |sum, usage| sum + usage)
}

/// The average of the incremental backups that the group still has from the last days.
fn estimate_day(state: &State, group: Option<GroupId>, now: u64) -> Usage {
    let vms = group.map(|group| state.members(group)).unwrap_or_default();
    let is_recent =
        |p: &&Point| p.parent.is_some() && now.saturating_sub(p.taken_ms) < ESTIMATE_DAYS * DAY_MS;
    let recent: Vec<&Point> =
        vms.iter().flat_map(|vm| state.points.of(vm)).filter(is_recent).collect();
    let days = recent
        .iter()
        .map(|p| now.saturating_sub(p.taken_ms).div_ceil(DAY_MS))
        .max()
        .unwrap_or(0)
        .max(1);
    let sum = recent
        .iter()
        .fold(Usage::default(), |sum, p| sum + Usage::estimate_copy(sealed_bytes(&p.stats)));
    let Usage { writes, reads, lists, deletes, sent_bytes, received_bytes } = sum;
    let [writes, reads, lists, deletes, sent_bytes, received_bytes] =
        [writes, reads, lists, deletes, sent_bytes, received_bytes]
            .map(|count| count.div_ceil(days));
    Usage { writes, reads, lists, deletes, sent_bytes, received_bytes }
}

/// The size of all that a backup has read. The fabric may have had some of it from VMs that are not
/// copied; that part is taken to compress like the rest.
fn sealed_bytes(stats: &RunStats) -> u64 {
    let known_bytes = stats.known_bytes + stats.patch_saved_bytes;
    let new_bytes = stats.read_bytes.saturating_sub(stats.zero_bytes + known_bytes);
    let percent = stats.sent_bytes.saturating_mul(100).checked_div(new_bytes).unwrap_or(100);
    // An attempt that was interrupted may not have reported what it read.
    let unreported_bytes = if stats.adopted_pages > 0 {
        stats.changed_bytes.saturating_sub(stats.read_bytes)
    } else {
        0
    };
    let stored_bytes = known_bytes.saturating_add(unreported_bytes);
    stats.sent_bytes.saturating_add(stored_bytes / 100 * percent.min(100))
}
