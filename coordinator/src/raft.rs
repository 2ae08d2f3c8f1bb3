//! Raft: openraft over a log and snapshots in files, a state machine in memory, and gRPC between members.
//!
//! Everything that is stored or sent is JSON. The types grow only by optional fields, so that
//! members of two releases understand each other during an upgrade.

mod admission;
mod cadence;
mod frame;
mod generation;
mod inquiry;
mod joining;
pub(crate) mod levels;
mod log;
mod log_store;
mod member;
mod membership;
mod memory;
mod network;
mod old;
mod passing;
pub(crate) mod peers;
mod readiness;
mod replica;
mod round_trip;
mod runtime;
mod service;
mod snapshots;
mod state_machine;
mod store;

#[cfg(test)]
mod golden;
#[cfg(test)]
mod tests;

pub(crate) use joining::settle;
pub use log::replay::Damage;
pub use member::StartError;
pub(crate) use member::{Member, ProposeError, RaftTimes, Setup};
pub(crate) use membership::MembershipError;
pub(crate) use peers::PeerView;
pub(crate) use replica::{Replica, assert_not_reading};
pub(crate) use service::RaftService;
pub use store::StoreError;
pub(crate) use store::{Applied, Store};

use crate::state::{Command, Outcome};

openraft::declare_raft_types!(
    /// The type parameters of openraft.
    pub(crate) Types:
        D = Command,
        R = Outcome,
        NodeId = u64,
        Node = openraft::BasicNode,
        Entry = openraft::Entry<Types>,
        SnapshotData = tokio::fs::File,
        AsyncRuntime = runtime::Runtime,
);

pub(crate) type Raft = openraft::Raft<Types>;
pub(crate) type StorageError = openraft::StorageError<u64>;
pub(crate) type LogId = openraft::LogId<u64>;
pub(crate) type Entry = openraft::Entry<Types>;
