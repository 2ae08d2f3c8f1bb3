//! Alarms about virtual TPMs whose keys exist only on their hosts. Pure.

use std::collections::BTreeMap;

use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::inventory::guardians::KeyCustody;

use crate::alarm::{Alarm, AlarmCode};
use crate::protection::flaws::tpm_keys_remedy;

/// One alarm for each set of guardians: the VMs of a host usually share theirs.
pub fn alarms(state: &State) -> Vec<Alarm> {
    let mut unsaved: BTreeMap<String, Vec<&VmKey>> = BTreeMap::new();
    for (vm, report) in &state.guardians.vms {
        if state.guardians.custody(vm) == Some(KeyCustody::Unsaved) {
            unsaved.entry(report.subject(vm)).or_default().push(vm);
        }
    }
    let alarm = |(subject, vms): (String, Vec<&VmKey>)| {
        let first = vms[0];
        let name = &state.vms.get(first)?.name;
        let others = match vms.len() - 1 {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let what = format!(
            "no backup holds the keys of the virtual TPM of VM {name:?}{others}: after the loss of \
             its hosts, a restored VM would not start"
        );
        let next = tpm_keys_remedy(state, first);
        Some(Alarm::new(AlarmCode::GuardiansUnsaved, format!("guardian/{subject}"), what, next))
    };
    unsaved.into_iter().filter_map(alarm).collect()
}

#[cfg(test)]
mod tests {
    use outrider_state::Change;
    use outrider_state::inventory::guardians::GuardianReport;
    use outrider_state::testing::World;

    use super::*;

    #[test]
    fn a_confirmation_covers_exactly_the_same_guardians() {
        let mut w = World::new();
        let cases: [(&[&str], bool); 6] = [
            (&["A"], false),
            (&["A"], false),
            (&["A", "B"], false),
            (&["C"], true),
            (&[], false),
            (&[], false),
        ];
        for (number, (guardians, keys_kept)) in (1..).zip(cases) {
            let vm = w.vm(number, "hv1");
            let guardians = guardians.iter().map(ToString::to_string).collect();
            w.state
                .guardians
                .vms
                .insert(vm, GuardianReport { has_tpm: true, guardians, keys_kept });
        }
        let active = alarms(&w.state);
        assert!(active.len() == 4 && active[0].what.contains("and 1 more"), "{active:?}");
        w.apply(Change::ConfirmGuardians { subject: "A".into(), confirmed: true });
        assert_eq!(alarms(&w.state), active[1..]);
        w.apply(Change::ConfirmGuardians { subject: "A".into(), confirmed: false });
        assert_eq!(alarms(&w.state), active);
    }
}
