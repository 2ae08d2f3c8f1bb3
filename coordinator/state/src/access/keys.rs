//! The fabric's keys, wrapped. The Raft log never holds an open key.

use std::collections::BTreeMap;

use outrider_proto::ids::{DomainId, FabricId, KeyEpoch, VmKey};
use serde::{Deserialize, Serialize};

use crate::{Outcome, Refusal, State};

/// The keys that a group is to have.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum GroupKeys {
    /// Those that all groups share which have none of their own.
    Shared,
    /// New ones.
    Own(DomainId, Box<DedupDomain>),
}

/// Wrapped keys of the fabric.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WrappedKeys {
    /// The fabric that the keys were created for.
    pub fabric: FabricId,
    /// Ed25519 key that signs tickets, PKCS #8, wrapped.
    pub ticket_key: Vec<u8>,
    /// Public half of `ticket_key`.
    pub ticket_public: Vec<u8>,
    /// Dedup domains.
    pub domains: BTreeMap<DomainId, DedupDomain>,
    /// The first domain, which points and jobs need not name.
    pub default_domain: DomainId,
    /// The key-encryption keys that followed the first one. The last one is active.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rotations: Vec<KeyRotation>,
}

/// The activation of a key-encryption key. Only key files and recovery kits hold the key itself.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KeyRotation {
    pub key_id: String,
    pub by: String,
    pub at_ms: u64,
}

impl WrappedKeys {
    /// Id of the active key-encryption key. `None`: the fabric's first one.
    pub fn active_key_id(&self) -> Option<&str> {
        self.rotations.last().map(|rotation| rotation.key_id.as_str())
    }

    /// Activates a key, unless it has been active before: a replaced key may have been stolen.
    pub fn rotate(&mut self, rotation: KeyRotation) {
        if self.rotations.iter().all(|earlier| earlier.key_id != rotation.key_id) {
            self.rotations.push(rotation);
        }
    }
}

/// A dedup domain.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DedupDomain {
    /// Key for chunk ids, wrapped. It never changes.
    pub id_key: Vec<u8>,
    /// Keys for chunk contents, wrapped.
    pub data_keys: BTreeMap<KeyEpoch, Vec<u8>>,
    /// Epoch of the key that encrypts new records.
    pub current: KeyEpoch,
    /// Size of a chunk, bytes.
    pub chunk_size: u32,
    /// The guest whose backups alone are in it; empty: it is no guest's.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub guest: String,
}

impl State {
    /// Sets the first keys. Two leaders may both have created some; later ones are ignored.
    pub(crate) fn create_keys(&mut self, keys: WrappedKeys) -> Outcome {
        self.keys.get_or_insert(keys);
        Outcome::Done
    }

    pub(crate) fn rotate_key(&mut self, rotation: KeyRotation, after: usize) -> Outcome {
        // Of two concurrent rotations, the second has a kit that lacks the key of the first.
        let Some(keys) = self.keys.as_mut().filter(|keys| keys.rotations.len() == after) else {
            return Refusal::KeysChanged.into();
        };
        keys.rotate(rotation);
        Outcome::Done
    }

    /// Adds the domains and the key rotations of another state.
    pub(crate) fn add_keys(&mut self, other: Option<WrappedKeys>) {
        let Some(WrappedKeys { domains, rotations, .. }) = other else { return };
        self.add_domains(domains);
        if let Some(keys) = &mut self.keys {
            rotations.into_iter().for_each(|rotation| keys.rotate(rotation));
        }
    }

    /// Stores new keys, if there are any, and returns their domain. Keys stay for ever: recovery
    /// points may need them.
    pub(crate) fn add_domain(&mut self, keys: GroupKeys) -> Option<DomainId> {
        let GroupKeys::Own(id, domain) = keys else { return None };
        self.keys.as_mut()?.domains.entry(id).or_insert(*domain);
        Some(id)
    }

    /// Whether the state holds the keys of a domain.
    pub fn has_domain(&self, id: &DomainId) -> bool {
        self.keys.as_ref().is_some_and(|keys| keys.domains.contains_key(id))
    }

    /// Adds keys that were found on the storage nodes. Known ones stay as they are.
    pub fn add_domains(&mut self, domains: BTreeMap<DomainId, DedupDomain>) {
        for (id, domain) in domains {
            self.add_domain(GroupKeys::Own(id, Box::new(domain)));
        }
    }

    /// Whether both states go back to the same first keys. A coordinator that starts empty and
    /// finds no storage node with data creates keys of its own.
    pub fn has_origin_of(&self, other: &Self) -> bool {
        let first = |state: &Self| state.keys.as_ref().map(|keys| keys.default_domain);
        first(self) == first(other)
    }

    /// The domain in which a VM is backed up. `None`: the fabric's first one.
    pub fn domain_of(&self, vm: &VmKey) -> Option<DomainId> {
        let of_guest = self.guests.get(&vm.realm).map(|guest| guest.domain);
        of_guest.or_else(|| self.group_of(vm)?.1.domain).or(self.shared_domain)
    }
}
