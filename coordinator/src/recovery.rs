//! Rebuilds lost coordinators from the storage nodes and the recovery kit, and reads backups
//! without any coordinator.

mod bare;
pub(crate) mod points;
mod rebuild;
mod returning;
mod search;

pub use crate::keys::open_keys;
pub use rebuild::{Forced, RebuildError, Rebuilt, check, force_new, rebuild};
pub(crate) use returning::Returning;
pub use search::{Found, RecoveryError, Search};
