//! The conditions that a VM can be in.

/// Whether a VM can be restored to a recent enough state; the worst condition first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Condition {
    /// The last run failed, or no backup of the VM can be made.
    Failing,
    /// The VM has no recovery point.
    Never,
    /// The newest recovery points are damaged, and no undamaged one is recent enough.
    Damaged,
    /// The newest recovery point is older than the schedule allows.
    Late,
    /// No host has the VM any more.
    Gone,
    /// The VM is off, and its hypervisor can read only running VMs.
    Off,
    /// The VM's group is paused.
    Paused,
    /// The VM is not in a protection group.
    Ungrouped,
    /// The VM has recovery points, and its group runs only on request.
    OnDemand,
    /// The VM is a replica, a test failover or a duplicate of another VM.
    Copy,
    /// The VM has a recent enough recovery point.
    Protected,
}

impl Condition {
    /// Whether operators should look at the VM.
    pub(crate) fn is_at_risk(self) -> bool {
        self < Self::Copy
    }

    /// All conditions.
    pub(crate) const ALL: [Self; 11] = [
        Self::Failing,
        Self::Never,
        Self::Damaged,
        Self::Late,
        Self::Gone,
        Self::Off,
        Self::Paused,
        Self::Ungrouped,
        Self::OnDemand,
        Self::Copy,
        Self::Protected,
    ];

    /// The name of the condition. It is stable, because scripts and metrics use it.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Failing => "failing",
            Self::Never => "never-backed-up",
            Self::Damaged => "damaged",
            Self::Late => "late",
            Self::Gone => "gone",
            Self::Off => "off",
            Self::Paused => "paused",
            Self::Ungrouped => "no-group",
            Self::OnDemand => "on-demand",
            Self::Copy => "copy",
            Self::Protected => "protected",
        }
    }
}
