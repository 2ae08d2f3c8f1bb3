//! The configuration files of a fabric's members.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use toml::{Table, Value};

/// Settings that all members share.
#[derive(Debug, Clone)]
pub struct FabricConfig {
    /// The fabric's id.
    pub fabric: String,
    /// Addresses of the coordinators by their ids.
    pub coordinators: BTreeMap<u64, String>,
}

/// Settings of a single member.
#[derive(Debug, Clone, Copy)]
pub struct MemberConfig<'a> {
    /// Name in its certificate.
    pub name: &'a str,
    /// Folder of its identity.
    pub identity: &'a Path,
    /// Folder for its data.
    pub data: &'a Path,
    /// Address for metrics and health.
    pub observability: SocketAddr,
}

/// A TOML string.
pub fn text(value: impl ToString) -> Value {
    Value::String(value.to_string())
}

/// A TOML table.
pub fn table<const N: usize, V: Into<Value>>(entries: [(&str, V); N]) -> Table {
    entries.into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect()
}

fn number(value: u64) -> Value {
    Value::Integer(i64::try_from(value).unwrap_or(i64::MAX))
}

impl FabricConfig {
    /// A fabric whose coordinators have the ids 1, 2, ... in the order of their addresses.
    pub fn new(fabric: &str, coordinators: &[String]) -> Self {
        Self {
            fabric: fabric.to_owned(),
            coordinators: (1..).zip(coordinators.iter().cloned()).collect(),
        }
    }

    fn member(&self, member: &MemberConfig<'_>, data: &str) -> Table {
        table([
            ("name", text(member.name)),
            ("fabric", text(&self.fabric)),
            ("identity_dir", text(member.identity.display())),
            (data, text(member.data.display())),
            ("observability", text(member.observability)),
        ])
    }

    fn known_coordinators(&self) -> Value {
        self.coordinators.values().map(text).collect::<Vec<_>>().into()
    }

    /// `coordinator.toml` of the coordinator with this id. `more` adds keys, or replaces them.
    #[must_use]
    pub fn coordinator(
        &self,
        id: u64,
        member: &MemberConfig<'_>,
        kek: &Path,
        more: Table,
    ) -> Table {
        let mut config = self.member(member, "data_dir");
        let members = self
            .coordinators
            .iter()
            .map(|(&id, address)| table([("id", number(id)), ("address", text(address))]));
        config.insert("id".into(), number(id));
        config.insert("kek_file".into(), text(kek.display()));
        config.insert("listen".into(), text(&self.coordinators[&id]));
        config.insert("members".into(), members.collect::<Vec<_>>().into());
        config.extend(more);
        config
    }

    /// `storage.toml`.
    #[must_use]
    pub fn storage(
        &self,
        member: &MemberConfig<'_>,
        listen: SocketAddr,
        zone: &str,
        more: Table,
    ) -> Table {
        let mut config = self.member(member, "data_dir");
        config.insert("coordinators".into(), self.known_coordinators());
        config.insert("listen".into(), text(listen));
        config.insert("zone".into(), text(zone));
        config.extend(more);
        config
    }

    /// `node.toml`. `more` selects the host's hypervisor.
    #[must_use]
    pub fn node(&self, member: &MemberConfig<'_>, realm: &str, more: Table) -> Table {
        let mut config = self.member(member, "scratch_dir");
        config.insert("coordinators".into(), self.known_coordinators());
        config.insert("realm".into(), text(realm));
        config.extend(more);
        config
    }
}
