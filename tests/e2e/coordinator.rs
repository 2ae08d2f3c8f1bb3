//! Membership of coordinators, and disaster recovery of their state.

pub(crate) mod impaired;
pub(crate) mod membership;
pub(crate) mod partial_recovery;
pub(crate) mod recovery;
pub(crate) mod sites;
pub(crate) mod stale_state;
mod waiting;
