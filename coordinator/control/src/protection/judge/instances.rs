//! Judges VMs that run in the place of another instance, or beside it.

use outrider_api::{Remedy, advice};
use outrider_proto::ids::VmKey;
use outrider_state::jobs::{Job, RestorePurpose, Work};

use super::{ProtectionEvaluator, Subject};
use crate::alarm::AlarmCode;
use crate::instances::{Instance, InstanceStatus, Instances};
use crate::protection::{Condition, Finding};
use crate::remedies::{cancel_job, inherit, show_job};
use crate::restores::successions;

impl ProtectionEvaluator<'_> {
    /// A duplicate is not backed up, so one that runs is an alarm if it or its twin is in a group.
    pub(super) fn running_duplicate(&self, subject: &Subject<'_>) -> Option<Finding> {
        let Subject { key, vm, .. } = *subject;
        // The loss of its cluster must not end the alarm: its data is in no backup.
        if !vm.duplicate || !vm.state.is_running() || self.is_being_restored(key) {
            return None;
        }

        let (twin_key, twin) = self.state.followed_twin(key)?;
        subject.group.or_else(|| self.roster.group_of(&twin_key, twin))?;

        let instances = self.instances();
        let (twin_state, next) = if instances.is_running(&twin_key) {
            if self.state.workloads.current(key) == &twin_key {
                // `beside_successor` reports this.
                return None;
            }
            let next = "turn off the one that is out of date; if this is another VM, import it \
                        with a new id";
            ("runs, too", next.into())
        } else if !instances.host_answers(key, vm) {
            let next = "no host of its realm answers: start their agents, or remove hosts that \
                        are lost for good with `outrider host remove`";
            ("does not run", next.into())
        } else if self.state.failover_refusal(&twin_key).is_some() {
            // No VM can inherit from a side of a failover.
            let next = advice!(
                "if it takes the place of that VM, first end the failover, which {} shows; \
                 otherwise turn it off, or import it with a new id",
                Remedy::ListStandbys
            );
            ("is in a failover, and does not run", next)
        } else {
            let next = advice!(
                "if it takes the place of that VM, run {}; otherwise turn it off, or import it \
                 with a new id",
                inherit(self.state, key, &twin_key)
            );
            let is_silent = !instances.host_answers(&twin_key, twin);
            (if is_silent { "is on a host that does not answer" } else { "does not run" }, next)
        };

        let why = format!(
            "runs in {:?} and is not backed up, because it has the id of VM {:?} in {:?}, which \
             {twin_state}",
            key.realm, twin.name, twin_key.realm
        );
        Some(Finding::new(Condition::Failing, why, next).alarm(AlarmCode::BackupMissing))
    }

    /// The original of a VM that was recovered with its GUID on another host of its realm.
    pub(super) fn superseded(&self, subject: &Subject<'_>) -> Option<Finding> {
        let Subject { key, vm, .. } = *subject;
        let current = VmKey { guid: vm.traits.superseded_by?, ..key.clone() };
        let host = vm.host.as_deref().unwrap_or_default();

        let instances = self.instances();
        let is_running = instances.is_running(key);
        let recovered = instances.get(&current).filter(|it| it.status != InstanceStatus::Lost);
        let is_deleted = self.state.vms.get(&current).is_none_or(|vm| !self.state.is_off(vm));

        if recovered.is_none() && is_deleted {
            let why = format!(
                "is not backed up: it is the original on host {host} of the recovered VM \
                 {current}, which no host has now"
            );
            let next = advice!(
                "restore that VM, which has the later data, and delete this one; to go on with \
                 this one instead, run {}",
                inherit(self.state, key, &current)
            );
            let condition = if is_running { Condition::Failing } else { Condition::Copy };
            let finding = Finding::new(condition, why, next);
            return Some(finding.alarm_if(is_running, AlarmCode::BackupMissing));
        }

        let place = instances.get(&current)?.place();
        if !is_running {
            let why = format!(
                "is the original on host {host}, and is not backed up: the recovered VM {place} \
                 has taken its place"
            );
            let next = format!("delete it on host {host}, so that it cannot start again");
            return Some(Finding::new(Condition::Copy, why, next));
        }

        let too = if instances.is_running(&current) { " and runs, too" } else { "" };
        let why = format!(
            "runs again on host {host}, although the recovered VM {place} ({current}) has taken \
             its place{too}; only that one is backed up"
        );
        let next = format!(
            "turn off the one on host {host}, which lacks what was written since the recovery; \
             save what you need of its data, and delete it"
        );
        Some(Finding::new(Condition::Copy, why, next).alarm(AlarmCode::SplitBrain))
    }

    /// A former instance that runs while the current one does. Standbys have their own alarm.
    pub(super) fn beside_successor(
        &self,
        subject: &Subject<'_>,
        condition: Condition,
    ) -> Option<Finding> {
        let key = subject.key;
        let instances = self.instances();
        let successor = instances.successor(key)?;
        if successor.status != InstanceStatus::Running || !instances.is_running(key) {
            return None;
        }

        let current = &successor.key;
        let mut branches = self.state.workloads.branches_of(key);
        if branches.any(|branch| branch.is_failed_over)
            || self.state.failover_refusal(key).is_some()
        {
            return None;
        }

        let why = format!(
            "runs again in {:?}, although VM {:?} ({current}) has taken its place and runs, too",
            key.realm, successor.vm.name
        );
        let next = format!(
            "turn off the one that is out of date, and delete it. If that is {current}, let this \
             one inherit its history afterwards"
        );
        Some(Finding::new(condition, why, next).alarm(AlarmCode::SplitBrain))
    }

    /// A restored copy in no group that runs under a name of its original, which does not run.
    /// Until its restore ends, a recovered VM looks like one.
    pub(super) fn acting_copy(&self, subject: &Subject<'_>) -> Option<Finding> {
        let Subject { key, vm, .. } = *subject;
        if let Some(job) = successions::pending_for_successor(self.state, key) {
            let why = "gets the history and the group of its original when the job ends";
            let next = advice!("{} says what the restore waits for", show_job(job.id));
            return Some(Finding::new(Condition::Ungrouped, why, next));
        }

        let instances = self.instances();
        let Instance { key: original_key, vm: original, status } =
            &instances.original_of_copy(key)?;
        let (_, group) = self.roster.group_of(original_key, original)?;

        let has_its_name = original.name == vm.name
            || self.state.points.of(original_key).any(|point| point.vm_name == vm.name);
        if !has_its_name || !instances.is_running(key) || *status == InstanceStatus::Running {
            return None;
        }

        let why = format!(
            "is in no protection group, so it is not backed up; it is a restored copy of VM {:?} \
             ({original_key}) of group {:?}, which does not run",
            original.name, group.name
        );
        let add = Remedy::AddToGroup { group: Some(group.name.clone()), vm: subject.argument() };
        let mut next = advice!("protect it with {}", add);
        if *status == InstanceStatus::Lost || !instances.host_answers(original_key, original) {
            next = advice!(
                "{}; if it takes the place of that VM, run {} instead",
                next,
                inherit(self.state, key, original_key)
            );
        }
        Some(Finding::new(Condition::Ungrouped, why, next).alarm(AlarmCode::BackupMissing))
    }

    fn instances(&self) -> Instances<'_> {
        Instances::with_grace(self.state, self.silent_hosts)
    }

    /// The unfinished restore that replaces or recovers a VM, and whether it was given up.
    pub(super) fn replacing_job(&self, key: &VmKey) -> Option<(&Job, bool)> {
        self.restore_in_place(key)
            .or_else(|| Some((successions::pending_for_original(self.state, key)?, false)))
    }

    fn restore_in_place(&self, key: &VmKey) -> Option<(&Job, bool)> {
        let job = self.state.jobs.active(key)?;
        let Work::Restore(restore) = &job.work else { return None };

        let replaces_it = match &restore.options.purpose {
            Some(purpose) => matches!(purpose, RestorePurpose::Replace(vm) if vm == key),
            None => restore.options.overwrite,
        };
        replaces_it.then_some((job, restore.undo.is_some()))
    }

    /// The host tries again and again to bring such a VM back, which may be off or gone meanwhile.
    pub(super) fn failed_rollback(&self, key: &VmKey) -> Option<Finding> {
        let (job, _) = self
            .restore_in_place(key)
            .filter(|(job, is_given_up)| *is_given_up && job.failures > 0)?;

        let why = "may be out of service, and is not backed up: a restore in its place was given \
                   up, and its host cannot undo it";
        let next = advice!(
            "{} has the cause; remove it, or end the attempts with {}",
            show_job(job.id),
            cancel_job(job.id)
        );
        Some(Finding::new(Condition::Failing, why, next).alarm(AlarmCode::BackupStopped))
    }

    /// A VM that is restored with its GUID is a duplicate until its job ends.
    fn is_being_restored(&self, key: &VmKey) -> bool {
        let restores_it = |job: &Job| {
            let Work::Restore(restore) = &job.work else { return false };
            let host = self.state.hosts.get(&restore.host);
            let point = self.state.points.get(&restore.point);

            restore.options.keep_guid
                && host.is_some_and(|host| host.realm == key.realm)
                && point.is_some_and(|point| point.origin().guid == key.guid)
        };

        self.state.jobs.restores().any(restores_it)
    }
}
