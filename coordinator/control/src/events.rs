//! What agents report about their VMs, and what the leader observes about the agents.

use std::time::Duration;

use outrider_proto::ids::{VmGuid, VmKey};
use outrider_state::inventory::vms::VmReport;

/// A VM instance as one agent reports it.
#[derive(Debug, Clone, PartialEq)]
pub struct VmInstance {
    pub facts: VmReport,
    /// False for a planned VM, which never claims its placement.
    pub realized: bool,
    /// The owner that the cluster database names, as read by this agent.
    pub owner: Option<String>,
    pub hints: CloneHints,
}

/// What an agent reports.
#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "most events are of the largest kind")]
pub enum FollowEvent {
    /// All VMs on the host, and the cluster's list of nodes that are up and down.
    Inventory {
        host: String,
        realm: String,
        vms: Vec<VmInstance>,
        up: Vec<String>,
        down: Vec<String>,
    },
    /// A VM appeared or changed.
    Seen { host: String, instance: VmInstance },
    /// The host no longer has the VM.
    Gone { host: String, vm: VmKey },
    /// The cluster database names an owner.
    Owner { vm: VmKey, owner: String },
    /// The cluster database reports a host as up or down.
    Host { realm: String, host: String, up: bool },
    /// This leader has had no message from the host's agent for longer than any lease lives, or has one
    /// again.
    Unreachable { host: String, silent: bool },
    /// The host was removed from the fabric.
    Forgotten { host: String },
    /// A host's answer to a search for VMs that no host reports.
    Searched(SearchResult),
    /// The state has changed which instances are clones.
    Review,
}

/// What may explain why an instance has other images than its VM had.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CloneHints {
    /// The process received the VM by migration.
    pub arrived: bool,
    /// The process is migrating the VM away, or has done so.
    pub leaving: bool,
    /// The images that the VM's last backup on this host read no longer exist.
    pub previous_missing: bool,
}

/// A host's answer to a search: which of the VMs it knows in any form, or finds in the cluster
/// database.
#[derive(Debug, Clone, PartialEq)]
pub struct SearchResult {
    pub host: String,
    pub realm: String,
    /// When the search was sent, by the leader's monotonic clock. The host looked later than this.
    pub asked: Duration,
    pub sought: Vec<VmGuid>,
    pub found: Vec<VmGuid>,
    /// Members of the host's cluster, in any state. Empty for a stand-alone host.
    pub cluster: Vec<String>,
}
