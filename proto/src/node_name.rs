//! The name of a node in a failover cluster.

use std::fmt;
use std::hash::{Hash, Hasher};

/// A computer name as Windows reports it. Case and DNS suffix do not count in comparisons. It may
/// differ entirely from the name under which the host has joined the fabric.
#[derive(Debug, Clone, Default)]
pub struct NodeName {
    spelling: String,
    key: String,
}

impl NodeName {
    /// Whether `netbios` is this name, cut to the 15 characters of a NetBIOS name.
    #[must_use]
    pub fn shortens_to(&self, netbios: &Self) -> bool {
        self.key.chars().take(15).eq(netbios.key.chars())
    }
}

impl From<&str> for NodeName {
    fn from(name: &str) -> Self {
        let label = name.split_once('.').map_or(name, |(label, _)| label);
        Self { spelling: name.to_owned(), key: label.to_uppercase() }
    }
}

impl PartialEq for NodeName {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key
    }
}

impl Eq for NodeName {}

impl Hash for NodeName {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key.hash(state);
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.spelling)
    }
}
