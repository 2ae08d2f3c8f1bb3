//! Rebuilds lost coordinators from the storage nodes and the recovery kit, and reads backups
//! without any coordinator.

mod bare;
pub(crate) mod points;
mod rebuild;
mod search;
mod unlisted_points;

pub use rebuild::{
    ForceNewReport, RebuildError, RebuildReport, check, force_new, forced_state, rebuild,
    rebuilt_state,
};
pub use search::{DiscoveredFabric, RecoveryError, Search};
pub(crate) use unlisted_points::UnlistedPointFinder;

pub use crate::identity::keys::open_keys;
