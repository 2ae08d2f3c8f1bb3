//! Decides when a history passes to another instance, and makes sure that this loses nothing.
//!
//! A restore's plan, an operator's command, a lineage, or the same GUID and disks after a move are
//! evidence that two instances are one workload. An equal name is not.

use std::fmt;

use outrider_proto::ids::{JobId, PlacementEpoch, PointId, VmKey};
use outrider_proto::workload::WorkloadAction;

use super::WorkloadId;
use crate::State;
use crate::access::audit::LEADER;
use crate::inventory::vms::Vm;
use crate::jobs::{Continuation, Job, JobStage, Restore, RestoreKind, Work};
use crate::replay::{self, OldRule};
use crate::retention::Hold;

const HOLDER: &str = "a restore";
const HOLD_REASON: &str = "it is the last point of a lost VM that was restored from an earlier \
                           one; `outrider point release` ends the hold";

/// Why an instance continues a workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Evidence {
    Restore(JobId),
    Operator,
    /// The VM has appeared in another realm with its GUID and its disks.
    Relocation,
    /// A former instance has returned, and the current one is not listed.
    Lineage,
}

impl fmt::Display for Evidence {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Restore(job) => write!(formatter, "restore {job} has created it"),
            Self::Operator => formatter.write_str("that was requested"),
            Self::Relocation => formatter.write_str("it has moved with its id and its disks"),
            Self::Lineage => formatter.write_str("this earlier instance has returned"),
        }
    }
}

/// What a restored VM gets if it continues a workload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SuccessionPreview {
    pub name: String,
    pub points: usize,
    pub copies: usize,
    /// The name of its protection group.
    pub group: Option<String>,
    /// The last point of a lost VM, if the restore starts from an earlier one.
    pub held_point: Option<PointId>,
}

impl fmt::Display for SuccessionPreview {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, points, copies, group, held_point } = self;

        write!(
            formatter,
            "the restored VM continues the history of VM {name:?} (recovery points: {points}, \
             off-site copies: {copies})"
        )?;
        if let Some(group) = group {
            write!(formatter, " in protection group {group:?}")?;
        }
        if let Some(point) = held_point {
            write!(
                formatter,
                "; its last recovery point, {point}, is newer than the restored one, and is held \
                 until `outrider point release`"
            )?;
        }
        Ok(())
    }
}

impl State {
    /// The effects of restoring `point` as the next instance of a workload. `replaces_vm`: the
    /// current instance exists, and the restore removes it.
    pub fn preview_succession(
        &self,
        workload: &WorkloadId,
        point: PointId,
        replaces_vm: bool,
    ) -> SuccessionPreview {
        let current = self.current_instance(workload);

        SuccessionPreview {
            name: self.last_name(current).to_owned(),
            points: self.points.of(current).count(),
            copies: self.copied_points(current).len(),
            group: self.group_of(current).map(|(_, group)| group.name.clone()),
            held_point: self.abandoned_point(current, point).filter(|_| !replaces_vm),
        }
    }

    /// Lets `to` continue the workload of `from`, with an entry in the audit log.
    pub(crate) fn pass_history(&mut self, from: &VmKey, to: &VmKey, evidence: Evidence, now: u64) {
        if self.replays(OldRule::HistoriesFollowNames) {
            return replay::pass_history(self, from, to, now);
        }

        // A restored or moved VM continues the data of its history, which therefore ages as before.
        let continues_data = matches!(evidence, Evidence::Restore(_) | Evidence::Relocation);
        if !continues_data || self.points.of(to).next().is_some() {
            self.keep_until_accepted(from, to);
        }

        let name = self.last_name(from);
        let points = self.points.of(from).count();
        let object =
            format!("{name} ({from}) to {to}, with {points} recovery points, because {evidence}");
        self.audit_event(LEADER, "pass history on", object, now);

        self.succeed(from, to, now);
        if let Some(successor) = self.vms.get_mut(to) {
            successor.duplicate = false;
        }
    }

    /// Passes a history on from an instance that is not known to be gone. One that its host still
    /// reports stays listed, because the host would not report it again until it changes.
    pub(crate) fn pass_history_of_present(
        &mut self,
        from: &VmKey,
        to: &VmKey,
        evidence: Evidence,
        is_reported: bool,
        now: u64,
    ) {
        let former = self.vms.get(from).cloned();
        if !is_reported {
            self.give_up_instance(from, now);
        }
        self.pass_history(from, to, evidence, now);

        let Some(former) = former.filter(|_| is_reported && !self.vms.contains_key(from)) else {
            return;
        };
        let former = Vm { incarnation: former.incarnation.next(), ..former };
        if from.guid == to.guid {
            let twin = Vm { duplicate: true, host: None, placement: PlacementEpoch(0), ..former };
            self.vms.insert(from.clone(), twin);
        } else if let Some(host) = former.host.clone() {
            self.vms.insert(from.clone(), Vm { host: None, ..former });
            self.vm_placed(from, &host, now);
        }
    }

    /// Stops waiting for an instance whose host does not answer.
    fn give_up_instance(&mut self, key: &VmKey, now: u64) {
        if let Some(job) = self.jobs.active(key).filter(|job| job.work.follows_vm()) {
            self.cancel(job.id, "the instance that has taken its VM's place", now);
        }
        if let Some(vm) = self.vms.get_mut(key) {
            vm.gone_since_ms.get_or_insert(now);
        }
    }

    /// Gives the VM that a restore has created the place that the restore's plan has decided.
    pub(super) fn follow_plan(&mut self, job: &Job, restore: &Restore, new: &VmKey, now: u64) {
        let source = self.listed_instance(&job.vm).clone();
        if self.failover_refusal(&source).is_some() {
            return self.note_restored_copy(new, &source);
        }

        // Under its own id, a VM has its history whatever the plan says.
        if *new == source {
            if !(restore.options.overwrite && job.in_place) {
                self.hold_abandoned_point(new, restore.point, now);
            }
            return self.complete_recovery(job, now);
        }

        let Some(point) = self.points.get(&restore.point) else { return };
        let disks = point.disks.clone();
        let may_continue = matches!(restore.kind, RestoreKind::Vm | RestoreKind::Instant)
            && point.workload_kind().supports(WorkloadAction::RestoreInPlace);
        let from = self.planned_predecessor(job, restore);
        let from = from.filter(|from| may_continue && from != new && from.role == new.role);
        self.close_branch_of_overwritten(new, &source, &restore.name);
        let Some(from) = from else { return self.note_restored_copy(new, &source) };

        let evidence = Evidence::Restore(job.id);
        if self.is_replaced_by(&from, job, restore, new) {
            self.bases.remove(&from);
            self.replaced(&from, None);
            self.pass_history(&from, new, evidence, now);
        } else {
            let has_returned = self.has_shown_life(&from, job.created_ms);
            self.hold_abandoned_point(&from, restore.point, now);
            self.pass_history_of_present(&from, new, evidence, has_returned, now);
        }
        self.follow_restored_disks(new, &disks);
    }

    /// The instance whose history a restore was planned to continue.
    fn planned_predecessor(&self, job: &Job, restore: &Restore) -> Option<VmKey> {
        let Continuation::Workload(workload) = &restore.options.continues else { return None };
        let current = self.current_instance(workload);

        let from = if self.workloads.current(&job.vm) == current {
            // A former instance that has returned is restored by itself.
            self.listed_instance(&job.vm)
        } else {
            current
        };

        // Of two restores of one lost VM, the second is a copy.
        let has_taken_over = |other: &Job| {
            other.restored_vm.as_ref() == Some(from) && other.vm == job.vm && *from != job.vm
        };
        let is_overtaken = restore.options.replace != from.guid.to_string()
            && self.jobs.iter().any(has_taken_over);

        (!is_overtaken && self.failover_refusal(from).is_none()).then(|| from.clone())
    }

    /// Whether the restore has removed this instance.
    fn is_replaced_by(&self, key: &VmKey, job: &Job, restore: &Restore, new: &VmKey) -> bool {
        let is_named = restore.options.replace == key.guid.to_string();
        let is_own = job.vm == *key && job.in_place;
        let is_listed = self.vms.contains_key(key);
        // The VM of a restore in place is reported gone while the job runs.
        let was_there = self
            .vms
            .get(key)
            .and_then(|vm| vm.gone_since_ms)
            .is_none_or(|gone_ms| gone_ms >= job.created_ms);

        (is_named || is_own) && is_listed && was_there && key.realm == new.realm
    }

    /// Whether a VM that was lost at that time is known to exist again.
    fn has_shown_life(&self, key: &VmKey, since_ms: u64) -> bool {
        let Some(vm) = self.vms.get(key).filter(|vm| vm.gone_since_ms.is_none()) else {
            return false;
        };
        let host = vm.host.as_ref().and_then(|host| self.hosts.get(host));

        vm.returned_ms.is_some_and(|returned_ms| returned_ms >= since_ms)
            || host.is_some_and(|host| host.up && host.attached_ms >= since_ms)
    }

    fn note_restored_copy(&mut self, copy: &VmKey, source: &VmKey) {
        if let Some(vm) = self.vms.get_mut(copy).filter(|_| copy != source) {
            vm.restored_from = Some(source.clone());
        }
    }

    /// The successor of a lost VM lacks the data of its later points, so its backups must not
    /// expire the last of them.
    pub(super) fn hold_abandoned_point(&mut self, lost: &VmKey, restored: PointId, now: u64) {
        let Some(last) = self.abandoned_point(lost, restored) else { return };

        self.retention.holds.entry(last).or_insert(Hold {
            by: HOLDER.to_owned(),
            why: HOLD_REASON.to_owned(),
            at_ms: now,
            former_copy: None,
        });
    }

    fn abandoned_point(&self, lost: &VmKey, restored: PointId) -> Option<PointId> {
        let last = self.history(lost).pop()?;

        (last.id != restored).then_some(last.id)
    }

    /// The name on the list, or else in the last recovery point.
    fn last_name(&self, key: &VmKey) -> &str {
        match self.vms.get(key) {
            Some(vm) => &vm.name,
            None => self.history(key).pop().map_or("", |point| &point.vm_name),
        }
    }

    /// Whether an instance of `copy`'s workload was restored from a point of `source`'s.
    pub(crate) fn was_restored_from(&self, copy: &VmKey, source: &VmKey) -> bool {
        let workload = self.workload_id(source);
        let recorded = self.vms.get(copy).and_then(|vm| vm.restored_from.as_ref());
        // A restore may end before the host has reported its VM.
        let instances = self.workloads.instances(copy);
        let restores = self.jobs.iter().filter(|job| {
            job.restored_vm.as_ref().is_some_and(|restored| instances.contains(restored))
        });

        let mut origins = recorded.into_iter().chain(restores.map(|job| &job.vm));
        origins.any(|origin| self.workload_id(origin) == workload)
    }

    /// Whether a VM existed only while a restore ran that has not left it: a discarded instant
    /// recovery, for example.
    pub fn is_discarded(&self, key: &VmKey, vm: &Vm) -> bool {
        let has_made_it = |job: &Job| {
            let Work::Restore(restore) = &job.work else { return false };

            matches!(restore.kind, RestoreKind::Vm | RestoreKind::Instant)
                && job.restored_vm.is_none()
                // Such a VM may just be off, so only the end of its restore decides.
                && (job.has_ended() || !self.is_unlisted_when_off(vm))
                && (restore.undo.is_some() || !self.is_listed(key))
                && job.makes_vm(key, vm)
                && job.created_ms <= vm.first_seen_ms
                && !matches!(job.stage, JobStage::Ended { at_ms, .. } if at_ms < vm.first_seen_ms)
        };

        self.points.of(key).next().is_none() && self.jobs.iter().any(has_made_it)
    }
}
