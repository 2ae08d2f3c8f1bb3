//! The kinds of workloads, and the one table of how they differ. Other code asks for a column of
//! [`KindProfile`], and does not compare kinds.

mod encoding;

pub use encoding::{PointContent, STREAM_POWER_STATE};

/// Declares an enum whose variants have stable names.
macro_rules! named {
    ($(#[$doc:meta])* $name:ident { $($(#[$about:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $($(#[$about])* $variant,)*
        }

        impl $name {
            /// All variants.
            pub const ALL: [Self; [$($text),*].len()] = [$(Self::$variant),*];

            /// The stable name in the API and in metrics.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)*
                }
            }

            /// The inverse of [`Self::as_str`]. A newer release may send other names.
            #[must_use]
            pub fn named(name: &str) -> Option<Self> {
                Self::ALL.into_iter().find(|variant| variant.as_str() == name)
            }
        }
    };
}

named! {
    /// What is protected.
    WorkloadKind {
        /// A virtual machine, backed up through its hypervisor.
        Vm = "vm",
        /// The volumes of a server or a guest, backed up by its own agent.
        Machine = "machine",
        /// The output of a program.
        Stream = "stream",
        /// The base backups of a PostgreSQL cluster that has a WAL archive.
        Database = "database",
        /// The log of a database. It follows the database's group and retention.
        WalArchive = "wal_archive",
    }
}

named! {
    /// What operators can do with some workloads. Holds, locks, copies and verification apply to all.
    WorkloadAction {
        /// Start a backup.
        BackUp = "back_up",
        /// Compare the newest point with its source.
        Compare = "compare",
        /// Leave a disk out of the backups.
        ExcludeDisk = "exclude_disk",
        /// Keep a standby VM.
        Standby = "standby",
        /// Take it off the list.
        Forget = "forget",
        /// Create a new VM from a point.
        RestoreVm = "restore_vm",
        /// Replace the VM, or give a new one its id.
        RestoreInPlace = "restore_in_place",
        /// Run a VM from a point.
        InstantRecovery = "instant_recovery",
        /// Restore one disk as an image.
        RestoreDisk = "restore_disk",
        /// Browse and restore files.
        RestoreFiles = "restore_files",
        /// Write a volume back to a device.
        WriteDevice = "write_device",
        /// Get the bytes of a stream back.
        ReadStream = "read_stream",
        /// Serve as PostgreSQL's `restore_command`.
        ReplayLog = "replay_log",
        /// Restore a point and discard the result.
        TestRestore = "test_restore",
        /// A test restore that boots, without a choice of host.
        BootTest = "boot_test",
    }
}

named! {
    /// What a protection group can demand of its workloads.
    Objective {
        /// A recent recovery point.
        Point = "point",
        /// A recent off-site copy.
        Copy = "copy",
        /// An immutable copy.
        Immutability = "immutability",
        /// A recent restore or test restore.
        Restore = "restore",
    }
}

/// How the recovery points of a workload relate to each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryShape {
    /// Each stands alone, and the coordinators decide when one is made.
    Scheduled,
    /// Each stands alone, and the host can make any number of them.
    HostDriven,
    /// Each is a part of one log: a later one does not replace an earlier one.
    Log,
}

/// A row of the table of kinds.
#[derive(Debug, Clone, Copy)]
pub struct KindProfile {
    /// What messages and reports call it.
    pub noun: &'static str,
    /// What it offers at best. Its state, its host and the point may rule some out.
    pub actions: &'static [WorkloadAction],
    /// Those of its group that it has to meet.
    pub objectives: &'static [Objective],
    /// Decides what retention and copy policies keep.
    pub history: HistoryShape,
    /// Its host's inventory lists it, and so shows when it is gone.
    pub is_inventoried: bool,
    /// Its points hold disks that can be compared with those of the point before.
    pub has_disks: bool,
    /// A complete point holds a hypervisor's definition of it.
    pub has_definition: bool,
}

impl WorkloadKind {
    /// The table.
    #[must_use]
    pub const fn profile(self) -> KindProfile {
        use WorkloadAction::*;
        match self {
            Self::Vm => KindProfile {
                noun: "VM",
                actions: &[
                    BackUp,
                    Compare,
                    ExcludeDisk,
                    Standby,
                    Forget,
                    RestoreVm,
                    RestoreInPlace,
                    InstantRecovery,
                    RestoreDisk,
                    RestoreFiles,
                    TestRestore,
                    BootTest,
                ],
                objectives: &Objective::ALL,
                history: HistoryShape::Scheduled,
                is_inventoried: true,
                has_disks: true,
                has_definition: true,
            },
            Self::Machine => KindProfile {
                noun: "machine",
                actions: &[
                    BackUp,
                    Compare,
                    ExcludeDisk,
                    Forget,
                    RestoreVm,
                    RestoreDisk,
                    RestoreFiles,
                    WriteDevice,
                    TestRestore,
                ],
                objectives: &Objective::ALL,
                history: HistoryShape::Scheduled,
                is_inventoried: true,
                has_disks: true,
                has_definition: false,
            },
            Self::Stream => KindProfile {
                noun: "stream",
                actions: &[BackUp, Forget, ReadStream, TestRestore],
                objectives: &Objective::ALL,
                history: HistoryShape::HostDriven,
                is_inventoried: false,
                has_disks: false,
                has_definition: false,
            },
            Self::Database => KindProfile {
                noun: "database",
                actions: &[BackUp, Forget, ReadStream, ReplayLog, TestRestore],
                // Its id is that of a stream, and some rules see only the id.
                ..Self::Stream.profile()
            },
            Self::WalArchive => KindProfile {
                noun: "WAL archive",
                actions: &[Forget, ReplayLog],
                objectives: &[Objective::Point, Objective::Copy, Objective::Immutability],
                history: HistoryShape::Log,
                is_inventoried: false,
                has_disks: false,
                has_definition: false,
            },
        }
    }

    /// Whether the table lists the action for this kind.
    #[must_use]
    pub fn supports(self, action: WorkloadAction) -> bool {
        self.profile().actions.contains(&action)
    }

    /// What can be done with a point. `makes_vm`: it holds all that a new VM needs.
    pub fn point_actions(self, makes_vm: bool) -> impl Iterator<Item = WorkloadAction> {
        use WorkloadAction::*;
        self.profile().actions.iter().copied().filter(move |action| match action {
            BackUp | Compare | ExcludeDisk | Standby | Forget => false,
            RestoreVm | RestoreInPlace | InstantRecovery | BootTest => makes_vm,
            TestRestore => makes_vm || !self.supports(BootTest),
            RestoreDisk | RestoreFiles | WriteDevice | ReadStream | ReplayLog => true,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_owes_a_proven_restore_exactly_if_it_can_be_tested() {
        for kind in WorkloadKind::ALL {
            let owes = kind.profile().objectives.contains(&Objective::Restore);
            assert_eq!(owes, kind.supports(WorkloadAction::TestRestore), "{kind:?}");
        }
    }
}
