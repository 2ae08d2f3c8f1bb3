//! Adds, changes, runs and removes copy policies, and estimates what they cost.

use outrider_api::copy_loss::{check_losses, describe_losses};
use outrider_proto::ids::{GroupId, PointId, TargetId};
use outrider_proto::rpc;
use outrider_proto::target::Usage;
use outrider_proto::time::DAY_MS;
use outrider_settings::target::CopySelection;
use outrider_state::State;
use outrider_state::facts::RunStats;
use outrider_state::offsite::{
    CopyPolicy, CopyPolicySettings, OffsiteRefusal, Target, TargetChange, UnqueuedPoints,
};
use outrider_state::points::Point;
use tonic::Status;

use super::settings::{invalid, timed_rules};
use super::{losses, refusal, view};
use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, names};

const DEFAULT_ALARM_AFTER_MS: u64 = DAY_MS;
const DEFAULT_HOLD_MS: u64 = 14 * DAY_MS;
/// Number of days from whose backups the daily cost is estimated.
const ESTIMATE_DAYS: u64 = 7;

impl OperatorService {
    pub async fn change_copy_policy(
        &self,
        r: rpc::ChangeCopyPolicyRequest,
    ) -> Result<rpc::ChangeCopyPolicyReply, Status> {
        let (before, now) = (self.read(State::clone), self.now());
        // Only a new policy names its target.
        let name = if r.target.is_empty() {
            names::copy_policy_spelling(&before, &r.policy).map_err(named)?
        } else {
            r.policy
        };
        let (id, target, old) = match (before.offsite.find_policy(&name), r.target.is_empty()) {
            (Some((id, target, policy)), true) => (id, target.clone(), Some(policy)),
            (None, true) => return Err(refusal(OffsiteRefusal::UnknownPolicy(name))),
            (Some(_), false) => return Err(refusal(OffsiteRefusal::PolicyExists(name))),
            (None, false) => self.target(&r.target).map(|(id, target)| (id, target, None))?,
        };
        let may_reduce_protection =
            r.remove || r.changes.as_ref().is_some_and(|changes| changes.reduce_protection);
        let (change, what) = if r.remove {
            (
                TargetChange::RemovePolicy { name: name.clone() },
                Some(format!("remove copy policy {name:?}")),
            )
        } else {
            let changes = r.changes.unwrap_or_default();
            let mut base = old.map_or_else(|| new(&name), |p| Ok(p.settings.clone()))?;
            if let Some(group) = changes.group.as_ref().or(old.is_none().then_some(&r.group)) {
                base.group = find_group(&before, &target, group)?;
            }
            let settings = changed(base, changes, &target, now)?;
            let is_weaker = old.is_some_and(|old| is_weaker(&settings, &old.settings, &before));
            let what = format!(
                "change copy policy {name:?} to {:?}",
                CopyPolicySettings { from_ms: 0, ..settings.clone() }
            );
            let next_run_ms = next_run(&settings, &target, now)?;
            let set = |points| {
                let (name, settings) = (name.clone(), settings.clone());
                TargetChange::SetPolicy { name, settings, next_run_ms, points }
            };
            let unqueued = self.preview(id, &set(Vec::new()))?.unqueued_points();
            (set(unqueued_of(&unqueued, id, &name)), is_weaker.then_some(what))
        };
        let after = self.preview(id, &change)?;
        let copy_loss = losses::between(&before, &after);
        if !r.dry_run {
            check_losses(&describe_losses(&copy_loss), may_reduce_protection)?;
            self.change(id, change, what.as_deref()).await?;
        }
        let state = if r.remove { &before } else { &after };
        let (_, target, policy) = state
            .offsite
            .find_policy(&name)
            .ok_or_else(|| Status::internal("the policy is gone"))?;
        let expiring =
            |repository| after.expired_copies(target, repository, |_| !r.remove).len() as u64;
        Ok(rpc::ChangeCopyPolicyReply {
            policy: Some(view::policy(state, target, &name, policy)),
            expiring: target.repositories.values().map(expiring).sum(),
            first_copy: Some(estimate_queue(state, target, policy).into()),
            daily: Some(estimate_day(state, policy.settings.group, now).into()),
            copy_loss: Some(copy_loss),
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
    changes: rpc::CopyPolicyChanges,
    target: &Target,
    now: u64,
) -> Result<CopyPolicySettings, Status> {
    let select = |text: String| {
        CopySelection::parse(&text)
            .ok_or_else(|| invalid("a copy policy selects `all` or `latest`"))
    };
    let schedule = changes.schedule.map_or_else(|| old.schedule.clone(), timed_rules);
    let settings = CopyPolicySettings {
        group: old.group,
        from_ms: if schedule == old.schedule { old.from_ms } else { now },
        schedule,
        select: changes.select.map(select).transpose()?.unwrap_or(old.select),
        keep: changes.keep.map_or(old.keep, Into::into),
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
