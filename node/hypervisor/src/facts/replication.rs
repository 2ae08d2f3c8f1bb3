//! Hyper-V Replica.

/// A replication relationship.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicationRelationship {
    /// This VM's side of it.
    pub side: ReplicaSide,
    /// State of the replication.
    pub state: ReplicationState,
    /// Health of the replication.
    pub health: ReplicationHealth,
}

/// The role of this VM in a replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaSide {
    /// The side that sends changes.
    Primary,
    /// The side that receives changes.
    Replica,
    /// A test failover of a replica.
    Test,
    /// Receives from a replica.
    Extended,
}

impl ReplicaSide {
    /// Derives the side from a ReplicationMode; `None` for a VM that is not replicated.
    #[must_use]
    pub fn of(mode: u64) -> Option<Self> {
        match mode {
            1 => Some(Self::Primary),
            2 => Some(Self::Replica),
            3 => Some(Self::Test),
            4 => Some(Self::Extended),
            _ => None,
        }
    }

    /// Whether the VM is off while the host writes received changes to its disks.
    #[must_use]
    pub fn receives(self) -> bool {
        matches!(self, Self::Replica | Self::Extended)
    }
}

/// `ReplicationState` of Hyper-V.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicationState {
    /// 0
    Disabled,
    /// 1
    ReadyForInitial,
    /// 2
    InitialRunning,
    /// 3
    Replicating,
    /// 4
    Synced,
    /// 5
    Recovered,
    /// 6
    Committed,
    /// 7
    Suspended,
    /// 8
    Critical,
    /// 9
    ResyncRequired,
    /// 10
    Resynchronizing,
    /// 11
    ResyncSuspended,
    /// 12
    FailoverRunning,
    /// 13
    FailbackRunning,
    /// 14
    FailbackComplete,
    /// 15
    DiskUpdate,
    /// 16
    DiskUpdateCritical,
    /// 17 and all later values.
    Other(u64),
}

impl ReplicationState {
    /// Converts Hyper-V's number.
    #[must_use]
    pub fn of(number: u64) -> Self {
        match number {
            0 => Self::Disabled,
            1 => Self::ReadyForInitial,
            2 => Self::InitialRunning,
            3 => Self::Replicating,
            4 => Self::Synced,
            5 => Self::Recovered,
            6 => Self::Committed,
            7 => Self::Suspended,
            8 => Self::Critical,
            9 => Self::ResyncRequired,
            10 => Self::Resynchronizing,
            11 => Self::ResyncSuspended,
            12 => Self::FailoverRunning,
            13 => Self::FailbackRunning,
            14 => Self::FailbackComplete,
            15 => Self::DiskUpdate,
            16 => Self::DiskUpdateCritical,
            other => Self::Other(other),
        }
    }
}

/// `ReplicationHealth` of Hyper-V.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicationHealth {
    /// 1
    Ok,
    /// 2
    Warning,
    /// 3
    Critical,
    /// 0 and all later values.
    NotReported,
}

impl ReplicationHealth {
    /// Converts Hyper-V's number.
    #[must_use]
    pub fn of(number: u64) -> Self {
        match number {
            1 => Self::Ok,
            2 => Self::Warning,
            3 => Self::Critical,
            _ => Self::NotReported,
        }
    }
}
