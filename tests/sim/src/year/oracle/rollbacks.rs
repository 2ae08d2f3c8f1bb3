//! Demands that a rollback leaves the old data or that of its point, whichever its job reports.

use std::collections::BTreeMap;

use super::{Instance, Oracle, RestoreResult, Wish};

/// What the jobs of a rollback have reported.
pub(crate) struct RollbackReport {
    /// By the id of each instance that was rolled back, the id of its point.
    pub(crate) points: BTreeMap<String, String>,
    /// Whether it had `--before-change`.
    pub(crate) undoes_attack: bool,
}

impl Oracle {
    /// Returns whether it is still clear what each VM holds.
    pub(super) fn judge_rollback(
        &mut self,
        wishes: &[Wish],
        result: &RestoreResult,
        report: &RollbackReport,
    ) -> bool {
        let harmless = self.violations.len();
        if let Some(new) = result.new_instances().first() {
            self.violate("rollback-makes-vm", format!("{} ({}) is new", new.name, new.id));
        }

        for old in &result.before {
            let new = result.after.iter().find(|new| new.serial == old.serial);
            let fault = match (new, report.points.get(&old.id)) {
                (None, _) => Some(("rollback-removes-vm", "is gone")),
                (Some(new), Some(point)) => self.fault_of_rolled_back(old, new, point),
                (Some(new), None) if new.data != old.data => {
                    Some(("rollback-is-not-reported", "has other data, and no job says so"))
                }
                (Some(new), None) if new != old => {
                    Some(("rollback-changes-other-vm", "was not rolled back, and has changed"))
                }
                (Some(_), None) => None,
            };
            if let Some((kind, text)) = fault {
                self.violate(kind, format!("{} ({}) {text}", old.name, old.id));
            }
            if report.undoes_attack && report.points.contains_key(&old.id) {
                self.judge_attacked_member(old);
            }
        }

        for vm in self.vms.values_mut().filter(|vm| !vm.is_deleted) {
            if let Some(point) = report.points.get(&vm.current().id) {
                vm.continued_point = Some(point.clone());
            }
        }

        for wish in wishes {
            self.judge_wished_rollback(wish, result, report);
        }
        self.note_command(wishes, result);
        self.violations.len() == harmless
    }

    fn fault_of_rolled_back(
        &self,
        old: &Instance,
        new: &Instance,
        point_id: &str,
    ) -> Option<(&'static str, &'static str)> {
        let point = self.points.iter().find(|known| known.point.id == point_id);

        let runs_elsewhere = self.vms.values().any(|vm| {
            let current = vm.current();
            let has_left_it = current.serial != new.serial
                && vm.instances.iter().any(|former| former.serial == new.serial);
            has_left_it && vm.is_there() && current.is_running
        });

        if point.is_none_or(|known| known.point.data != new.data) {
            Some(("rollback-leaves-other-data", "lacks the data of the point that its job names"))
        } else if runs_elsewhere && new.is_running && !old.is_running {
            Some(("rollback-starts-running-vm", "was started, although its VM runs elsewhere"))
        } else {
            None
        }
    }

    fn judge_wished_rollback(
        &mut self,
        wish: &Wish,
        result: &RestoreResult,
        report: &RollbackReport,
    ) {
        let label = self.label(wish.vm);
        let current = self.vms[&wish.vm].current().clone();
        let has_data = current.data == wish.point.data;

        if !report.points.contains_key(&current.id) {
            if result.has_succeeded && !has_data && !self.finishes_earlier(wish, result) {
                self.violate("rollback-does-nothing", format!("{label} has its damaged data"));
            }
            return;
        }

        self.vm_mut(wish.vm).restored_point = Some(wish.point.id.clone());
        if !has_data {
            self.violate("rollback-takes-other-point", format!("{label} lacks the wanted data"));
        } else if !current.is_running && !result.advises_start {
            self.violate("rollback-leaves-vm-off", format!("{label} was not started"));
        }
    }
}
