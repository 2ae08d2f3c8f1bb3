//! Complete configuration files, each in the folder of its member's identity. A machine needs only
//! that folder.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use outrider_process::fs;
use outrider_process::identity::Role as PeerRole;
use outrider_process::text;
use toml::{Table, Value};

use super::Fabric;
use super::member::Member;
use crate::config::{Role, quoted};
use crate::report::Failure;

/// First ports of coordinators (TCP; the console uses 9800) and storage nodes (UDP). Further
/// members on the same machine take the next ports.
const PORTS: [(PeerRole, u16); 2] = [(PeerRole::Coordinator, 9801), (PeerRole::Storage, 9811)];
const HEAD: &str = "# Written by `outrider fabric init` or `issue`; it is yours to change. The process reads it when it starts.\n\
                    # A line that starts with #KEY shows a default, or an example; remove the # to change it.\n";

/// Addresses of the members of a fabric.
#[derive(Debug, Default)]
pub(super) struct Places {
    /// Coordinators by number.
    coordinators: BTreeMap<u64, String>,
    /// Addresses of storage nodes by name.
    storage: BTreeMap<String, String>,
    /// Addresses in use, with their role.
    taken: BTreeSet<(&'static str, String)>,
    /// The `[storage]` section of the existing coordinators.
    copies: Option<Table>,
}

impl Places {
    /// Reads the members that have configuration files in the folder of a fabric.
    pub(super) fn of(dir: &Path) -> Self {
        let mut places = Self::default();
        for (role, folder, file) in [
            (PeerRole::Coordinator, "coordinators", "coordinator.toml"),
            (PeerRole::Storage, "storage", "storage.toml"),
        ] {
            let members = std::fs::read_dir(dir.join(folder)).into_iter().flatten().flatten();
            for member in members {
                let Some(table) = table(&member.path().join(file)) else { continue };
                let advertised = table.get("advertise").and_then(|listed| listed.get(0));
                let own = advertised.or_else(|| table.get("listen")).and_then(Value::as_str);
                places.taken.extend(own.map(|address| (role.as_str(), address.to_owned())));
                if let Some(copies) = table.get("storage").and_then(Value::as_table) {
                    places.copies = Some(copies.clone());
                }
                for listed in table.get("members").and_then(Value::as_array).into_iter().flatten() {
                    let id = listed.get("id").and_then(Value::as_integer);
                    let address = listed.get("address").and_then(Value::as_str);
                    if let (Some(id), Some(address)) =
                        (id.and_then(|id| id.try_into().ok()), address)
                    {
                        places.taken.insert((PeerRole::Coordinator.as_str(), address.to_owned()));
                        places.coordinators.insert(id, address.to_owned());
                    }
                }
            }
        }
        places
    }

    /// Assigns an address and a port to a member. Returns the address that it listens on.
    pub(super) fn add(&mut self, role: PeerRole, member: &Member) -> String {
        let first = PORTS.iter().find(|(of, _)| *of == role).map_or(0, |(_, port)| *port);
        let is_free = |port: &u16| !self.taken.contains(&(role.as_str(), member.address(*port)));
        let port = member.port.or_else(|| (first..).find(is_free)).unwrap_or(first);
        self.taken.insert((role.as_str(), member.address(port)));
        if role == PeerRole::Coordinator {
            let id = self.coordinators.keys().last().map_or(1, |last| last + 1);
            self.coordinators.insert(id, member.address(port));
        } else {
            self.storage.insert(member.name.clone(), member.address(port));
        }
        member.listen(port)
    }

    /// Addresses of the storage nodes that were added.
    pub(super) fn storage(&self) -> Vec<String> {
        self.storage.values().cloned().collect()
    }

    /// The number and the address of the coordinator that was added last.
    pub(super) fn newest_coordinator(&self) -> Option<(u64, &str)> {
        self.coordinators.last_key_value().map(|(id, address)| (*id, address.as_str()))
    }

    fn addresses(&self) -> String {
        let addresses: Vec<_> = self.coordinators.values().map(quoted).collect();
        format!("[{}]", addresses.join(", "))
    }

    fn members(&self) -> String {
        let member = |(id, address): (&u64, &String)| {
            format!("    {{ id = {id}, address = {} }},\n", quoted(address))
        };
        format!("[\n{}]", self.coordinators.iter().map(member).collect::<String>())
    }

    /// How many copies the storage nodes keep: the values of the existing coordinators, or as many
    /// as the first storage nodes can hold.
    fn copies(&self) -> Vec<(&'static str, String)> {
        const KEYS: [(&str, &str, usize); 3] = [
            ("nodes", "storage.nodes", usize::MAX),
            ("replicas", "storage.replicas", 3),
            ("min_durable", "storage.min_durable", 2),
        ];
        let value = |key: &str, most: usize| match &self.copies {
            Some(copies) => copies.get(key).map(ToString::to_string),
            None => Some(self.storage.len().min(most)).filter(|n| *n > 0).map(|n| n.to_string()),
        };
        KEYS.iter().filter_map(|(key, path, most)| Some((*path, value(key, *most)?))).collect()
    }
}

fn table(path: &Path) -> Option<Table> {
    toml::from_str(&text::read(path).ok()?).ok()
}

/// The settings that differ from member to member.
pub(super) struct Own<'a> {
    pub(super) role: PeerRole,
    pub(super) name: &'a str,
    /// Number of a coordinator.
    pub(super) id: u64,
    /// Address that a coordinator or storage node listens on.
    pub(super) listen: &'a str,
    /// The failover cluster, or the group of QEMU hosts, that a host belongs to.
    pub(super) realm: Option<&'a str>,
    /// More settings.
    pub(super) more: &'a [(&'a str, String)],
}

impl Fabric {
    /// Writes the configuration of a member beside its identity, and returns its path.
    pub(super) fn write_config(
        &self,
        places: &Places,
        own: &Own<'_>,
        identity: &Path,
    ) -> Result<PathBuf, Failure> {
        let mut values = vec![("name", quoted(own.name)), ("fabric", quoted(self.id()))];
        let role = match own.role {
            PeerRole::Coordinator => {
                let kek = text::read(&self.kek_file())?;
                fs::write_private(&identity.join("kek"), kek.as_bytes())?;
                values.extend([
                    ("id", own.id.to_string()),
                    ("listen", quoted(own.listen)),
                    ("members", places.members()),
                ]);
                values.extend(places.copies());
                Role::Coordinator
            }
            PeerRole::Storage => {
                values.push(("listen", quoted(own.listen)));
                if let Some(address) = places.storage.get(own.name).filter(|a| *a != own.listen) {
                    values.push(("advertise", format!("[{}]", quoted(address))));
                }
                values.push(("coordinators", places.addresses()));
                Role::Storage
            }
            PeerRole::Node => {
                values.push(("realm", quoted(own.realm.unwrap_or(own.name))));
                values.push(("coordinators", places.addresses()));
                Role::Node
            }
            PeerRole::Operator => {
                let path = identity.join("operator.toml");
                let text = format!(
                    "# For the commands of `outrider`: name this file in OUTRIDER_CONFIG.\ncoordinators = {}\nidentity = \"${{OUTRIDER_CONFIG_DIR}}\"\n",
                    places.addresses()
                );
                fs::write_atomic(&path, text.as_bytes())?;
                return Ok(path);
            }
        };
        values.extend(own.more.iter().cloned());
        let path = identity.join(role.file_name());
        fs::write_atomic(&path, role.file(HEAD, &values).as_bytes())?;
        Ok(path)
    }
}
