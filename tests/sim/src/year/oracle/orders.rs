//! Commands for VMs and groups: what they change, and which of them must be accepted.

use std::fmt;

use super::{Alarm, Attack, Oracle, Origin, VmNumber};

/// A command of an operator. VMs are given by name or id.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Order {
    BackUp { vm: String },
    Protect { group: String, vm: String },
    PauseGroup { group: String, paused: bool },
    PauseVm { vm: String, paused: bool },
    Forget { vm: String },
    Inherit { vm: String, from: String },
    ClearChange { vm: String },
}

impl Order {
    /// `None` for all other commands.
    fn parse(line: &str) -> Option<Self> {
        let words = line.strip_prefix("outrider ")?.split(' ');
        let words: Vec<&str> = words.map(|word| word.trim_matches('\'')).collect();
        Some(match words[..] {
            ["backup", "run", "--vm", vm] => Self::BackUp { vm: vm.into() },
            ["group", "edit", group, "--vm", vm]
            | ["group", "edit", group, "--vm", vm, "--move"] => {
                Self::Protect { group: group.into(), vm: vm.into() }
            }
            ["group", "resume", group] => Self::PauseGroup { group: group.into(), paused: false },
            ["vm", "resume", vm] => Self::PauseVm { vm: vm.into(), paused: false },
            ["vm", "forget", vm] => Self::Forget { vm: vm.into() },
            ["vm", "inherit", vm, "--from", from] => {
                Self::Inherit { vm: vm.into(), from: from.into() }
            }
            _ => return None,
        })
    }
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = |paused: &bool| if *paused { "pause" } else { "resume" };
        match self {
            Self::BackUp { vm } => write!(f, "backup run --vm {vm}"),
            Self::Protect { group, vm } => write!(f, "group edit {group} --vm {vm} --move"),
            Self::PauseGroup { group, paused } => write!(f, "group {} {group}", verb(paused)),
            Self::PauseVm { vm, paused } => write!(f, "vm {} {vm}", verb(paused)),
            Self::Forget { vm } => write!(f, "vm forget {vm}"),
            Self::Inherit { vm, from } => write!(f, "vm inherit {vm} --from {from}"),
            Self::ClearChange { vm } => write!(f, "vm clear-change {vm}"),
        }
    }
}

impl Oracle {
    /// An order was accepted that was meant for this VM.
    pub(crate) fn accepted(&mut self, order: &Order, number: Option<VmNumber>) {
        match (order, number) {
            (Order::PauseGroup { group, paused: true }, _) => {
                self.paused_groups.insert(group.clone());
            }
            (Order::PauseGroup { group, paused: false }, _) => {
                self.paused_groups.remove(group);
            }
            (Order::Protect { group, .. }, Some(number)) => {
                self.vm_mut(number).group = Some(group.clone());
            }
            (Order::PauseVm { paused, .. }, Some(number)) => {
                self.vm_mut(number).is_paused = *paused;
            }
            (Order::Forget { .. }, Some(number)) => {
                let vm = self.vm_mut(number);
                vm.is_forgotten = true;
                vm.is_paused = false;
                vm.group = None;
            }
            (Order::ClearChange { .. }, Some(number)) => self.vm_mut(number).attack = Attack::Over,
            _ => {}
        }
    }

    /// Whether a VM was deleted, and no operator has dealt with that yet.
    pub(crate) fn can_forget(&self, number: VmNumber) -> bool {
        self.vms
            .get(&number)
            .is_some_and(|vm| vm.is_deleted && !vm.is_forgotten && vm.heir.is_none())
    }

    /// The command by which a VM continues a history, if an operator has a reason to give it.
    pub(crate) fn inheritance(&self, heir: VmNumber, from: VmNumber) -> Option<Order> {
        let current = self.instance(heir)?;
        let giver = self.vms.get(&from)?;
        if heir != from && self.may_await_own_history(heir) {
            return None;
        }

        // The points of its standby are in its history already.
        if heir == from && giver.origin == Origin::FailedBack {
            return None;
        }

        let former = if heir == from {
            giver.instances.iter().rfind(|former| former.id != current.id)?
        } else {
            (giver.is_deleted && giver.heir.is_none()).then(|| giver.current())?
        };

        let is_there = self.vms.values().any(|vm| vm.is_there() && vm.current().id == former.id);
        let has_points = self.history(from).any(|point| point.serial == former.serial);
        (has_points && !is_there)
            .then(|| Order::Inherit { vm: current.id, from: former.id.clone() })
    }

    /// A VM that has just moved lists no points yet. After an inheritance, it would list only those
    /// of the other VM, although its own are newer.
    pub(super) fn may_await_own_history(&self, number: VmNumber) -> bool {
        let vm = &self.vms[&number];
        let newest = self.history(number).next();

        matches!(vm.origin, Origin::Imported | Origin::Replicated)
            && newest.is_some_and(|point| point.serial != vm.current().serial)
    }

    /// A VM must be able to continue its own history, and that of the VM that it was restored from.
    pub(crate) fn judge_inheritance(
        &mut self,
        heir: VmNumber,
        from: VmNumber,
        answer: Result<(), String>,
    ) {
        let Err(refusal) = answer else { return self.pass_on(heir, from) };

        let vm = &self.vms[&heir];
        let kind = match vm.origin {
            Origin::Copied if vm.source == Some(from) => "inherit-refused-for-copy",
            Origin::Recovered if heir == from => "inherit-refused-for-recovered-vm",
            _ if heir == from => "inherit-refused-for-same-vm",
            _ => return,
        };
        self.violate(kind, format!("{}: {refusal}", self.label(heir)));
    }

    fn pass_on(&mut self, heir: VmNumber, from: VmNumber) {
        if heir == from {
            return;
        }

        let giver = self.vm_mut(from);
        giver.heir = Some(heir);
        giver.attack = Attack::Over;
        let group = giver.group.clone();
        let is_paused = giver.is_paused;

        let vm = self.vm_mut(heir);
        vm.group = vm.group.take().or(group);
        vm.is_paused |= is_paused;
        // What is usual for the joined history is the product's to decide.
        vm.attack = Attack::Over;
    }

    /// The first command in an alarm's advice that fits what really happened, and the VM whose
    /// current instance the alarm is about.
    pub(crate) fn advice(&self, alarm: &Alarm) -> Option<(Order, Option<VmNumber>)> {
        let mut with_id =
            self.vms.iter().filter(|(_, vm)| vm.current().id == alarm.id && !vm.is_taken_back);
        let existing = with_id.clone().find(|(_, vm)| !vm.is_deleted);
        let subject = existing
            .or_else(|| with_id.next_back())
            .or_else(|| self.vms.iter().find(|(_, vm)| vm.is_deleted && vm.has_had_id(&alarm.id)));

        let fits = |order: &Order| match order {
            Order::Forget { .. } => existing.is_none(),
            Order::Inherit { vm: heir, from } => self
                .vms
                .values()
                .any(|vm| vm.is_there() && vm.current().id == *heir && vm.has_had_id(from)),
            _ => existing.is_some_and(|(_, vm)| vm.is_there()),
        };
        let quoted = alarm.next.split('`').skip(1).step_by(2);
        let order = quoted.filter_map(Order::parse).find(fits)?;
        Some((order, subject.map(|(number, _)| *number)))
    }

    /// The operator has done what a refusal advised, and is refused again for the same reason.
    pub(crate) fn judge_repeated_refusal(&mut self, refusal: String) {
        self.violate("refusal-outlasts-advice", refusal);
    }

    /// Advice is accepted, and ends its alarm.
    pub(crate) fn judge_advice(
        &mut self,
        alarm: &Alarm,
        order: &Order,
        answer: Result<(), String>,
        alarms_after: &[Alarm],
    ) {
        let Alarm { code, id, .. } = alarm;
        // A VM that has got its history may still need its first backup, under the same code.
        let is_next_step = |after: &Alarm| {
            matches!(order, Order::Inherit { .. })
                && matches!(self.advice(after), Some((Order::BackUp { .. }, _)))
        };
        let persists =
            |after: &Alarm| after.code == *code && after.id == *id && !is_next_step(after);

        if let Err(refusal) = answer {
            let verb = order.to_string().split(' ').take(2).collect::<Vec<_>>().join("-");
            let text = format!("{code} advises `{order}`: {refusal}");
            self.violate(&format!("advice-refused-{verb}"), text);
        } else if alarms_after.iter().any(persists) {
            self.violate("advice-does-not-help", format!("{code} of {id} outlasts `{order}`"));
        }
    }
}
