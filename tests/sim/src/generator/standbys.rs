//! Stories of standbys: operations, and faults in the middle of them.

use outrider_proto::rpc::StandbyOperation::{
    Failback, PlannedFailover, Remove, Resync, Test, Undo, UnplannedFailover, Verify,
};
use rand::RngExt;

use super::Generator;
use crate::story::StandbyEvent::{
    self, BackUp, FailOverLocally, Operate, RefuseStart, Tamper, TearUpdate, Write,
};
use crate::story::{Command, Fault, Step, Story, VmEvent};

/// Time that an operation takes without faults, milliseconds.
const OPERATION_MS: u32 = 2000;

impl Generator {
    pub(super) fn standby_story(mut self) -> Story {
        (0..self.shape.vms).for_each(|vm| self.steps.push(Step::Standby(vm, BackUp)));
        self.steps.push(Step::Wait(3 * OPERATION_MS));
        for _ in 0..self.rng.random_range(2..6) {
            let (vm, back) = (self.any_vm(), Operate(self.pick(&[Failback, Failback, Undo])));
            let events = match self.rng.random_range(0..8) {
                0 => vec![TearUpdate, BackUp, BackUp],
                1 => vec![Tamper, BackUp, Operate(self.pick(&[Resync, Verify, Remove]))],
                2 => vec![Operate(Test), BackUp],
                3 => vec![BackUp, FailOverLocally, BackUp, back],
                4 => {
                    self.steps
                        .extend(["h1", "h2"].map(|host| Step::Fault(Fault::Crash(host.into()))));
                    self.steps
                        .extend([Step::Wait(1000), Step::Standby(vm, Operate(UnplannedFailover))]);
                    vec![Write, BackUp, back]
                }
                5 => {
                    self.steps.push(Step::Standby(vm, RefuseStart));
                    vec![Operate(PlannedFailover), Operate(PlannedFailover), back]
                }
                _ => vec![Operate(PlannedFailover), BackUp, back],
            };
            events.into_iter().for_each(|event| self.disturbed(vm, event));
        }
        Story { shape: self.shape, steps: self.steps }
    }

    fn disturbed(&mut self, vm: u8, event: StandbyEvent) {
        let longest = self.pick(&[OPERATION_MS / 8, OPERATION_MS / 3, OPERATION_MS]);
        self.steps.extend([
            Step::Standby(vm, Write),
            Step::Standby(vm, event),
            Step::Wait(self.rng.random_range(0..longest)),
        ]);
        let machine = self.pick(&["h1", "h3", "h3", "c1", "s1"]).to_owned();
        let disturbance = match self.rng.random_range(0..16) {
            0..=3 => Step::Fault(Fault::Crash(machine.clone())),
            4 => Step::Fault(Fault::Isolate(machine.clone())),
            5 => Step::Operator(Command::CancelJob),
            6 => Step::Operator(Command::Delete { point: self.any_point(), last: false }),
            7 => Step::Vm(vm, VmEvent::Migrate),
            8 => Step::Standby(vm, Tamper),
            _ => Step::Standby(vm, Write),
        };
        self.steps.extend([disturbance, Step::Wait(OPERATION_MS), Step::Heal]);
        self.steps.extend([machine, "h1".into(), "h2".into()].map(Step::Start));
        self.steps.push(Step::Wait(2 * OPERATION_MS));
    }
}
