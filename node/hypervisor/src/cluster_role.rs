//! The settings of a cluster role that recovery points do not hold. They are read from a role before it
//! is removed, and given to the role that takes its place.

use outrider_proto::manifest::ClusterGroup;
use serde::{Deserialize, Serialize};

/// All settings of a VM's cluster role.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRole {
    /// Those that a recovery point holds, too.
    pub group: ClusterGroup,
    /// The others.
    pub settings: RoleSettings,
}

/// What a role has beyond [`ClusterGroup`]. The default changes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoleSettings {
    /// Name of the role, which need not be that of its VM.
    pub name: String,
    /// Such as the offline action and the restart policy.
    pub properties: Vec<RoleProperty>,
    /// The nodes that may run the VM; empty if they are unknown.
    pub possible_owners: Vec<String>,
    /// Names of the affinity rules that list the role.
    pub affinity_rules: Vec<String>,
    /// Names of the group sets that list the role. They order the start of VMs.
    pub group_sets: Vec<String>,
    /// What the next role will lack, one sentence each.
    pub losses: Vec<String>,
}

/// One property of a role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleProperty {
    /// Where the cluster keeps it.
    pub holder: PropertyHolder,
    /// The cluster's name for it.
    pub name: String,
    /// Its value.
    pub value: PropertyValue,
}

/// The part of a role that has a property.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PropertyHolder {
    /// The group.
    Group,
    /// The VM's resource.
    Resource,
    /// The private properties of the VM's resource.
    Private,
}

/// The value of a [`RoleProperty`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PropertyValue {
    /// An unsigned integer.
    Number(u64),
    /// A string.
    Text(String),
    /// An array of strings.
    List(Vec<String>),
}
