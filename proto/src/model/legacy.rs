//! Texts by which stored data of earlier versions marks facts that are fields now.
//!
//! They are formats: never reword them. Each is read only as a fallback for its field.

use crate::ids::VmKey;

/// End of a recovery point's reason that names an omitted disk.
pub(super) const OMITTED_DISK_SUFFIX: &str = "it is not part of this recovery point";
/// Start of a recovery point's reason that says why no VM can be created from it.
pub(crate) const DISKS_ONLY_PREFIX: &str =
    "only the disks of this point can be restored, no VM can be made of it";
/// Points of version 0.1.0 list firmware flash as an omitted disk, with this cause.
pub const FIRMWARE_REASON: &str = "it is the firmware's memory and not a disk";
/// Start of the message of a backup that was cancelled because its VM is off or gone.
pub const VM_NOT_THERE_PREFIX: &str = "cancelled by the fabric: VM";
/// Start of the end of an attempt whose lease was lost.
pub const LEASE_LOST_PREFIX: &str = "lost";
/// Why a VM has no base, if it has not been read in full since the coordinators were recovered.
pub const NO_BASE_AFTER_RECOVERY: &str =
    "the coordinators were recovered, and what the hosts did meanwhile is not known";
/// Start and middle of a [`tracking_notice`].
const TRACKING_NOTICE_PREFIX: &str = "change tracking of ";
const TRACKING_NOTICE_INFIX: &str = " starts over: ";

/// The warning that versions up to 0.4.0 store in each job that resets a VM's change tracking. It
/// needs no attention, so later versions store none.
#[must_use]
pub fn tracking_notice(vm: &VmKey, why: &str) -> String {
    format!("{TRACKING_NOTICE_PREFIX}{vm}{TRACKING_NOTICE_INFIX}{why}")
}

/// Whether a job's warning is a [`tracking_notice`].
#[must_use]
pub fn is_tracking_notice(warning: &str) -> bool {
    let rest = warning.strip_prefix(TRACKING_NOTICE_PREFIX);
    let parts = rest.and_then(|rest| rest.split_once(TRACKING_NOTICE_INFIX));
    parts.is_some_and(|(vm, _)| vm.parse::<VmKey>().is_ok())
}

/// The cause and the remedy in the one text by which the records of 0.5.0 and before say why a VM
/// cannot be backed up.
#[must_use]
pub fn split_blocker_text(text: &str) -> (&str, &str) {
    text.split_once("; ").unwrap_or((text, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_released_notice_about_a_vm_is_a_tracking_notice() {
        let vm = "c1/9509d920-0000-4000-8000-000000000001";
        let released = format!("change tracking of {vm} starts over: restore of web");
        assert_eq!(tracking_notice(&vm.parse().unwrap(), "restore of web"), released);
        assert!(is_tracking_notice(&released));
        assert!(!is_tracking_notice("change tracking of web.vhdx starts over: it was off"));
    }

    #[test]
    fn the_texts_are_those_that_were_released() {
        let all = [
            OMITTED_DISK_SUFFIX,
            DISKS_ONLY_PREFIX,
            VM_NOT_THERE_PREFIX,
            LEASE_LOST_PREFIX,
            NO_BASE_AFTER_RECOVERY,
        ];
        let pinned = include_str!("../../tests/golden/legacy-texts.txt");
        assert_eq!(all[..], pinned.lines().collect::<Vec<_>>());
    }
}
