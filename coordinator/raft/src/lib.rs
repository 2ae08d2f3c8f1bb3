//! Raft: openraft over a log and snapshots in files, a state machine in memory, and gRPC between members.
//!
//! Everything that is stored or sent is JSON. The types grow only by optional fields, so that
//! members of two releases understand each other during an upgrade.

#![expect(missing_docs, reason = "public only for the coordinator's other crates")]

mod addresses;
mod admission;
mod cadence;
pub mod caller;
mod consensus;
mod election;
mod forwarding;
mod frame;
mod generation;
pub mod health;
mod inquiry;
mod joining;
mod latency;
mod log;
mod log_store;
mod member;
mod membership;
mod memory;
mod network;
mod outdated;
pub mod peers;
mod readiness;
mod replica;
mod round_trip;
mod runtime;
mod service;
mod sled_migration;
mod snapshots;
pub mod space;
mod state_machine;
mod store;
mod upgrade;

#[cfg(test)]
mod golden;
#[cfg(test)]
mod tests;

pub use consensus::{Consensus, MemberMetrics};
pub use joining::settle;
pub use log::replay::LogCorruption;
pub use member::{Member, MemberSetup, ProposeError, RaftTimes, StartError};
pub use membership::MembershipError;
pub use outdated::Outdated;
use outrider_state::{Command, Outcome};
pub use peers::PeerView;
pub use replica::{AppliedState, Replica, assert_not_reading};
pub use service::RaftService;
pub use store::{RaftStore, RaftStoreError};
pub use upgrade::raise_to_floor;

openraft::declare_raft_types!(
    /// The type parameters of openraft.
    pub Types:
        D = Command,
        R = Outcome,
        NodeId = u64,
        Node = openraft::BasicNode,
        Entry = openraft::Entry<Types>,
        SnapshotData = tokio::fs::File,
        AsyncRuntime = runtime::Runtime,
);

pub type Raft = openraft::Raft<Types>;
pub type StorageError = openraft::StorageError<u64>;
pub type LogId = openraft::LogId<u64>;
pub type Entry = openraft::Entry<Types>;
