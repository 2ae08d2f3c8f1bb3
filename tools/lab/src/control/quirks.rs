//! Switches for the behaviour of Hyper-V that no source settles.

use serde::{Deserialize, Serialize};

use super::{Fault, FaultKind};

macro_rules! quirks {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// The other plausible answer to an open question about real hosts. It is set like a fault.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        pub enum Quirk {
            $($(#[$doc])* $name,)*
        }

        impl Quirk {
            /// Every switch.
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

quirks! {
    /// Methods finish before they return, and name their results in out parameters.
    MethodsFinishAtOnce,
    /// A finished job is not associated with what it created.
    JobsNameNoResult,
    /// A checkpoint's definition file has the GUID of the checkpoint, not that of the VM.
    CheckpointFileHasOwnId,
    /// A checkpoint's definition file lists no other checkpoints, and none can be imported for it.
    CheckpointFileListsNoCheckpoints,
    /// A VM can be imported under the GUID of an existing one; only its realization fails.
    PlannedVmMayShareId,
    /// No definition can be imported under its own GUID.
    ImportNeedsNewId,
    /// A VM that is imported under a new GUID loses its dynamic MAC addresses.
    NewIdClearsAddresses,
    /// The guest state folder of a planned VM cannot be changed.
    GuestStateRootIsFixed,
    /// No device can be removed from a planned VM with a saved state.
    SavedVmKeepsDevices,
    /// The dynamic MAC address of a planned VM cannot be cleared.
    DynamicAddressIsFixed,
    /// After an export without storage, merges wait until the VM is turned off.
    MergesStayPaused,
    /// Removing a VM merges its checkpoints into its disks, instead of leaving their files.
    RemovalMergesCheckpoints,
    /// Checkpoints have no security settings of their own.
    NoSecurityAtCheckpoints,
    /// `UserSnapshotType` 2 (disabled) also prevents recovery checkpoints.
    DisabledCheckpointsBlockBackups,
    /// Frozen disk files of a running VM open only through the virtual disk service.
    FrozenFilesAreLocked,
    /// The image service does not describe the file that a running VM writes to.
    ActiveDiskHasNoSettings,
    /// A reference point names disks otherwise than the settings of its VM.
    ReferencePointsRenameDisks,
    /// The InstanceID of a reference point lacks the VM's GUID, as reported from Server 2025.
    ReferencePointIdLacksVm,
    /// Changes are listed only for less than a whole disk at a time.
    ChangesOnlyInParts,
    /// The first request for changes starts a job, and its repetition gets the answer.
    ChangesAfterJob,
    /// Change tracking ids stay valid when a checkpoint is applied, and the discarded writes are not
    /// reported as changes.
    IdsSurviveApply,
    /// Change tracking ids stay valid when a VM's storage is moved.
    IdsSurviveStorageMove,
    /// `AddVirtualMachine` takes a VM's name, and not its GUID.
    ClusterWantsVmName,
    /// The cluster refuses queries with conditions on private properties.
    NoQueriesOnPrivateProperties,
    /// Errors of the cluster's methods contain no Win32 code.
    ClusterErrorsLackCodes,
    /// A new iSCSI disk is offline and read-only, and stays read-only for a guest.
    NewDisksAreReadOnly,
    /// The iSCSI initiator takes no loopback address but 127.0.0.1.
    PortalsOnlyAtLocalhost,
}

impl Quirk {
    /// Whether a strict lab has it. A new quirk does, unless it is listed here.
    #[must_use]
    pub fn is_strict(self) -> bool {
        let is_convenient = matches!(self, Self::MethodsFinishAtOnce | Self::IdsSurviveStorageMove);

        // No agent can work around these, so `node qualify` reports what such a host cannot do.
        let takes_feature_away = matches!(
            self,
            Self::CheckpointFileHasOwnId
                | Self::ImportNeedsNewId
                | Self::NewIdClearsAddresses
                | Self::CheckpointFileListsNoCheckpoints
                | Self::DisabledCheckpointsBlockBackups
                | Self::FrozenFilesAreLocked
                | Self::ActiveDiskHasNoSettings
                | Self::MergesStayPaused
                | Self::PortalsOnlyAtLocalhost
        );
        !is_convenient && !takes_feature_away
    }
}

impl From<Quirk> for Fault {
    fn from(quirk: Quirk) -> Self {
        Self::new(FaultKind::Quirk(quirk))
    }
}
