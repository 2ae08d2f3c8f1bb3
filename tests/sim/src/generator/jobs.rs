//! Steps that hit a job of an agent while it runs.

use std::ops::Range;

use rand::RngExt;

use super::{Family, Generator};
use crate::story::{Command, Fault, Step, VmEvent};

/// Time that a backup or a restore takes without faults, milliseconds.
pub(super) const JOB_MS: u32 = 250;
/// The part of it in which a backup asks for chunks and sends them.
pub(super) const UPLOAD_MS: Range<u32> = 50..150;

impl Generator {
    pub(super) fn interrupted_job(&mut self) {
        let (vm, point) = (self.any_vm(), self.any_point());
        let is_restore = self.rng.random_ratio(1, 4);
        self.command(if is_restore { Command::Restore { point } } else { Command::Backup { vm } });
        // The second one hits the attempt that continues or cleans up.
        for _ in 0..self.rng.random_range(1..=2) {
            self.steps.push(Step::Wait(self.rng.random_range(0..JOB_MS)));
            self.interrupt(vm);
        }
        self.steps.push(Step::Wait(2 * JOB_MS));
    }

    /// Only a cancellation makes a host undo a restore; after other faults it continues.
    pub(super) fn cancelled_restore(&mut self) {
        let point = self.any_point();
        self.command(Command::Restore { point });
        self.steps.push(Step::Wait(self.rng.random_range(JOB_MS / 5..JOB_MS * 3 / 4)));
        self.command(Command::CancelJob);
        self.steps.push(Step::Wait(2 * JOB_MS));
    }

    fn interrupt(&mut self, vm: u8) {
        match self.rng.random_range(0..10) {
            0..=2 => self.steps.push(Step::Vm(vm, VmEvent::Migrate)),
            3 | 4 => {
                for host in ["h1", "h2"].map(str::to_owned) {
                    self.steps.extend([Step::Fault(Fault::Crash(host.clone())), Step::Start(host)]);
                }
            }
            5 | 6 => self.command(Command::CancelJob),
            7 => {
                let event = self.pick(&[VmEvent::RemoveCheckpoint, VmEvent::ResetTracking]);
                self.steps.push(Step::Vm(vm, event));
            }
            _ => {
                let fault: Family =
                    self.pick(&[Self::node_power, Self::node_disk, Self::network, Self::power]);
                fault(self);
            }
        }
    }
}
