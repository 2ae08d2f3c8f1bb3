//! Builds a state from key records alone, for storage nodes without a readable state backup.
//!
//! Root records then supply the recovery points. The layout is unknown, so any node may hold any
//! chunk.

use outrider_control::settings::StorageConfig;
use outrider_control::state_backups::holdings::Holdings;
use outrider_proto::layout::StorageNode;
use outrider_raft::raise_to_floor;
use outrider_state::State;
use outrider_state::storage::StoredLayout;

use crate::state_backups::nodes::StorageConnections;

/// A state with the keys and the nodes that answer, and a layout for reading. `None` if there is no
/// key record.
pub(super) fn state(nodes: &StorageConnections, holdings: &Holdings) -> Option<State> {
    // The first keys that most nodes hold. The other records are added as further domains.
    let first =
        holdings.keys.values().filter(|(keys, _)| keys.domains.contains_key(&keys.default_domain));
    let (keys, _) = first.max_by_key(|(_, holders)| holders.len())?;
    let mut state = State { keys: Some(keys.clone()), ..State::default() };
    raise_to_floor(&mut state);
    // Each node registers with its real zone, capacity and key when it attaches.
    let described = |node: StorageNode| StorageNode {
        zone: node.name.clone(),
        capacity_bytes: 1,
        receipt_key: vec![0; 32],
        ..node
    };
    let found = nodes.found().map(described);
    state.storage.nodes = found.map(|node| (node.name.clone(), node)).collect();
    let epochs = nodes.sessions().iter().map(|session| session.opened().layout_epoch);
    let names: Vec<String> = state.storage.nodes.keys().cloned().collect();
    state.storage.layout = StoredLayout {
        epoch: epochs.max().unwrap_or_default(),
        replicas: u8::try_from(names.len()).unwrap_or(u8::MAX),
        min_durable: 1,
        pgs: vec![(0u16..).take(names.len()).collect()],
        nodes: names,
        ..StoredLayout::default()
    };
    Some(state)
}

/// Replaces the layout for reading with one as configured, to which the data of all nodes is
/// copied.
pub(super) fn lay_out(state: &mut State, configured: &StorageConfig) {
    let found = std::mem::take(&mut state.storage.layout);
    let replicas = configured.replicas.min(found.replicas);
    let wanted = StorageConfig {
        nodes: found.replicas.into(),
        replicas,
        min_durable: configured.min_durable.min(replicas),
        ..configured.clone()
    };
    if let Some(planned) = outrider_control::layout::plan(&state.storage, &wanted) {
        state.storage.layout = planned.0;
    }
    state.gather_from_all(found.epoch);
}
