//! The node agent: inventories the VMs of its host, backs them up and restores them under leases,
//! and removes all temporary hypervisor state afterwards.
//!
//! | module | idea |
//! | --- | --- |
//! | [`agent`] | the stream to the leader: inventory up, leases down, one task per job |
//! | [`backend`] | how the agent reaches its hypervisor; this crate depends on no backend |
//! | [`job`] | what backups, restores and cleanups share |
//! | [`backup`] | a backup as explicit phases, each of which survives a crash; cleanup; hand-over of the base |
//! | [`journal`] | which parts of a checkpoint are stored, so that a later attempt reads only the rest |
//! | [`pipeline`] | turns a disk into a tree of chunks: read, detect zeros, hash, deduplicate, encrypt, send |
//! | [`restore`] | turns a tree of chunks into a disk, and disks into a VM |
//! | [`consistency`], [`precheck`] | pure: how a checkpoint is taken, and what prevents it |
//! | [`commands`] | programs that run before and after a job, if the host's configuration permits them |
//! | [`doctor`] | checks whether a host meets the requirements of backups |
//! | [`bandwidth`] | limits for what jobs send to storage and fetch from it |
//! | [`store`], [`coordinator_client`] | the interfaces to storage and to the coordinators |

pub mod agent;
pub mod backend;
pub mod backup;
pub mod bandwidth;
pub mod commands;
pub mod config;
pub mod consistency;
pub mod coordinator_client;
pub mod doctor;
pub mod error;
#[cfg(any(test, feature = "fakes"))]
pub mod fakes;
pub mod job;
pub mod journal;
pub mod metrics;
pub mod pipeline;
pub mod precheck;
pub mod restore;
pub mod source;
pub mod status;
pub mod store;

pub use agent::run;
pub use config::Config;
pub use error::NodeError;
