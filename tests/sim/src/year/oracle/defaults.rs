//! Demands that the shortest command is the safe one (promise 21).

use super::{Instance, Oracle, Point, RestoreResult, VmNumber, Wish, is_encrypted};

const HOUR_MS: u64 = 3_600_000;
/// A group's restore leaves out VMs that have been gone for longer.
const WEEK_MS: u64 = 7 * 24 * HOUR_MS;
/// So close to the end of that week, either result is right.
const TOLERANCE_MS: u64 = 12 * HOUR_MS;

impl Oracle {
    /// The point that a VM's name means: the newest one that is neither suspect nor discarded.
    pub(super) fn latest(&self, number: VmNumber) -> Option<&Point> {
        self.history(number).find(|point| !point.is_suspect && !self.is_discarded(number, point))
    }

    /// Whether a VM has a newer point than its name means, because a restore has discarded that.
    pub(crate) fn has_discarded_point(&self, number: VmNumber) -> bool {
        self.history(number).any(|point| self.is_discarded(number, point))
    }

    /// After the VM's next backup, no discarded point is the newest one.
    fn is_discarded(&self, number: VmNumber, point: &Point) -> bool {
        let Some(continued_id) = &self.vms[&number].continued_point else { return false };
        let mut from_point = self.history(number).skip_while(|other| other.id != point.id).skip(1);

        from_point.any(|earlier| earlier.id == *continued_id)
    }

    /// Whether the point has the data of an attack whose alarm is raised.
    fn is_under_alarm(&self, number: VmNumber, point: &Point) -> bool {
        let attack = self.active_attacks().find(|(attacked, _)| *attacked == number);

        is_encrypted(point.data)
            && attack.is_some_and(|(_, last_clean)| last_clean.taken_ms < point.taken_ms)
    }

    /// A dry run has named a VM, but no point. Returns whether it was refused because of an attack.
    pub(crate) fn judge_choice_by_name(
        &mut self,
        wish: &Wish,
        planned_points: &[String],
        refusal: &str,
    ) -> bool {
        let label = self.label(wish.vm);
        let names = |point: &Point| refusal.contains(&format!("--point {}", point.id));

        if !self.is_under_alarm(wish.vm, &wish.point) {
            let has_attack = self.history(wish.vm).any(|point| is_encrypted(point.data));
            if names(&wish.point) && !has_attack {
                self.violate("name-refused-without-doubt", format!("{label}: {refusal}"));
            }
            return false;
        }

        let names_clean_point =
            self.history(wish.vm).any(|point| !is_encrypted(point.data) && names(point));
        if planned_points.contains(&wish.point.id) {
            self.violate("name-takes-encrypted-point", format!("{label} has an alarm"));
        } else if names(&wish.point) && !names_clean_point {
            self.violate("refusal-hides-clean-point", format!("{label}: {refusal}"));
        }
        names(&wish.point)
    }

    /// Why an unplanned failover must not start this point unless the operator names it.
    pub(super) fn flaw(&self, number: VmNumber, point: &Point) -> Option<&'static str> {
        let has_better = self.latest(number).is_some();

        if self.is_under_alarm(number, point) {
            Some("has started with encrypted data")
        } else if has_better && self.is_discarded(number, point) {
            Some("has started with discarded data")
        } else {
            (has_better && point.is_suspect).then_some("has started with suspect data")
        }
    }

    /// Whether a restore of its group must still bring a VM back.
    pub(super) fn is_missed(&self, number: VmNumber) -> bool {
        self.deleted_for_ms(number) + TOLERANCE_MS < WEEK_MS
    }

    fn deleted_for_ms(&self, number: VmNumber) -> u64 {
        self.vms[&number].deleted_ms.map_or(0, |since_ms| self.now_ms - since_ms)
    }

    /// A group's restore has brought back a VM that the operator did not think of.
    pub(super) fn judge_unwished_member(&mut self, new: &Instance) {
        let is_deleted_on_purpose = |number| self.deleted_for_ms(number) > WEEK_MS + TOLERANCE_MS;
        if self.owners(new).all(is_deleted_on_purpose) {
            let text = format!("{} ({}) was deleted over a week ago", new.name, new.id);
            self.violate("group-restores-deleted-vm", text);
        }
    }

    /// `--before-change` has rolled this instance back.
    pub(super) fn judge_attacked_member(&mut self, old: &Instance) {
        let mut vms = self.vms.iter().filter(|(_, vm)| vm.has_had_id(&old.id));
        let was_attacked =
            vms.any(|(number, _)| self.history(*number).any(|point| is_encrypted(point.data)));

        if !was_attacked && !is_encrypted(old.data) {
            self.violate("group-rolls-back-healthy-vm", format!("{} ({})", old.name, old.id));
        }
    }

    /// The guests of `written` have worked since a command has restored them, and it was repeated.
    pub(crate) fn judge_new_work(
        &mut self,
        written: &[Instance],
        repeated: &RestoreResult,
    ) -> bool {
        let Some(vm) = written.iter().find(|vm| !repeated.after.contains(vm)) else { return true };

        self.violate("repetition-discards-new-work", format!("{} ({})", vm.name, vm.id));
        false
    }

    /// An instance has replaced or recovered a VM, without `--new-guid`.
    pub(super) fn judge_guid(&mut self, wish: &Wish, new: &Instance, result: &RestoreResult) {
        let old = self.vms[&wish.vm].current();
        let mut instances = self.vms.values().flat_map(|vm| &vm.instances);
        let source = instances.find(|instance| instance.serial == wish.point.serial);

        let is_in_point = source.is_some_and(|source| source.guid() == old.guid());
        let is_taken = result
            .after
            .iter()
            .any(|other| other.cluster() == new.cluster() && other.guid().starts_with(old.guid()));
        if is_in_point && !is_taken {
            let text = format!("{} was {}, and is {}", self.label(wish.vm), old.id, new.id);
            self.violate("restored-vm-loses-guid", text);
        }
    }

    pub(super) fn judge_network_of_copy(&mut self, original: VmNumber, copy: &Instance) {
        if copy.is_connected && self.vms[&original].is_there() {
            let text = format!("{} is on the network of {}", copy.name, self.label(original));
            self.violate("copy-is-connected", text);
        }
    }
}
