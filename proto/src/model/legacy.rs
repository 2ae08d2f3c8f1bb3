//! Texts by which version 0.1.0 marked facts that are fields now.
//!
//! They occur in stored data and in messages from that version, so they are formats: never reword
//! them. Each is read only as a fallback for its field.

/// End of a recovery point's reason that names an omitted disk.
pub(super) const OMITTED_DISK_SUFFIX: &str = "it is not part of this recovery point";
/// Start of a recovery point's reason that says why no VM can be created from it.
pub(crate) const DISKS_ONLY_PREFIX: &str =
    "only the disks of this point can be restored, no VM can be made of it";
/// Phase of a restore whose VM runs from the recovery point.
pub(super) const RUNS_FROM_POINT_PHASE: &str = "copying disks while the VM runs";
/// Start of the message of a backup that was cancelled because its VM is off or gone.
pub const VM_NOT_THERE_PREFIX: &str = "cancelled by the fabric: VM";
/// Start of the end of an attempt whose lease was lost.
pub const LEASE_LOST_PREFIX: &str = "lost";
/// Why a VM has no base, if it has not been read in full since the coordinators were recovered.
pub const NO_BASE_AFTER_RECOVERY: &str =
    "the coordinators were recovered, and what the hosts did meanwhile is not known";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_are_those_that_were_released() {
        let all = [
            OMITTED_DISK_SUFFIX,
            DISKS_ONLY_PREFIX,
            RUNS_FROM_POINT_PHASE,
            VM_NOT_THERE_PREFIX,
            LEASE_LOST_PREFIX,
            NO_BASE_AFTER_RECOVERY,
        ];
        let pinned = include_str!("../../tests/golden/legacy-texts.txt");
        assert_eq!(all[..], pinned.lines().collect::<Vec<_>>());
    }
}
