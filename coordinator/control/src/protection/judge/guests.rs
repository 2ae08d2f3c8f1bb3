//! Judges whether the backups of a VM and of the guest in it together hold every disk.

use outrider_proto::shell::quote;
use outrider_proto::source::is_guest;
use outrider_state::inventory::guests::uncovered_disks;
use outrider_state::points::Point;

use super::{ProtectionEvaluator, Subject};
use crate::protection::Condition;

impl ProtectionEvaluator<'_> {
    /// What no backup holds of the VM whose newest point this is, and the remedy.
    pub(super) fn missing_disks(
        &self,
        subject: &Subject<'_>,
        point: &Point,
    ) -> Option<(String, String)> {
        let omitted = point.missing_disks().len();
        let lacks = |next| {
            (omitted > 0).then(|| (format!("is backed up without {omitted} of its disks"), next))
        };
        let Some((name, guest)) =
            self.guests.get(subject.key).filter(|_| !is_guest(&subject.key.realm))
        else {
            return (omitted > 0).then(|| remedy(subject, point)).and_then(lacks);
        };
        let argument = quote(name);
        let inside = guest.devices.as_ref().and_then(|(id, devices)| {
            let point = self.state.points.get(id).filter(|point| self.state.is_good(point))?;
            Some((self.state.vms.get_key_value(&point.vm)?, devices))
        });
        let Some(((key, machine), devices)) = inside.filter(|((key, _), _)| is_guest(&key.realm))
        else {
            return lacks(format!(
                "install the agent of {name}, add it to a group, and run `outrider backup run --vm {argument}`"
            ));
        };
        // Volumes that the machine's point omits are weighed below.
        let machine = self.subject(key, machine);
        let flaw = self
            .restorability(&machine)
            .into_iter()
            .find(|it| it.condition != Condition::Incomplete);
        let state = flaw.unwrap_or_else(|| self.backups(&machine));
        let is_on_demand = subject.group.is_none_or(|(_, group)| group.policy.every_ms == 0);
        let is_current = state.condition == Condition::Protected
            || state.condition == Condition::OnDemand && is_on_demand;
        let mut devices = devices.clone();
        devices.iter_mut().for_each(|device| device.is_backed_up &= is_current);
        let uncovered = uncovered_disks(&devices, point).join(", ");
        (!uncovered.is_empty()).then(|| match is_current {
            true => (
                format!("may have disks that neither its host nor {name} backs up: {uncovered}"),
                format!("add all their volumes to `[machine] volumes` there, and run `outrider backup run --vm {argument}`"),
            ),
            false => (format!("relies for {uncovered} on {name}, which {}", state.why), format!("see `outrider vm show {argument}`")),
        })
    }
}

fn remedy(subject: &Subject<'_>, point: &Point) -> String {
    let cure = match point.is_of_vm() {
        true => format!(
            "back them up from inside the guest: `outrider fabric token create --role guest --vm {}`",
            subject.argument()
        ),
        false => "move them to LVM or NTFS, or list the others in `[machine] volumes`".to_owned(),
    };
    format!("`outrider point show {}` shows which and why; {cure}", point.id)
}
