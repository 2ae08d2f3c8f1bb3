//! Demands that a restore leaves the requested data in the requested place, and changes nothing else.

use super::{Instance, Oracle, Origin, Point, RollbackReport, VmNumber};

/// What a restore is for.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Intent {
    Overwrite,
    Recover,
    /// A copy of a lost VM, whose plan has said that it takes that VM's place. It stays off.
    RecoverDisconnected,
    /// With the number and the name of the copy.
    Copy(VmNumber, Option<String>),
}

/// One VM that an operator wants back.
pub(crate) struct Wish {
    pub(crate) vm: VmNumber,
    pub(crate) point: Point,
}

/// How a restore was stopped.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Interruption {
    /// It may come too late to have an effect.
    Cancel,
    /// Of an instant recovery.
    Discard,
    /// The hypervisor has refused a call, or a guest has booted too slowly.
    Fault,
}

/// What a command has said and done.
pub(crate) struct RestoreResult {
    /// Set if the product has accepted it, or if the fault has occurred.
    pub(crate) interruption: Option<Interruption>,
    /// `None` unless the command is a rollback.
    pub(crate) rollback: Option<RollbackReport>,
    /// Whether it has exited with 0.
    pub(crate) has_succeeded: bool,
    /// Whether a job has said that its VM has to be started, or could not be.
    pub(crate) advises_start: bool,
    /// Why a job has failed although its dry run had shown no obstacle.
    pub(crate) job_failure: Option<String>,
    pub(crate) before: Vec<Instance>,
    pub(crate) after: Vec<Instance>,
    /// The points that its jobs name as their ways back.
    pub(crate) ways_back: Vec<Point>,
    /// Whether a plan or a job has said that the files of a replaced VM stay, as nothing was stored.
    pub(crate) keeps_unstored_files: bool,
    pub(crate) was_volume_full: bool,
    /// Whether the command has named one VM or one point.
    pub(crate) is_for_one_vm: bool,
    /// Whether the command has asked for a new GUID.
    pub(crate) has_new_guid: bool,
}

impl RestoreResult {
    pub(super) fn new_instances(&self) -> Vec<Instance> {
        let is_new = |new: &&Instance| self.before.iter().all(|old| old.serial != new.serial);
        self.after.iter().filter(is_new).cloned().collect()
    }
}

impl Oracle {
    /// The trusted point of a VM that has so many later ones, or its oldest. Without an age, the one that
    /// its name means. `None` if the VM has none, or if the intent does not fit its situation.
    pub(crate) fn wish(&self, intent: &Intent, number: VmNumber, age: Option<u8>) -> Option<Wish> {
        let vm = self.vms.get(&number)?;
        let fits = match intent {
            Intent::Overwrite => vm.is_there(),
            Intent::Recover | Intent::RecoverDisconnected => !vm.is_there(),
            Intent::Copy(..) => true,
        };
        let trusted = self.history(number).filter(|point| !point.is_suspect);
        let point = match age {
            Some(age) => trusted.take(usize::from(age) + 1).last(),
            None => self.latest(number),
        };
        Some(Wish { vm: number, point: point.filter(|_| fits)?.clone() })
    }

    /// After an inheritance, a VM may have two points of the same second. Only ids tell them apart.
    pub(crate) fn shares_time(&self, wish: &Wish) -> bool {
        self.history(wish.vm).any(|point| {
            point.serial != wish.point.serial && point.taken_ms.abs_diff(wish.point.taken_ms) < 1000
        })
    }

    /// The VMs that a restore of a group should bring back, if they are lost.
    pub(crate) fn members(&self, group: &str) -> Vec<VmNumber> {
        let members = self.vms.iter().filter(|(number, vm)| {
            self.group_of(vm) == Some(group)
                && vm.origin != Origin::Leftover
                && !vm.is_forgotten
                && self.is_missed(**number)
                && !self.has_yielded_name(**number)
        });
        members.map(|(number, _)| *number).collect()
    }

    /// What an operator types to restore a VM: its name, unless that means another VM by now.
    pub(crate) fn restore_argument(&self, number: VmNumber) -> String {
        // Of a forgotten VM, operators are shown only the points.
        let vm = &self.vms[&number];
        let is_shown = !vm.is_forgotten
            || self.history(number).any(|point| point.vm_name == vm.current().name);

        if self.has_yielded_name(number) || !is_shown {
            self.id(number)
        } else {
            vm.current().name.clone()
        }
    }

    /// A name passes to a VM that gets it after the loss of this one. Two VMs that had it at the
    /// same time have an equal claim to it, until one is forgotten.
    fn has_yielded_name(&self, number: VmNumber) -> bool {
        let vm = &self.vms[&number];
        let is_later = |named_at| vm.lost_at.is_some_and(|lost_at| named_at > lost_at);
        self.namesakes(number).any(|other| vm.is_forgotten || is_later(other.named_at))
    }

    /// Returns whether it is still clear which instance is which VM.
    pub(crate) fn judge_restore(
        &mut self,
        intent: &Intent,
        wishes: &[Wish],
        result: &RestoreResult,
    ) -> bool {
        let mut new_instances = result.new_instances();
        if result.was_volume_full && !new_instances.is_empty() {
            self.violate("restore-fills-volume", "a disk was written without room for it".into());
        }
        if let Some(failure) = &result.job_failure {
            self.violate("restore-fails-after-clean-plan", failure.clone());
        }

        self.see_instances(&result.after);
        self.judge_ways_back(result);
        if let Some(report) = &result.rollback {
            return self.judge_rollback(wishes, result, report);
        }

        let harmless = self.violations.len();
        if result.interruption == Some(Interruption::Discard) && !new_instances.is_empty() {
            self.violate("discard-keeps-vm", format!("{} still exists", new_instances[0].name));
            return false;
        }

        let mut replaced = Vec::new();
        let mut unmet = Vec::new();
        for wish in wishes {
            // Copies have the same data, and may be restored by the same command.
            let name = &self.vms[&wish.vm].current().name;
            let with_data = new_instances.iter().filter(|new| {
                let is_other_vm = new.name != *name && self.lost_namesake(new).is_some();
                new.data == wish.point.data && (result.is_for_one_vm || !is_other_vm)
            });
            let Some(new) = with_data.max_by_key(|new| new.name == *name).cloned() else {
                unmet.push(wish);
                continue;
            };

            new_instances.retain(|other| other.serial != new.serial);
            if *intent == Intent::Overwrite {
                replaced.push(self.vms[&wish.vm].current().serial);
            }
            if matches!(intent, Intent::Recover | Intent::RecoverDisconnected) {
                self.keep_later_point(wish);
            }
            if let Intent::Copy(..) = intent {
                self.judge_network_of_copy(wish.vm, &new);
            } else {
                if !result.has_new_guid {
                    self.judge_guid(wish, &new, result);
                }
                self.vm_mut(wish.vm).continued_point = Some(wish.point.id.clone());
            }
            self.judge_new_instance(intent, wish.vm, new, result);
            if *intent == Intent::Overwrite {
                self.vm_mut(wish.vm).restored_point = Some(wish.point.id.clone());
            }
        }
        for wish in unmet {
            self.judge_unmet(intent, wish, &new_instances, result);
        }

        if self.violations.len() == harmless {
            let mut others = result.before.iter().filter(|old| !replaced.contains(&old.serial));
            if let Some(old) = others.find(|old| !result.after.contains(old)) {
                let text = format!("{} ({}) was removed, stopped or changed", old.name, old.id);
                let kind = match result.interruption {
                    None => "restore-changes-other-vm",
                    Some(_) => "interrupted-restore-changes-vm",
                };
                self.violate(kind, text);
            }
        }

        self.note_command(wishes, result);

        // A group also brings back members that nobody has missed.
        for new in new_instances {
            if !result.is_for_one_vm {
                self.judge_unwished_member(&new);
            }
            if let Some(number) = self.lost_owner(&new) {
                self.continue_restored_vm(number, new, self.vms[&number].origin);
            } else {
                self.judge_twin(&new);
                self.add_leftover(new, None);
            }
        }
        self.violations.len() == harmless
    }

    /// Whatever an instance has held must be in it, in a way back, or in files that have stayed.
    fn judge_ways_back(&mut self, result: &RestoreResult) {
        if result.keeps_unstored_files || result.interruption == Some(Interruption::Discard) {
            return;
        }

        for old in &result.before {
            let is_unchanged =
                result.after.iter().any(|new| (&new.id, new.data) == (&old.id, old.data));
            let is_stored = result
                .ways_back
                .iter()
                .any(|point| (point.serial, point.data) == (old.serial, old.data));

            if !is_unchanged && !is_stored {
                self.violate(
                    "overwrite-has-no-way-back",
                    format!("{} ({}) has lost its data", old.name, old.id),
                );
            }
        }
    }

    pub(super) fn note_command(&mut self, wishes: &[Wish], result: &RestoreResult) {
        // The operator may restore a blocked VM alone, and then repeat the command.
        if result.is_for_one_vm {
            return;
        }

        let requested = wishes.iter().filter(|_| !result.has_succeeded);
        self.unfinished_restore = requested.map(|wish| wish.point.id.clone()).collect();
    }

    /// A repeated command for several VMs leaves out those that it has restored already.
    pub(super) fn finishes_earlier(&self, wish: &Wish, result: &RestoreResult) -> bool {
        !result.is_for_one_vm
            && self.unfinished_restore.contains(&wish.point.id)
            && self.vms[&wish.vm].restored_point.as_ref() == Some(&wish.point.id)
    }

    /// The lost VM that has a point with the data of this instance.
    fn lost_owner(&self, instance: &Instance) -> Option<VmNumber> {
        self.lost_namesake(instance).or_else(|| self.lost_owners(instance).next())
    }

    /// A copy that has never run has the data of its original, so only their names tell them apart.
    fn lost_namesake(&self, instance: &Instance) -> Option<VmNumber> {
        self.lost_owners(instance).find(|number| self.vms[number].current().name == instance.name)
    }

    fn lost_owners(&self, instance: &Instance) -> impl Iterator<Item = VmNumber> {
        self.owners(instance).filter(|number| !self.vms[number].is_there())
    }

    pub(super) fn owners(&self, instance: &Instance) -> impl Iterator<Item = VmNumber> {
        let with_data = self.points.iter().rev().filter(|known| known.point.data == instance.data);
        with_data.map(|known| self.last_heir(known.vm))
    }

    /// No restore starts a VM that runs already.
    fn judge_twin(&mut self, new: &Instance) {
        let original = self.owners(new).find(|number| self.vms[number].current().is_running);
        if let Some(number) = original.filter(|_| new.is_running) {
            let text = format!("{} runs, and {} was started, too", self.label(number), new.id);
            self.violate("restore-starts-running-vm", text);
        }
    }

    /// A restored VM stays in its group, even if the group's pattern no longer matches it.
    fn continue_restored_vm(&mut self, number: VmNumber, new: Instance, origin: Origin) {
        let is_forgotten = self.vms[&number].is_forgotten;
        let former_group = self.group(number).filter(|_| !is_forgotten).map(str::to_owned);
        self.continue_vm(number, new, origin);
        if self.group(number).is_none() {
            self.vm_mut(number).group = former_group;
        }
    }

    /// A command for several VMs has failed, and was repeated. Returns whether the VMs that it had
    /// restored are still there.
    pub(crate) fn judge_resumption(
        &mut self,
        failed: &RestoreResult,
        repeated: &RestoreResult,
    ) -> bool {
        let is_gone = |old: &Instance| repeated.after.iter().all(|vm| vm.serial != old.serial);
        let is_rolled_back_twice = |vm: &&Instance| {
            let mut reports = [failed, repeated].into_iter().map(|result| result.rollback.as_ref());
            reports.all(|report| report.is_some_and(|report| report.points.contains_key(&vm.id)))
        };
        let replaced = failed.new_instances().into_iter().find(is_gone);
        let Some(vm) = replaced.as_ref().or(failed.after.iter().find(is_rolled_back_twice)) else {
            return true;
        };

        let text = format!("{} ({}) has lost what it wrote after its restore", vm.name, vm.id);
        self.violate("repetition-replaces-restored-vm", text);
        false
    }

    /// A restore in place comes before backups, and says so.
    pub(crate) fn judge_plan_during_backup(&mut self, warnings: Result<Vec<String>, String>) {
        let announces = |warning: &String| warning.contains("backup") && warning.contains("cancel");
        match warnings {
            Err(refusal) => self.violate("backup-blocks-restore", refusal),
            Ok(warnings) if !warnings.iter().any(announces) => {
                self.violate("plan-hides-cancelled-backup", format!("it has {warnings:?}"));
            }
            Ok(_) => {}
        }
    }

    /// The command was repeated at once. Returns whether the VMs are as they were.
    pub(crate) fn judge_repetition(&mut self, result: &RestoreResult) -> bool {
        let is_unchanged = result.before == result.after;
        if !is_unchanged {
            let names: Vec<_> = result.new_instances().into_iter().map(|new| new.name).collect();
            self.violate("repeated-restore-adds-vm", format!("it has created {names:?}"));
        }
        is_unchanged
    }

    /// A lost VM that comes back from an earlier point lacks the data of its last one.
    fn keep_later_point(&mut self, wish: &Wish) {
        let last = self.points.iter_mut().rfind(|known| known.vm == wish.vm && known.is_listed);
        if let Some(last) = last.filter(|last| last.point.taken_ms > wish.point.taken_ms) {
            last.is_abandoned = true;
        }
    }

    /// An instance with the requested data has appeared.
    fn judge_new_instance(
        &mut self,
        intent: &Intent,
        number: VmNumber,
        new: Instance,
        result: &RestoreResult,
    ) {
        let label = self.label(number);
        let vm = &self.vms[&number];
        let origin = match intent {
            Intent::Overwrite => Origin::Overwritten,
            Intent::Recover | Intent::RecoverDisconnected => Origin::Recovered,
            Intent::Copy(copy, _) if self.has_vm(*copy) => {
                return self.add_leftover(new, Some(number));
            }
            Intent::Copy(copy, _) => return self.add_vm(*copy, new, Origin::Copied, Some(number)),
        };

        let must_run = !result.advises_start && *intent != Intent::RecoverDisconnected;
        if origin == Origin::Overwritten && !vm.is_deleted {
            let text = format!("{label} is untouched, and {} runs beside it", new.name);
            self.violate("overwrite-starts-second-vm", text);
        } else if origin == Origin::Recovered && vm.is_there() {
            self.violate("copy-takes-history", format!("{label} still exists"));
        } else if new.name != vm.current().name && !vm.is_forgotten {
            self.violate("restore-reverts-name", format!("{label} is now called {}", new.name));
        } else if must_run && !new.is_running {
            self.violate("restore-leaves-vm-off", format!("{label} was not started"));
        }
        self.continue_restored_vm(number, new, origin);
    }

    /// No new instance has the requested data.
    fn judge_unmet(
        &mut self,
        intent: &Intent,
        wish: &Wish,
        new_instances: &[Instance],
        result: &RestoreResult,
    ) {
        let label = self.label(wish.vm);
        let current = self.vms[&wish.vm].current();
        let name = match intent {
            Intent::Copy(_, Some(name)) => name,
            _ => &current.name,
        };
        let is_own = |new: &Instance| self.history(wish.vm).any(|point| point.data == new.data);
        // A group also brings back a lost namesake.
        let is_namesake = |new: &Instance| self.lost_owner(new).is_some_and(|vm| vm != wish.vm);
        let mut results = (new_instances.iter())
            .filter(|new| result.is_for_one_vm || new.name == *name && !is_namesake(new));
        let has_data = |instance: &Instance| instance.data == wish.point.data;
        let is_source =
            |instance: &Instance| instance.serial == wish.point.serial && instance.is_reachable;
        let is_returned = |instance: &Instance| {
            let mut own_instances = self.vms[&wish.vm].instances.iter();
            instance.is_reachable
                && instance.guid() == current.guid()
                && own_instances.any(|own| own.serial == instance.serial)
        };
        let finishes_earlier = self.finishes_earlier(wish, result);

        let (kind, text) = if results.clone().any(is_own) {
            ("restore-takes-other-point", "has the data of another one of its points")
        } else if results.next().is_some() {
            ("restore-takes-other-vm", "has the data of another VM")
        } else if !result.has_succeeded {
            return;
        } else {
            match intent {
                Intent::Overwrite if has_data(current) || finishes_earlier => return,
                Intent::Overwrite => ("overwrite-does-nothing", "still has its damaged data"),
                Intent::Recover if self.vms[&wish.vm].is_there() => return,
                // The instance that a move has left behind has all that was ever backed up.
                Intent::Recover if !result.is_for_one_vm && result.after.iter().any(is_source) => {
                    return;
                }
                // A second VM with its identity would do harm.
                Intent::Recover
                    if !result.is_for_one_vm && result.after.iter().any(is_returned) =>
                {
                    return;
                }
                Intent::Recover | Intent::RecoverDisconnected => {
                    ("restore-skips-lost-vm", "is still lost")
                }
                Intent::Copy(..) if result.after.iter().any(has_data) => return,
                Intent::Copy(..) => ("copy-is-not-made", "has no copy with the requested data"),
            }
        };
        self.violate(kind, format!("after the restore, {label} {text}"));
    }
}
