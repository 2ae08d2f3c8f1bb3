//! Facts that a hypervisor reports about a VM, its guest, its volumes and its host. The consistency
//! plan and the prechecks decide on them. Every type has a value for "unknown", and an unknown fact
//! never blocks a backup.

use std::path::PathBuf;

/// The facts of one VM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmFacts {
    /// The guest, as its integration services report it.
    pub guest: GuestFacts,
    /// Replication relationships; a replica that is itself replicated (extended replication) has
    /// two.
    pub replication: Vec<ReplicationRelationship>,
    /// Whether the VM has a SCSI controller.
    pub scsi: Option<bool>,
    /// Whether the VM is shielded: the host cannot look inside.
    pub shielded: bool,
    /// Whether the VM has a virtual TPM.
    pub vtpm: bool,
    /// The type of user checkpoints that the VM is configured for.
    pub user_snapshots: UserCheckpointType,
    /// Number of user checkpoints.
    pub user_checkpoints: usize,
    /// False when checkpoint files are on another volume than the disks (matters up to Server 2012
    /// R2).
    pub checkpoints_beside_disks: Option<bool>,
    /// Its cluster group; `None` for a VM that is not highly available.
    pub group: Option<ClusterGroupState>,
    /// The host it runs on.
    pub host: HostState,
}

/// A guest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GuestFacts {
    /// The kind of guest.
    pub kind: GuestKind,
    /// Name of the operating system, as the guest reports it.
    pub os: String,
    /// Version of its operating system.
    pub os_version: String,
    /// The backup (volume shadow copy) service.
    pub backup: ServiceState,
    /// The data exchange service, which reports the operating system.
    pub exchange: ServiceState,
    /// Whether the integration services are of another version than the host's.
    pub other_version: Option<bool>,
}

/// Kinds of guests, which differ in how they are quiesced.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum GuestKind {
    /// Quiesced by the writers of the volume shadow copy service.
    Windows,
    /// Linux or BSD: a daemon freezes the mounted file systems.
    Unix,
    /// Any guest with the QEMU guest agent. It freezes the mounted file systems and does not report
    /// whether applications took part.
    QemuAgent,
    /// Unknown.
    #[default]
    Unknown,
}

impl GuestKind {
    /// Derives the kind from the name of the operating system.
    #[must_use]
    pub fn of(os: &str) -> Self {
        let os = os.to_ascii_lowercase();
        let is = |words: &[&str]| words.iter().any(|w| os.contains(w));
        if is(&["windows"]) {
            Self::Windows
        } else if is(&[
            "linux", "bsd", "ubuntu", "debian", "red hat", "rhel", "centos", "rocky", "alma",
            "suse", "oracle", "fedora", "photon",
        ]) {
            Self::Unix
        } else {
            Self::Unknown
        }
    }
}

/// State of an integration service (facts, section 1.4).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ServiceState {
    /// Works, with a current protocol.
    Running,
    /// Works, with an older protocol that the host still accepts.
    RunningOlderProtocol,
    /// Uses a protocol that the host does not accept.
    Incompatible,
    /// Has never answered: not installed, or not running.
    NoContact,
    /// Has answered before, but does not now.
    LostContact,
    /// Disabled for this VM.
    Disabled,
    /// Unknown.
    #[default]
    Unknown,
}

impl ServiceState {
    /// Derives the state from a component's EnabledState and its first OperationalStatus.
    #[must_use]
    pub fn of(enabled: Option<u64>, status: Option<u64>) -> Self {
        match (enabled, status) {
            (Some(3), _) => Self::Disabled,
            (_, Some(2)) => Self::Running,
            (_, Some(3)) => Self::RunningOlderProtocol,
            (_, Some(7)) => Self::Incompatible,
            (_, Some(12)) => Self::NoContact,
            (_, Some(13)) => Self::LostContact,
            _ => Self::Unknown,
        }
    }

    /// Whether the service can be used.
    #[must_use]
    pub fn answers(self) -> bool {
        matches!(self, Self::Running | Self::RunningOlderProtocol)
    }
}

/// A replication relationship (facts, section 1.1).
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

/// UserSnapshotType: the type of checkpoint that the VM gets when a user requests one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UserCheckpointType {
    /// 2: no checkpoints.
    Disabled,
    /// 3: a production checkpoint; a standard one if that fails.
    Production,
    /// 4: a production checkpoint only.
    ProductionOnly,
    /// 5: a standard checkpoint, with memory.
    Standard,
    /// Unknown.
    #[default]
    Unknown,
}

impl UserCheckpointType {
    /// Converts Hyper-V's number.
    #[must_use]
    pub fn of(number: Option<u64>) -> Self {
        match number {
            Some(2) => Self::Disabled,
            Some(3) => Self::Production,
            Some(4) => Self::ProductionOnly,
            Some(5) => Self::Standard,
            _ => Self::Unknown,
        }
    }
}

/// The state of a VM's group in the failover cluster (facts, section 4.1).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClusterGroupState {
    /// Whether an operation has locked the group or one of its resources.
    pub locked: bool,
    /// Whether the group is queued for a move.
    pub queued: bool,
    /// Whether the VM runs on a node that lost contact with the cluster.
    pub unmonitored: bool,
    /// Whether taking the group offline saves the VM (OfflineAction 1); `None` when unknown.
    pub offline_saves: Option<bool>,
}

/// Facts about a host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostState {
    /// Windows build, e.g. 20348; `None` when unknown.
    pub build: Option<u32>,
    /// ClusterFunctionalLevel; `None` outside a cluster or when unknown.
    pub functional_level: Option<u32>,
    /// The node's state in the cluster.
    pub node: ClusterNodeState,
}

/// Releases of Hyper-V that differ in how a VM is captured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HyperVRelease {
    /// Server 2008 R2 and 2012: the writer takes a child snapshot or saves the VM.
    Server2012,
    /// Server 2012 R2: the writer takes a child snapshot or a checkpoint.
    Server2012R2,
    /// Server 2016 and later: checkpoints and change tracking.
    Server2016,
}

impl HostState {
    /// The release of Hyper-V. A host of unknown build counts as Server 2016 or later: an older one
    /// lacks the services that are called next, and those calls then fail.
    #[must_use]
    pub fn release(&self) -> HyperVRelease {
        match self.build {
            Some(build) if build < 9600 => HyperVRelease::Server2012,
            Some(build) if build < 14393 => HyperVRelease::Server2012R2,
            _ => HyperVRelease::Server2016,
        }
    }

    /// The product name of the release.
    #[must_use]
    pub fn release_name(&self) -> String {
        match self.build {
            None => "an unknown release of Windows Server".into(),
            Some(0..=7600) => "Windows Server 2008 or older".into(),
            Some(7601) => "Windows Server 2008 R2".into(),
            Some(9200) => "Windows Server 2012".into(),
            Some(9600) => "Windows Server 2012 R2".into(),
            Some(14393) => "Windows Server 2016".into(),
            Some(17763) => "Windows Server 2019".into(),
            Some(20348) => "Windows Server 2022".into(),
            Some(26100) => "Windows Server 2025".into(),
            Some(other) => format!("Windows build {other}"),
        }
    }
}

/// The state of a cluster node, as the cluster reports it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClusterNodeState {
    /// Paused: takes no new VMs.
    pub paused: bool,
    /// Whether the node is being drained.
    pub draining: bool,
    /// Whether the node recently lost contact with the cluster; its VMs keep running unmonitored.
    pub isolated: bool,
    /// Whether the node lost contact with the cluster too often.
    pub quarantined: bool,
}

/// A volume that stores disks of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageVolume {
    /// Mount point of the volume, or the folder of the disks.
    pub folder: PathBuf,
    /// Free bytes.
    pub free: u64,
    /// Bytes that the files of the VM's disks take there, of those that a checkpoint freezes.
    pub disk_bytes: u64,
    /// How this host currently reaches the volume.
    pub access: VolumeAccess,
    /// How this host usually reaches the volume.
    pub usual: VolumeAccess,
}

/// Bytes that the file of a disk takes on its volume; the size of the disk if that is unknown. Blocks.
pub fn allocated_bytes(file: &std::path::Path, size: u64) -> u64 {
    // The file of a VM with checkpoints holds only what has changed since the last one.
    let is_part =
        |e: &std::ffi::OsStr| e.eq_ignore_ascii_case("avhdx") || e.eq_ignore_ascii_case("avhd");
    if size > 0 && file.extension().is_some_and(is_part) {
        return size;
    }
    let Some(found) = std::fs::metadata(file).ok().filter(std::fs::Metadata::is_file) else {
        return size;
    };
    #[cfg(unix)]
    let taken = std::os::unix::fs::MetadataExt::blocks(&found) * 512;
    #[cfg(not(unix))]
    let taken = found.len();
    if size == 0 { taken } else { taken.min(size) }
}

/// How a Cluster Shared Volume is reached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum VolumeAccess {
    /// The host reads and writes the volume directly.
    Direct,
    /// Over the network through another node.
    Redirected,
    /// Not reachable at the moment.
    None,
    /// Not a Cluster Shared Volume, or unknown.
    #[default]
    Unknown,
}

impl VolumeAccess {
    /// Derives the access from a FaultState: bits 1 redirected, 2 no access, 8 dismounted. Bit 4,
    /// maintenance, says nothing about this host's access.
    #[must_use]
    pub fn of(fault_state: Option<u64>) -> Self {
        match fault_state {
            None => Self::Unknown,
            Some(bits) if bits & (2 | 8) != 0 => Self::None,
            Some(bits) if bits & 1 != 0 => Self::Redirected,
            Some(_) => Self::Direct,
        }
    }
}

/// The format of a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DiskFileFormat {
    /// A VHDX file or a differencing disk of one.
    #[default]
    Vhdx,
    /// A VHD file or a differencing disk of one: no change tracking.
    Vhd,
    /// A VHD set, shared between VMs.
    VhdSet,
    /// A device instead of a file.
    Device,
    /// An image of another hypervisor.
    Image,
}

impl DiskFileFormat {
    /// Derives the format from the file's name.
    #[must_use]
    pub fn of(path: &str) -> Self {
        let name = path.to_ascii_lowercase();
        if name.ends_with(".vhds") {
            Self::VhdSet
        } else if name.ends_with(".vhd") || name.ends_with(".avhd") {
            Self::Vhd
        } else {
            Self::Vhdx
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Facts, section 1.4: the two status numbers of a component.
    #[test]
    fn an_integration_service_is_reason_of_its_two_states() {
        let table = [
            (Some(2), Some(2), ServiceState::Running, true),
            (Some(2), Some(3), ServiceState::RunningOlderProtocol, true),
            (Some(2), Some(7), ServiceState::Incompatible, false),
            (Some(2), Some(12), ServiceState::NoContact, false),
            (Some(2), Some(13), ServiceState::LostContact, false),
            (Some(3), Some(2), ServiceState::Disabled, false),
            (None, None, ServiceState::Unknown, false),
        ];
        for (enabled, status, expected, answers) in table {
            let found = ServiceState::of(enabled, status);
            assert_eq!((found, found.answers()), (expected, answers), "{enabled:?} {status:?}");
        }
    }

    #[test]
    fn guests_are_reason_of_the_name_of_their_system() {
        let table = [
            ("Windows Server 2022 Datacenter", GuestKind::Windows),
            ("Ubuntu 22.04.3 LTS", GuestKind::Unix),
            ("Red Hat Enterprise Linux", GuestKind::Unix),
            ("FreeBSD 14.1", GuestKind::Unix),
            ("", GuestKind::Unknown),
            ("TempleOS", GuestKind::Unknown),
        ];
        for (os, expected) in table {
            assert_eq!(GuestKind::of(os), expected, "{os}");
        }
    }

    #[test]
    fn releases_are_reason_of_their_build_and_an_unknown_one_is_not_held_against_the_host() {
        let release = |build| HostState { build, ..HostState::default() }.release();
        assert_eq!(release(Some(7601)), HyperVRelease::Server2012);
        assert_eq!(release(Some(9200)), HyperVRelease::Server2012);
        assert_eq!(release(Some(9600)), HyperVRelease::Server2012R2);
        assert_eq!(release(Some(14393)), HyperVRelease::Server2016);
        assert_eq!(release(Some(26100)), HyperVRelease::Server2016);
        assert_eq!(release(None), HyperVRelease::Server2016);
    }

    #[test]
    fn formats_and_redirection_are_reason_of_names_and_bits() {
        assert_eq!(DiskFileFormat::of(r"C:\a\B.VHDX"), DiskFileFormat::Vhdx);
        assert_eq!(DiskFileFormat::of(r"C:\a\b.vhd"), DiskFileFormat::Vhd);
        assert_eq!(DiskFileFormat::of(r"C:\a\b.avhd"), DiskFileFormat::Vhd);
        assert_eq!(DiskFileFormat::of(r"C:\a\b.vhds"), DiskFileFormat::VhdSet);
        assert_eq!(VolumeAccess::of(Some(0)), VolumeAccess::Direct);
        assert_eq!(VolumeAccess::of(Some(1)), VolumeAccess::Redirected);
        assert_eq!(VolumeAccess::of(Some(3)), VolumeAccess::None);
        assert_eq!(VolumeAccess::of(Some(8)), VolumeAccess::None);
        assert_eq!(VolumeAccess::of(None), VolumeAccess::Unknown);
    }
}
