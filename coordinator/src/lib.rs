//! The coordinator: Raft, the replicated state, VM placement, leases, commits, and the API.
//!
//! | module | purpose |
//! | --- | --- |
//! | `receipts`, `commit` | commit a recovery point only when all of it is durable |
//! | `lease` | limits how long a holder may act, by the leader's clock |
//! | `leader` | what only the leader knows and does |
//! | `keys` | keys are replicated wrapped, and open in memory only |
//! | `enrolment` | signs certificates of machines that join or renew; its authority can sign nothing else |
//! | `folder` | ties a data folder to its member |
//! | [`doctor`] | checks whether a coordinator can run on this machine |
//! | `listeners` | share one port between members with mutual TLS and machines that join |
//! | `alarms` | conditions that an operator must act on now |
//! | `copies` | copies of the state on storage nodes: no job writes with a key that only coordinators have |
//! | `recovery` | rebuilds lost coordinators and their recovery points from storage nodes and the recovery kit |
//! | `sizing` | estimates the cost of a state of a given size |
//! | `api` | the gRPC services, and who may call them |
//! | `acting` | records who asked for a change, for the audit log |
//! | `outgoing` | connections to other servers: proxy, trusted certificates, HTTP calls |
//! | `scope` | confines people to the VMs of some groups; pure |
//! | `passwords` | hashes users' passwords |
//! | [`frontend`] | how the console and the HTTP API, a crate of their own, attach |
//!
//! This crate does not access hypervisors or disks. Of chunks, it handles only the ids.

#![expect(missing_docs, reason = "much is public only for the console")]

pub mod acting;
pub mod alarms;
pub mod api;
mod commit;
pub mod config;
pub mod doctor;
mod enrolment;
mod folder;
pub mod frontend;
mod keys;
pub mod leader;
mod listeners;
mod metrics;
pub mod outgoing;
pub mod passwords;
pub mod recovery;
mod replica_count;
mod run;
pub mod scope;
pub mod sizing;
mod state_backups;

pub use api::operator::points::index::{Ambiguous, PointIndex, latest_point};
pub use config::Config;
pub use folder::{FolderError, Owner};
pub use keys::KeysError;
pub use outrider_raft::space::SpaceError;
pub use outrider_raft::{Damage, RaftStoreError, StartError};
pub use run::{CoordinatorError, run};

/// Maximum number of VMs and points that one request to restore may name, as the rows of a map do.
pub const MAX_RESTORES: usize = 5_000;
