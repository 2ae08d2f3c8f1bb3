//! The identities of what is backed up like a VM without being one: machines and streams.
//!
//! Their kind is part of their id, and that a host is a guest is part of the name in its certificate. So
//! coordinators with an old or empty state still know both.

use uuid::Uuid;

use crate::ids::{FabricId, VmGuid, VmKey};

/// The names of guests begin with this. A guest is a host that is trusted only with its own backups.
pub const GUEST_PREFIX: &str = "guest:";
/// The name of a WAL archive is that of its base backups' stream, followed by this.
pub const WAL_SUFFIX: &str = ".wal";

/// The last bytes of the GUIDs of streams and of WAL archives.
const STREAM_MARK: [u8; 7] = *b"streamS";
const WAL_MARK: [u8; 7] = *b"streamW";

/// Whether a host or a realm of this name is a guest's.
#[must_use]
pub fn is_guest(name: &str) -> bool {
    name.starts_with(GUEST_PREFIX)
}

/// The name of a guest: `guest:NAME`, or `guest:CLUSTER:NAME` for a node of a guest cluster.
#[must_use]
pub fn guest_name(cluster: Option<&str>, name: &str) -> String {
    let plain = |text: &str| text.replace(['/', ':'], "-");
    match cluster {
        Some(cluster) => format!(
            "{GUEST_PREFIX}{}:{}",
            plain(cluster),
            plain(name.trim_start_matches(GUEST_PREFIX))
        ),
        None => format!("{GUEST_PREFIX}{}", plain(name.trim_start_matches(GUEST_PREFIX))),
    }
}

fn guest_cluster(name: &str) -> Option<&str> {
    Some(name.strip_prefix(GUEST_PREFIX)?.split_once(':')?.0)
}

/// The realm of a guest, to which its keys and its quota belong. The nodes of a guest cluster share one.
#[must_use]
pub fn guest_realm(host: &str) -> String {
    guest_cluster(host).map_or_else(|| host.to_owned(), |it| format!("{GUEST_PREFIX}{it}:cluster"))
}

/// The name of a shared disk of this host's guest cluster. `None` if it is in none.
#[must_use]
pub fn shared_disk_name(host: &str, disk: &str) -> Option<String> {
    Some(format!("{GUEST_PREFIX}{}:shared:{disk}", guest_cluster(host)?))
}

/// Whether `name` is that of a shared disk of this host's guest cluster.
#[must_use]
pub fn is_shared_disk(host: &str, name: &str) -> bool {
    let disk = shared_disk_name(host, "").and_then(|prefix| name.strip_prefix(&prefix));
    disk.is_some_and(|disk| check_stream_name(disk).is_ok())
}

/// An id that follows from another one and a name.
#[must_use]
pub fn derived_id(parent: Uuid, name: &[u8]) -> Uuid {
    let mut bytes = [0; 16];
    blake3::Hasher::new().update(parent.as_bytes()).update(name).finalize_xof().fill(&mut bytes);
    uuid::Builder::from_custom_bytes(bytes).into_uuid()
}

/// A text that cannot name a stream.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0:?} cannot name a stream: use up to 90 letters, digits, `_`, `-` and `.`, begin with a letter or digit, and do not end with `{WAL_SUFFIX}`"
)]
pub struct InvalidStreamName(String);

/// Checks the name of a stream, which also names its file.
///
/// # Errors
/// [`InvalidStreamName`].
pub fn check_stream_name(name: &str) -> Result<(), InvalidStreamName> {
    let is_valid = name.starts_with(char::is_alphanumeric)
        && name.chars().count() <= 90
        && name.chars().all(|c| c.is_alphanumeric() || "_-.".contains(c))
        && !name.ends_with(WAL_SUFFIX);
    if is_valid { Ok(()) } else { Err(InvalidStreamName(name.to_owned())) }
}

impl VmGuid {
    /// The id of the volumes of a host's own machine, or of the shared disk with this name.
    #[must_use]
    pub fn of_machine(fabric: FabricId, host: &str) -> Self {
        Self(derived_id(fabric.0, host.as_bytes()))
    }

    /// The id of a host's stream.
    #[must_use]
    pub fn of_stream(fabric: FabricId, host: &str, name: &str) -> Self {
        Self(derived_id(Self::of_machine(fabric, host).0, name.as_bytes())).marked(STREAM_MARK)
    }

    fn marked(self, mark: [u8; 7]) -> Self {
        let mut bytes = self.0.into_bytes();
        bytes[9..].copy_from_slice(&mark);
        Self(Uuid::from_bytes(bytes))
    }
}

impl VmKey {
    /// Whether its points hold a stream. Those of a WAL archive do.
    #[must_use]
    pub fn is_stream(&self) -> bool {
        self.guid.0.as_bytes().ends_with(&STREAM_MARK) || self.is_wal_archive()
    }

    /// Whether each of its points holds one of PostgreSQL's WAL files.
    #[must_use]
    pub fn is_wal_archive(&self) -> bool {
        self.guid.0.as_bytes().ends_with(&WAL_MARK)
    }

    /// The WAL archive that belongs to this stream.
    #[must_use]
    pub fn wal_archive(&self) -> Self {
        Self { guid: self.guid.marked(WAL_MARK), ..self.clone() }
    }

    /// The stream of base backups, if this is a WAL archive.
    #[must_use]
    pub fn base_backups(&self) -> Option<Self> {
        self.is_wal_archive().then(|| Self { guid: self.guid.marked(STREAM_MARK), ..self.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nodes_of_one_guest_cluster_share_a_realm_and_disks() {
        let [a, b] = ["a", "b"].map(|node| guest_name(Some("sql"), node));
        let disk = shared_disk_name(&a, "data").expect("a node");
        assert!(guest_realm(&a) == guest_realm(&b) && is_shared_disk(&b, &disk));
        for (cluster, name) in [
            (None, "sql"),
            (None, "sql:a"),
            (None, "guest:sql:a"),
            (Some("sql:x"), "a"),
            (Some("sq"), "a"),
        ] {
            let other = guest_name(cluster, name);
            assert!(
                guest_realm(&other) != guest_realm(&a) && !is_shared_disk(&other, &disk),
                "{other}"
            );
        }
        assert!(!is_shared_disk(&a, &b));
    }

    #[test]
    fn the_id_of_a_stream_never_changes() {
        let id = VmGuid::of_stream(FabricId::from_bytes([1; 16]), "db1", "main");
        assert_eq!(id.to_string(), "d795abbd-9f88-8ac0-b073-747265616d53");
    }
}
