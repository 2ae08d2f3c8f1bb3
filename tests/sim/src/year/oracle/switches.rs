//! Demands that a switch leaves exactly one side running. A planned failover or a failback loses
//! nothing, and an unplanned failover starts the standby's point or the latest one, without flaws. An
//! undo starts the original as it is, and keeps the discarded changes in a point. A commit changes no
//! VM.

use super::{Instance, Oracle, Origin, VmNumber};

/// A change between a VM's original and its standby.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Switch {
    Failover,
    /// A failover after the loss of the original.
    Unplanned,
    Failback,
    /// A return to the original without the changes since the failover.
    Undo,
}

impl Switch {
    fn ends_failover(self) -> bool {
        matches!(self, Self::Failback | Self::Undo)
    }
}

/// What a switch has said and done.
pub(crate) struct SwitchResult {
    pub(crate) has_succeeded: bool,
    pub(crate) before: Vec<Instance>,
    pub(crate) after: Vec<Instance>,
    /// What the old side wrote last, which may have been during its shutdown.
    pub(crate) last_data: u64,
    /// The ids of the points that the standbys were shown to hold before the switch.
    pub(crate) held_points: Vec<String>,
    /// Those that they are shown to hold, or to have started from, afterwards.
    pub(crate) standby_points: Vec<String>,
    /// The id of the point that the operator has named after a refusal.
    pub(crate) named_point: Option<String>,
}

impl Oracle {
    /// The running instance of a VM, if it is the side that this switch leaves.
    pub(crate) fn side_to_leave(&self, number: VmNumber, switch: Switch) -> Option<Instance> {
        let instance = self.undeleted_instance(number).filter(|instance| instance.is_running)?;
        if instance.is_reachable == (switch == Switch::Unplanned) {
            return None;
        }

        let is_failed_over = self.vms[&number].origin == Origin::FailedOver;
        (is_failed_over == switch.ends_failover()).then_some(instance)
    }

    pub(crate) fn previous_instance(&self, number: VmNumber) -> Option<&Instance> {
        self.vms[&number].instances.iter().nth_back(1)
    }

    /// Returns whether it is still clear which instance is which VM.
    pub(crate) fn judge_switch(
        &mut self,
        number: VmNumber,
        switch: Switch,
        result: &SwitchResult,
    ) -> bool {
        let label = self.label(number);
        let old = self.vms[&number].current().clone();
        self.see_instances(&result.after);

        let runs_in = |instances: &[Instance], serial| {
            instances.iter().any(|instance| instance.serial == serial && instance.is_running)
        };
        let old_side_runs = runs_in(&result.after, old.serial);
        let mut running = result.after.iter().filter(|instance| instance.is_running);
        let new = running.find(|instance| !runs_in(&result.before, instance.serial));

        let is_side = |instance: &Instance| {
            instance.serial == old.serial || new.is_some_and(|new| new.serial == instance.serial)
        };
        let mut others = result.before.iter().filter(|instance| !is_side(instance));
        let has_changed_other = others.any(|instance| !result.after.contains(instance));

        let is_planned = switch != Switch::Unplanned;
        let started_point = new.and_then(|new| {
            let own = self
                .points
                .iter()
                .filter(|known| self.last_heir(known.moved_vm.unwrap_or(known.vm)) == number);
            let mut shown = own.filter(|known| result.standby_points.contains(&known.point.id));
            shown.find(|known| known.point.data == new.data).map(|known| &known.point)
        });
        let is_announced = started_point.is_some_and(|point| match &result.named_point {
            Some(id) => *id == point.id,
            None => {
                result.held_points.contains(&point.id)
                    || self.latest(number).is_some_and(|latest| latest.id == point.id)
            }
        });
        let unnamed_point = started_point.filter(|_| !is_planned && result.named_point.is_none());
        let flaw = unnamed_point.and_then(|point| self.flaw(number, point));

        let is_undo = switch == Switch::Undo;
        let is_as_before =
            |new: &Instance| result.before.contains(&Instance { is_running: false, ..new.clone() });
        let are_changes_kept =
            self.points.iter().any(|known| known.is_listed && known.point.data == result.last_data);

        let (kind, text) = match new {
            None if result.has_succeeded => ("switch-starts-nothing", "has no new side that runs"),
            None if !old_side_runs => ("switch-leaves-vm-off", "is off"),
            None => return true,
            Some(_) if is_planned && old_side_runs => ("switch-runs-both-sides", "runs twice"),
            Some(_) if !is_planned && !is_announced => {
                ("switch-takes-other-point", "has data that was not announced")
            }
            Some(_) if let Some(flaw) = flaw => ("switch-starts-flawed-point", flaw),
            Some(new) if is_undo && !is_as_before(new) => {
                ("undo-changes-original", "is not as it was left")
            }
            Some(_) if is_undo && !are_changes_kept => {
                ("undo-loses-changes", "has no point with what its standby wrote")
            }
            Some(new) if is_planned && !is_undo && new.data != result.last_data => {
                ("switch-loses-data", "lacks a write")
            }
            Some(new) if !switch.ends_failover() && new.name != old.name => {
                ("switch-reverts-name", "has another name")
            }
            Some(_) if has_changed_other => ("switch-changes-other-vm", "is not all that changed"),
            Some(new) => {
                self.follow_history(number, switch, &result.standby_points);
                let origin =
                    if switch.ends_failover() { Origin::FailedBack } else { Origin::FailedOver };
                self.continue_vm(number, new.clone(), origin);
                return true;
            }
        };
        self.violate(kind, format!("after the {switch:?}, {label} {text}"));
        false
    }

    /// A VM that runs on its standby can stay there. `answer` has the text of a refusal.
    pub(crate) fn judge_commit(
        &mut self,
        number: VmNumber,
        answer: Result<(), String>,
        before: &[Instance],
        after: &[Instance],
    ) {
        let label = self.label(number);
        if before != after {
            self.violate("commit-changes-vm", format!("the commit of {label} has changed a VM"));
        }

        match answer {
            Ok(()) => self.vm_mut(number).origin = Origin::Committed,
            Err(refusal) => self.violate("commit-refused", format!("{label}: {refusal}")),
        }
    }

    /// Sets the points aside whose data the side that starts does not continue.
    fn follow_history(&mut self, number: VmNumber, switch: Switch, standby_points: &[String]) {
        let old_serial = self.vms[&number].current().serial;
        let is_ahead = |id: &String| switch == Switch::Unplanned && !standby_points.contains(id);
        let later_ids =
            Vec::from_iter(self.history(number).map(|point| point.id.clone()).take_while(is_ahead));
        let original_ids =
            std::mem::replace(&mut self.vm_mut(number).points_ahead_of_standby, later_ids.clone());

        for known in &mut self.points {
            known.is_set_aside |= later_ids.contains(&known.point.id);
            if switch == Switch::Undo {
                known.is_set_aside &= !original_ids.contains(&known.point.id);
                known.is_set_aside |= known.point.serial == old_serial;
            }
        }
    }
}
