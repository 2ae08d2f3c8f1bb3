//! The roles that certificates give to the members of a fabric.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The role of a fabric member, which determines its permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A member of the Raft group.
    Coordinator,
    /// A storage node.
    Storage,
    /// The agent on a host.
    Node,
    /// A user or a script.
    Operator,
    /// Another fabric that pulls off-site copies. It reads the sealed records of the points that are
    /// offered to it, gets no keys, and changes nothing.
    Reader,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 5] =
        [Self::Coordinator, Self::Storage, Self::Node, Self::Operator, Self::Reader];

    /// The role's name in member names, configurations and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Coordinator => "coordinator",
            Self::Storage => "storage",
            Self::Node => "node",
            Self::Operator => "operator",
            Self::Reader => "reader",
        }
    }

    /// The TLS server name that clients request to reach this role.
    pub fn server_name(self) -> String {
        format!("{self}.outrider.internal")
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        Self::ALL.into_iter().find(|role| role.as_str() == text).ok_or(())
    }
}
