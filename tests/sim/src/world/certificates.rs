//! The validity periods of the machines' certificates. The product decides when each is renewed, and for
//! which period. Connections do not check them.

use std::time::Duration;

use outrider_process::identity::Validity;
use outrider_proto::time::DAY;

use super::World;
use super::vms::HOSTS;

impl World {
    /// Renews what is due, after time has passed or a clock has changed.
    pub(super) fn renew_certificates(&self) {
        let shown = |machine: &str| Duration::from_millis(self.clocks.shown_ms(machine));
        let true_now = Duration::from_millis(self.clocks.true_ms());
        let leader = format!("c{}", self.coordinators.log.leaders().first().unwrap_or(&1));
        let coordinators = self.coordinators.ids().map(|id| format!("c{id}"));
        let mut certificates = self.certificates.borrow_mut();
        for machine in coordinators.chain(self.storage.names()).chain(HOSTS.map(str::to_owned)) {
            let (issuer, days) =
                if machine.starts_with('c') { (&machine, 365) } else { (&leader, 90) };
            let first = Validity::starting(true_now, DAY * days);
            let current = certificates.entry(machine.clone()).or_insert(first);
            if current.contains(shown(&machine)) && shown(&machine) < current.due() {
                continue;
            }
            let new = current.renewed(shown(issuer), current.length());
            if shown(issuer).abs_diff(true_now) > DAY {
                self.recorder.reach("a certificate was renewed by a wrong clock");
            }
            if current.contains(true_now) && !new.contains(true_now) {
                let text = format!("{machine} had {current:?}, and got {new:?} at {true_now:?}");
                self.recorder.fail("the right clock accepts a renewed certificate", text);
            }
            *current = new;
        }
    }
}
