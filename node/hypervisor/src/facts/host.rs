//! A host, and its state in the failover cluster.

/// The state of a VM's group in the failover cluster.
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
    /// Whether the node's last drain left roles behind.
    pub drain_failed: bool,
    /// Whether the node recently lost contact with the cluster; its VMs keep running unmonitored.
    pub isolated: bool,
    /// Whether the node lost contact with the cluster too often.
    pub quarantined: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_release_follows_from_the_build_and_an_unknown_one_passes() {
        let release = |build| HostState { build, ..HostState::default() }.release();
        assert_eq!(release(Some(7601)), HyperVRelease::Server2012);
        assert_eq!(release(Some(9200)), HyperVRelease::Server2012);
        assert_eq!(release(Some(9600)), HyperVRelease::Server2012R2);
        assert_eq!(release(Some(14393)), HyperVRelease::Server2016);
        assert_eq!(release(Some(26100)), HyperVRelease::Server2016);
        assert_eq!(release(None), HyperVRelease::Server2016);
    }
}
