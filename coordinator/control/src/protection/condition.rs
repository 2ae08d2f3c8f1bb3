//! The conditions that a VM can be in.

/// Whether a VM can be restored to a recent enough state; the worst condition first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Condition {
    /// The VM's present data has or follows an open finding, or a point that is marked suspect.
    Infected,
    /// The last run failed, or no backup of the VM can be made.
    Failing,
    /// The VM has no recovery point.
    Never,
    /// The newest recovery points are damaged, and no undamaged one is recent enough.
    Damaged,
    /// The VM would be protected, but storage nodes that a restore needs are offline.
    Unavailable,
    /// The last test restore of the VM, or a verification of its newest recovery point, failed.
    TestFailed,
    /// The newest recovery point is older than the schedule allows.
    Late,
    /// The disks of the newest recovery point can be restored, but no VM can be created from it.
    DisksOnly,
    /// The newest recovery point lacks a disk of the VM.
    Incomplete,
    /// No host has the VM any more.
    Gone,
    /// The VM is off, and its hypervisor can read only running VMs.
    Off,
    /// The VM or its group is paused.
    Paused,
    /// The VM is not in a protection group.
    Ungrouped,
    /// The VM has recovery points, and its group runs only on request.
    OnDemand,
    /// The VM is a replica, a test failover or a duplicate of another VM.
    Copy,
    /// A restore has created the VM beside its original, and its first run is not due yet.
    Restored,
    /// The VM has a complete and recent enough recovery point, and nothing speaks against a restore.
    Protected,
}

/// How urgently operators should look at a VM; the least urgent first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    #[default]
    Ok,
    Info,
    Warning,
    Critical,
}

impl Severity {
    /// The stable name in the API.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

impl Condition {
    pub(super) fn severity(self, has_alarm: bool) -> Severity {
        match self {
            Self::Protected => Severity::Ok,
            Self::Copy | Self::Restored | Self::OnDemand => Severity::Info,
            Self::DisksOnly | Self::Incomplete => Severity::Warning,
            // These begin harmlessly: a first run is not due yet, or a pause is short.
            Self::Never | Self::Gone | Self::Off | Self::Paused | Self::Ungrouped if !has_alarm => {
                Severity::Warning
            }
            _ => Severity::Critical,
        }
    }

    /// Whether operators should look at the VM.
    pub fn is_at_risk(self) -> bool {
        self < Self::Copy
    }

    /// Whether totals and reports count the VM.
    pub fn needs_backups(self) -> bool {
        !matches!(self, Self::Copy | Self::Restored)
    }

    /// All conditions.
    pub const ALL: [Self; 17] = [
        Self::Infected,
        Self::Failing,
        Self::Never,
        Self::Damaged,
        Self::Unavailable,
        Self::TestFailed,
        Self::Late,
        Self::DisksOnly,
        Self::Incomplete,
        Self::Gone,
        Self::Off,
        Self::Paused,
        Self::Ungrouped,
        Self::OnDemand,
        Self::Copy,
        Self::Restored,
        Self::Protected,
    ];

    /// The name of the condition. It is stable, because scripts and metrics use it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Infected => "infected",
            Self::Failing => "failing",
            Self::Never => "never-backed-up",
            Self::Damaged => "damaged",
            Self::Unavailable => "unavailable",
            Self::TestFailed => "test-failed",
            Self::Late => "late",
            Self::DisksOnly => "disks-only",
            Self::Incomplete => "incomplete",
            Self::Gone => outrider_state::conditions::GONE,
            Self::Off => outrider_state::conditions::OFF,
            Self::Paused => "paused",
            Self::Ungrouped => "no-group",
            Self::OnDemand => "on-demand",
            Self::Copy => "copy",
            Self::Restored => "restored-copy",
            Self::Protected => "protected",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_knows_all_conditions_in_their_order() {
        assert_eq!(Condition::ALL.map(Condition::as_str), outrider_api::text::CONDITIONS);
    }
}
