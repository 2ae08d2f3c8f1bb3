//! Demands that ransomware raises an alarm, that the last clean point stays, and that only encrypted
//! points become suspect.

use super::{Alarm, Oracle, Origin, Point, VmNumber, Wish};

/// Set in the data of an encrypted disk. It stays through all later writes of its guest.
pub(crate) const ENCRYPTED: u64 = 1 << 62;

const ALARM_CODE: &str = "unusual-change";

/// The attack on a VM. After one that is over, the next may stay below the limit that it has raised.
#[derive(Default)]
pub(super) enum Attack {
    #[default]
    Unseen,
    /// The backup after this point has read encrypted data.
    Active {
        last_clean: Point,
    },
    Over,
}

pub(crate) fn is_encrypted(data: u64) -> bool {
    data & ENCRYPTED != 0
}

impl Oracle {
    /// Clean data is encrypted. If the VM has left an earlier attack behind, the new one counts.
    pub(crate) fn begin_attack(&mut self, number: VmNumber) {
        let attack = &mut self.vm_mut(number).attack;
        if matches!(attack, Attack::Active { .. }) {
            *attack = Attack::Unseen;
        }
    }

    /// Called for each new point, before it joins the history.
    pub(super) fn notice_attack(&mut self, number: VmNumber, point: &Point) {
        let continued_point = self.vm_mut(number).continued_point.take();
        let vm = &self.vms[&number];
        if !is_encrypted(point.data) || !matches!(vm.attack, Attack::Unseen) {
            return;
        }

        // A rollback gives up the data of all later points.
        let is_parent =
            |earlier: &&Point| continued_point.as_ref().is_none_or(|id| *id == earlier.id);
        // The first backup of an instance may have nothing to be compared with.
        let previous = self.history(number).find(is_parent).filter(|previous| {
            previous.serial == point.serial
                && !is_encrypted(previous.data)
                && vm.origin != Origin::Leftover
        });
        let attack = previous.cloned().map(|last_clean| Attack::Active { last_clean });
        self.vm_mut(number).attack = attack.unwrap_or(Attack::Over);
    }

    /// The VM whose attack an alarm reports, if a working host has it.
    pub(crate) fn attacked_vm(&self, alarm: &Alarm) -> Option<VmNumber> {
        let mut attacked = self.active_attacks().map(|(number, _)| number);
        let is_named = |number: &VmNumber| {
            self.instance(*number).is_some_and(|instance| instance.id == alarm.id)
        };
        attacked.find(is_named).filter(|_| alarm.code == ALARM_CODE)
    }

    /// What `--before-change` has to restore.
    pub(crate) fn wish_before_attack(&self, number: VmNumber) -> Option<Wish> {
        let (_, last_clean) = self.active_attacks().find(|(attacked, _)| *attacked == number)?;
        let mut clean_points = self.history(number).skip_while(|point| point.id != last_clean.id);
        let point = clean_points.find(|point| !point.is_unproven).unwrap_or(last_clean);

        Some(Wish { vm: number, point: point.clone() })
    }

    pub(super) fn judge_attack_alarms(&mut self, alarms: &[Alarm]) {
        let has_alarm = |number: &VmNumber| {
            let vm = &self.vms[number];
            alarms.iter().any(|alarm| alarm.code == ALARM_CODE && vm.has_had_id(&alarm.id))
        };
        let unreported = self.active_attacks().map(|(number, _)| number).find(|vm| !has_alarm(vm));
        if let Some(number) = unreported {
            let text = format!("{} was encrypted and backed up", self.label(number));
            self.violate("attack-without-alarm", text);
        }
    }

    pub(super) fn judge_clean_points(&mut self) {
        let is_listed = |point: &Point| {
            self.points.iter().any(|known| known.is_listed && known.point.id == point.id)
        };
        let expired = self.active_attacks().find(|(_, last_clean)| !is_listed(last_clean));
        if let Some(label) = expired.map(|(number, _)| self.label(number)) {
            self.violate("clean-point-expires", format!("{label} has lost its last clean point"));
        }

        let mut suspects =
            self.points.iter().filter(|known| known.point.is_suspect && !known.may_continue_attack);
        if let Some(known) = suspects.find(|known| !is_encrypted(known.point.data)) {
            let text = format!("point {} of {} is clean", known.point.id, self.label(known.vm));
            self.violate("clean-point-is-suspect", text);
        }
    }

    /// The operator has restored clean data, and has ended the alarm.
    pub(crate) fn judge_undone_attack(&mut self, number: VmNumber) {
        let is_unmarked = |point: &&Point| is_encrypted(point.data) && !point.is_suspect;
        let unmarked = self.history(number).find(is_unmarked).map(|point| point.id.clone());
        if let Some(id) = unmarked {
            let text = format!("point {id} of {} is encrypted", self.label(number));
            self.violate("encrypted-point-is-not-suspect", text);
        }
    }

    pub(super) fn active_attacks(&self) -> impl Iterator<Item = (VmNumber, &Point)> {
        self.vms.iter().filter_map(|(number, vm)| match &vm.attack {
            Attack::Active { last_clean } => Some((*number, last_clean)),
            Attack::Unseen | Attack::Over => None,
        })
    }
}
