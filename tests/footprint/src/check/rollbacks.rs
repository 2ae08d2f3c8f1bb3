//! The rules for a VM that is rolled back: nothing changes but the content of its disks.

use super::vms::{START_OBSTACLE, describe};
use super::{Outcome, differences};
use crate::ViolationKind::{CannotStart, GenerationIdKept, NoVm, RolledBackVmChanged};
use crate::{Violation, Vm};

pub(super) fn check(outcome: &Outcome) -> Vec<Violation> {
    let plan = &outcome.restore.plan;
    let name = &plan.name;
    let Some((old, new)) = outcome.old.zip(outcome.surviving) else {
        let moment = if outcome.old.is_none() { "before" } else { "after" };
        return vec![NoVm.with(format!("{name} does not exist {moment} {:?}", plan.intent))];
    };
    let mut violations = Vec::new();

    let has_happened = outcome.is_completed() || old.content != new.content;
    let has_same_id = old.generation_id.is_some() && old.generation_id == new.generation_id;
    if has_happened && has_same_id && !plan.warns_of("generation ID") {
        violations.push(GenerationIdKept.with(format!("{name} was rolled back")));
    }

    let mut expected = old.clone();
    expected.is_running = if outcome.is_completed() {
        plan.starts
    } else {
        new.is_running && (old.is_running || plan.starts)
    };

    for (subject, change) in differences(&describe(&sorted(&expected)), &describe(&sorted(new))) {
        let kind = if subject == START_OBSTACLE { CannotStart } else { RolledBackVmChanged };
        violations.push(kind.with(format!("{name}: {change}")));
    }
    violations
}

fn sorted(vm: &Vm) -> Vm {
    let mut vm = vm.clone();
    vm.checkpoints.sort();
    vm
}
