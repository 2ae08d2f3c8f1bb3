//! Passes the history and the group of a VM to its standby, and back.
//!
//! The two sides are separate VMs. Only the points up to the one that the standby started from go along, so
//! no history ever holds both branches.

use outrider_proto::ids::{CleanupTaskId, PointId, VmGuid, VmKey, VmRole};
use outrider_proto::rpc::{StandbyOperation, StandbyPhase};
use outrider_proto::source::derived_id;
use serde::{Deserialize, Serialize};

use super::{Standby, Step};
use crate::groups::change::PauseRecord;
use crate::inventory::power::PowerState;
use crate::inventory::vms::VmReport;
use crate::jobs::cleanup::CleanupTask;
use crate::offsite::OffsiteCopy;
use crate::parts::Handover;
use crate::parts::rules::pass_on;
use crate::points::Point;
use crate::replay::OldRule;
use crate::standby::StandbyReport;
use crate::workloads::{Branch, BranchKind};
use crate::{Refusal, State};

const PAUSED_BY: &str = "its failover";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Failover {
    /// The standby as a VM.
    pub active: VmKey,
    /// When the coordinators learned of it.
    pub since_ms: u64,
    /// Whether a group named the original itself before.
    pub was_listed: bool,
    /// The last backup of the standby, if a failback or undo has turned it off.
    pub last_point: Option<PointId>,
    /// Whether a failback has written that to the original.
    pub is_restored: bool,
    pub is_permanent: bool,
    /// Whether the original's autostart is off.
    #[serde(default)]
    pub is_fenced: bool,
    /// The host has failed over alone, and no job has told reports and notifications of it yet.
    #[serde(default)]
    pub is_unannounced: bool,
    /// Since when its host reports the standby as not running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped_ms: Option<u64>,
}

impl State {
    /// Why nothing else may start or replace this VM now.
    pub fn failover_refusal(&self, vm: &VmKey) -> Option<Refusal> {
        let (_, standby) = self.standbys.of(vm)?;
        let is_switching = standby.operation.as_ref().is_some_and(|it| !it.kind.is_routine());
        (standby.failover.is_some() || is_switching).then(|| {
            standby.refusal(
                "has taken the original's place, or is about to, so the VM cannot be started or \
                 replaced: restore a copy under another name, set the standby back with `outrider \
                 standby failover --unplanned --point`, or first end the failover with `outrider \
                 standby failback`, `undo` or `commit`",
            )
        })
    }

    /// The point on the disks of an idle standby. After a failover, its host still reports the
    /// point from which it had started, until the disks were compared with its last backup.
    pub fn point_on_standby(&self, standby: &Standby) -> Option<&Point> {
        standby.to_verify.map_or(self.standby_point(standby), |id| self.points.get(&id))
    }

    /// Whether an undo has started the original, and the standby still has the discarded changes.
    pub fn has_undone_data(&self, original: &VmKey, standby: &Standby) -> bool {
        let is_undone = |point: &Point| {
            point.vm != *original && self.branch_kind(original, point) == Some(BranchKind::Standby)
        };
        let is_undoing =
            standby.operation.as_ref().is_some_and(|own| own.kind == StandbyOperation::Undo);

        standby.failover.is_none()
            && standby.interrupted_ms.is_none()
            && !is_undoing
            && self.point_on_standby(standby).is_some_and(is_undone)
    }

    /// Why an original must not be backed up: its disks may hold the standby's data.
    pub(crate) fn overwritten_refusal(&self, vm: &VmKey) -> Option<Refusal> {
        let standby = self.standbys.vms.get(vm).filter(|it| it.is_overwritten_and_unused())?;
        Some(standby.refusal(
            "is being copied back, so the original's disks may not have their own data: repeat \
             `outrider standby failback`, or run `outrider standby undo`",
        ))
    }

    /// A rebuilt VM takes the place of the lost original, whose later points stay a branch.
    pub(super) fn replace_original(&mut self, lost: &VmKey, rebuilt: &VmKey, now: u64) {
        self.end_operation(rebuilt, "its VM is the original of a failover", now);
        let Some(standby) = self.standbys.vms.remove(lost) else { return };
        if let Some(vm) = self.vms.get_mut(rebuilt) {
            vm.name = BranchKind::Original.label(&standby.name);
            vm.paused.get_or_insert(PauseRecord { by: PAUSED_BY.to_owned(), since_ms: now });
        }
        self.standbys.vms.insert(rebuilt.clone(), standby);
        self.stand_in(lost, rebuilt);
        self.retire(lost, now);
    }

    /// Whether a report ends a failover before the host has reported that its VM is gone. An earlier event about
    /// that VM may then be under way, which would list it again under the original's name.
    pub fn overtakes_inventory(&self, original: &VmKey, report: &StandbyReport) -> bool {
        let standby = self.standbys.vms.get(original).filter(|it| it.is_news(report));
        let active = standby.and_then(|it| self.vms.get(it.active()?));
        report.phase() != StandbyPhase::FailedOver
            && active.is_some_and(|vm| vm.gone_since_ms.is_none())
    }

    pub(super) fn begin_failover(&mut self, original: &VmKey, guid: VmGuid, now: u64) {
        let standby = &self.standbys.vms[original];
        let Some(host) = self.hosts.get(&standby.host) else { return };
        let active = VmKey { realm: host.realm.clone(), guid, role: VmRole::Primary };
        let resumed = self.resume_undone_branch(original, &active);

        let standby = &self.standbys.vms[original];
        let stays_with_original = |point: &&Point| {
            self.is_ahead_of_standby(point, standby)
                || resumed.as_ref().is_some_and(|ancestry| ancestry.excludes(point))
        };
        let own_points = self.stored_points().filter(|point| point.vm == *original);
        let later = Vec::from_iter(own_points.filter(stays_with_original).map(|point| point.id));
        let name = BranchKind::Original.label(&standby.name);
        let was_listed = self.is_listed(original);
        let ordered = standby.operation.as_ref().filter(|it| it.steps.contains(&Step::Activate));
        let is_fenced = ordered
            .is_some_and(|it| it.kind == StandbyOperation::PlannedFailover && it.steps.len() == 1);
        let is_unannounced = ordered.is_none();
        if is_unannounced {
            let object = format!("failover of {}, as reported by its host", standby.name);
            let by = format!("node/{}", standby.host);
            self.audit_event(&by, "operate standby", object, now);
        }
        // Neither side need match the group's patterns any longer.
        if let Some(group) =
            self.group_of(original).map(|(id, _)| id).and_then(|id| self.groups.get_mut(&id))
        {
            group.vms.insert(original.clone());
        }
        self.stand_in(original, &active);
        let rejected = VmKey { guid: VmGuid(derived_id(guid.0, b"rejected")), ..original.clone() };
        self.set_rejected_aside(original, &rejected, |point| later.contains(&point.id));
        self.edit_points(original, |point| match later.contains(&point.id) {
            true => point.vm_name.clone_from(&name),
            false => point.pass_to(&active),
        });
        // The last shared point stands in for one that has expired.
        let source = self.standby_point(&self.standbys.vms[original]);
        if let Some(source) = source.or(self.history(&active).pop()).map(|point| point.id) {
            self.note_disk_source(&active, source, now);
        }
        if !self.replays(OldRule::NoWorkloads) {
            self.hand_to_standby(original, &active, now);
        }
        if let Some(base) = self.bases.remove(original) {
            let task = CleanupTask::to_remove_base(CleanupTaskId(base.job.0), original, base);
            self.cleanup_tasks.insert(task.id, task);
        }
        if let Some(vm) = self.vms.get_mut(original) {
            vm.name = name;
            // The last word of a lost host. One that answers reports the VM again.
            if !vm.state.is_off() {
                vm.state = PowerState::Unknown;
            }
            vm.paused.get_or_insert(PauseRecord { by: PAUSED_BY.to_owned(), since_ms: now });
        }
        self.standbys.vms[original].to_verify = None;
        self.standbys.vms[original].failover = Some(Failover {
            active,
            since_ms: now,
            was_listed,
            last_point: None,
            is_restored: false,
            is_permanent: false,
            is_fenced,
            is_unannounced,
            stopped_ms: None,
        });

        // That job may be waiting for the lost host, and would run when it returns.
        let operation = self.standbys.vms[original].operation.as_ref();
        if !self.replays(OldRule::SwitchesJustEnd)
            && operation.is_some_and(|operation| operation.steps == [Step::StartOriginal])
        {
            self.end_operation(original, "the standby was started on its host meanwhile", now);
        }
    }

    /// The points that the original still has become a branch.
    pub(crate) fn hand_to_standby(&mut self, original: &VmKey, active: &VmKey, now: u64) {
        let standby = self.standbys.vms[original].clone();
        let (is_held, held_ms) = (self.held_by(&standby), standby.report.taken_unix_ms);
        let name = BranchKind::Original.label(&standby.name);
        let handover = Handover { from: original, to: active, overwrites: false };
        self.hand_over(handover, |it| is_held(it.commit_number, it.taken_ms), now);
        if let Some(vm) = self.vms.get_mut(active) {
            vm.paused.take_if(|pause| pause.by == PAUSED_BY);
            vm.host.take_if(|_| vm.gone_since_ms == Some(now));
        }
        let points = self.history(original);
        let from_ms = held_ms.saturating_add(1);
        let branch =
            self.new_branch(BranchKind::Original, original, &standby.name, &points, from_ms);
        let branch = Branch { is_failed_over: true, ..branch };
        self.workloads.edit_branches(original, |branches| branches.push(branch));
        self.points.of(active).for_each(|point| self.workloads.pin(point));
        self.pin_copies(original, &[(original, &name), (active, &standby.name)]);
        // A new fabric learns of the failover after the group has taken the standby.
        self.keep_in_group(original, self.group_of(active).map(|(id, _)| id));
    }

    /// An operator uses the original of a committed failover again, so it is an ordinary VM.
    pub(crate) fn reinstate(&mut self, original: &VmKey) {
        let failover = self.standbys.vms.get(original).and_then(|it| it.failover.as_ref());
        if failover.is_some_and(|failover| failover.is_permanent)
            && let Some(standby) = self.standbys.vms.remove(original)
            && let Some(vm) = self.vms.get_mut(original)
        {
            vm.name = standby.name;
            vm.paused.take_if(|pause| pause.by == PAUSED_BY);
        }
    }

    /// Closes the branch of an original that continues with the data of `active`, under a key of
    /// its own.
    pub(crate) fn set_aside(
        &mut self,
        original: &VmKey,
        active: &VmKey,
        name: &str,
        until_ms: u64,
        is_replaced: impl Fn(&Point) -> bool,
    ) -> VmKey {
        let replaced =
            VmKey { guid: VmGuid(derived_id(active.guid.0, b"replaced")), ..original.clone() };
        self.edit_points(original, |point| {
            if is_replaced(point) {
                point.pass_to(&replaced);
                point.vm_name = BranchKind::Original.label(name);
            }
        });
        self.workloads.edit_branches(original, |branches| {
            for branch in branches.iter_mut().filter(|branch| branch.vm == *original) {
                (branch.vm, branch.until_ms) = (replaced.clone(), Some(until_ms));
            }
        });
        replaced
    }

    /// Gives a point that a recovery has found the place that a known failover would have given it.
    pub(crate) fn assign_to_branch(&self, point: &mut Point) {
        let Some(standby @ Standby { failover: Some(failover), .. }) =
            self.standbys.vms.get(&point.vm)
        else {
            return;
        };
        match self.is_ahead_of_standby(point, standby) {
            true => point.vm_name = BranchKind::Original.label(&standby.name),
            false => point.pass_to(&failover.active),
        }
    }

    /// The points of the branch that ends belong to no VM afterwards, so no policy expires them.
    pub(super) fn end_failover(&mut self, original: &VmKey, now: u64) {
        let standby = &mut self.standbys.vms[original];
        let Some(Failover { active, was_listed, last_point, is_restored, .. }) =
            standby.failover.take()
        else {
            return;
        };
        standby.to_verify = last_point;
        let kind = standby.operation.as_ref().map(|it| it.kind);
        if is_restored && kind != Some(StandbyOperation::UnplannedFailover) {
            standby.overwritten = None;
        }
        let name = standby.name.clone();
        let is_held = self.held_by(&self.standbys.vms[original]);
        let earlier = if is_restored {
            let last_ms = self.points.of(original).map(|point| point.taken_ms).max();
            self.set_aside(original, &active, &name, last_ms.unwrap_or(0), |_| true)
        } else {
            self.edit_points(original, |point| point.vm_name.clone_from(&name));
            original.clone()
        };
        self.edit_points(&active, |point| match is_restored || *point.origin() != active {
            true => point.pass_to(original),
            false => point.vm_name = BranchKind::Standby.label(&name),
        });
        if let Some(job) = self.jobs.active(&active).map(|job| job.id) {
            self.cancel(job, "the end of its failover", now);
        }
        self.cleanup_tasks.retain(|_, task| task.vm != active);
        let handover = Handover { from: &active, to: original, overwrites: false };
        let mut group = None;
        if self.replays(OldRule::NoWorkloads) {
            pass_on::expected(&mut self.offsite.histories, handover);
        } else {
            self.move_copies(original, &earlier, |_| true);
            // A standby that was forgotten has left no settings.
            let overwrites = self.vms.contains_key(&active);
            let follows = |it: &OffsiteCopy| is_restored || is_held(it.commit_number, it.taken_ms);
            self.hand_over(Handover { overwrites, ..handover }, follows, now);
            let (ended, kind) = if is_restored {
                (&earlier, BranchKind::Original)
            } else {
                (&active, BranchKind::Standby)
            };
            let branch = kind.label(&name);
            let undone = (!is_restored).then(|| self.new_branch(kind, &active, &name, &[], 0));
            self.workloads.edit_branches(original, |branches| branches.extend(undone));
            if let Some(disks) = self.ancestry_of_disks(&active).filter(|_| !is_restored) {
                self.set_rejected_aside(original, &active, |point| !disks.excludes(point));
            }
            self.points.of(original).for_each(|point| self.workloads.pin(point));
            self.pin_copies(original, &[(original, &name), (ended, &branch)]);
            group = self.group_of(original).map(|(id, _)| id);
        }
        self.take_off_the_list(&active);
        if let Some(vm) = self.vms.get_mut(original) {
            vm.name = name;
            vm.paused.take_if(|pause| pause.by == PAUSED_BY);
        }
        if !was_listed {
            self.groups.values_mut().for_each(|group| _ = group.vms.remove(original));
            self.keep_in_group(original, group);
        }
    }

    /// Gives an original that was failed over a name of its own, and ends an operation that relies on a side
    /// which has started again.
    pub(crate) fn note_standby_side(&mut self, seen: &mut VmReport, now: u64) {
        self.expire_interruption(seen, now);
        self.note_standby_power(seen, now);

        let has_stopped =
            seen.state.is_off() && self.vms.get(&seen.vm).is_some_and(|it| !it.state.is_off());
        if let Some(standby) = self.standbys.vms.get_mut(&seen.vm) {
            if has_stopped {
                standby.turned_off_ms = now;
            }
            standby.name.clone_from(&seen.name);
            if standby.failover.is_some() {
                seen.name = BranchKind::Original.label(&seen.name);
            }
            standby.has_run_overwritten |= standby.overwritten.is_some() && !seen.state.is_off();
        }
        let has_started =
            seen.state.is_running() && self.vms.get(&seen.vm).is_some_and(|it| it.state.is_off());
        let Some((original, standby)) = has_started.then(|| self.standbys.of(&seen.vm)).flatten()
        else {
            return;
        };
        let stop = if *original == seen.vm { Step::StopOriginal } else { Step::StopStandby };
        let Some(operation) = standby.operation.as_ref().filter(|own| own.relies_on(stop)) else {
            return;
        };

        let original = original.clone();
        let mut why = format!("VM {:?} was started outside Outrider", seen.name);
        if self.replays(OldRule::SwitchesJustEnd) {
            return self.end_operation(&original, &why, now);
        }
        if operation.has_begun(operation.start()) {
            why += ", so both sides may be running now: check `outrider standby list`, and turn \
                    one of them off";
        }

        if operation.kind == StandbyOperation::PlannedFailover
            && !operation.has_begun(Step::Activate)
        {
            // The steps of a restart give the original its autostart back.
            self.fail_step(&original, &why, now);
        } else {
            self.end_operation(&original, &why, now);
        }
    }

    fn note_standby_power(&mut self, seen: &VmReport, now: u64) {
        let is_unchanged = self.vms.get(&seen.vm).is_some_and(|vm| vm.state == seen.state);
        if is_unchanged {
            return;
        }

        let standby = self.standbys.of(&seen.vm);
        let Some(original) = standby.map(|(original, _)| original.clone()) else { return };

        if let Some(failover) = &mut self.standbys.vms[&original].failover
            && failover.active == seen.vm
        {
            let stopped_ms = failover.stopped_ms.unwrap_or(now);
            failover.stopped_ms = (!seen.state.is_running()).then_some(stopped_ms);
        }
    }
}
