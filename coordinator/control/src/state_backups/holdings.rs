//! What storage nodes hold of the coordinators' state.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::{ChunkId, DomainId, FabricId};
use outrider_proto::state_backup::StateBackupName;
use outrider_state::State;
use outrider_state::access::keys::{DedupDomain, WrappedKeys};
use outrider_state::coordinators::state_backups::BackupStamp;
use serde::{Deserialize, Serialize};

/// The state backups and key records on some storage nodes.
#[derive(Default)]
pub struct Holdings {
    /// Complete state backups, with the names of the nodes that hold each.
    pub backups: BTreeMap<StateBackupName, (StateBackupHead, BTreeSet<String>)>,
    /// Heads that cannot be opened, with the node and the reason.
    pub unreadable: Vec<(StateBackupName, String, String)>,
    /// Whether some of these were written after a key rotation whose key is missing.
    pub has_newer_key: bool,
    /// Key records by name, with the names of the nodes that hold each.
    pub keys: BTreeMap<Vec<u8>, (WrappedKeys, BTreeSet<String>)>,
}

impl Holdings {
    /// The nodes whose newest state backup cannot be opened, with the reason.
    pub fn sealed_otherwise(&self) -> impl Iterator<Item = (&String, &String)> {
        let newest = self.unreadable.iter().filter(|(name, node, _)| {
            !self.backups.range(*name..).any(|(_, (_, holders))| holders.contains(node))
        });
        newest.map(|(_, node, why)| (node, why))
    }

    /// The keys in the key records that `state` lacks.
    pub fn unknown_keys(&self, state: &State) -> BTreeMap<DomainId, DedupDomain> {
        let all = self.keys.values().flat_map(|(keys, _)| &keys.domains);
        let unknown = all.filter(|(id, _)| !state.has_domain(id));
        unknown.map(|(id, domain)| (*id, domain.clone())).collect()
    }

    /// Disregards what these nodes hold.
    pub fn without(&mut self, nodes: &BTreeSet<String>) {
        let remains = |holders: &mut BTreeSet<String>| {
            holders.retain(|holder| !nodes.contains(holder));
            !holders.is_empty()
        };
        self.backups.retain(|_, (_, holders)| remains(holders));
        self.keys.retain(|_, (_, holders)| remains(holders));
        self.unreadable.retain(|(_, node, _)| !nodes.contains(node));
    }
}

/// The head of a state backup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StateBackupHead {
    pub format: u32,
    pub fabric: FabricId,
    pub generation: u64,
    pub term: u64,
    pub index: u64,
    pub at_ms: u64,
    /// Ids of the parts, in order.
    pub parts: Vec<ChunkId>,
    /// Digest of the keys in the backup: see [`keys_digest`].
    pub keys: String,
    /// Epoch of the layout in the backup.
    pub layout: u64,
    /// The CA's certificate, in the exact form that members know, PEM.
    pub ca_pem: String,
    /// Number of recovery points in the backup.
    pub points: u64,
    /// Identifies the backup in the history of the state. Absent in backups of 0.1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stamp: Option<BackupStamp>,
}

impl StateBackupHead {
    pub fn parts(&self) -> u32 {
        u32::try_from(self.parts.len()).unwrap_or(u32::MAX)
    }
}

/// Identifies a set of keys. A state backup with another digest cannot open what is written today.
pub fn keys_digest(keys: &WrappedKeys) -> String {
    let text = serde_json::to_vec(keys).expect("keys have text keys only and serialise always");
    hex::encode(ring::digest::digest(&ring::digest::SHA256, &text))
}
