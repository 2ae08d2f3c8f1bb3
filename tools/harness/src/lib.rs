//! Runs a fabric on one machine, for the end-to-end tests, the coordinators' cluster tests, the demo
//! and the benchmarks.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`config`] | the configuration files of the members |
//! | [`fabric`] | all members of a fabric as processes of this program |
//! | [`object_store`] | MinIO, SeaweedFS or Azurite as an off-site target |
//! | [`process`] | starts a member, waits for it, kills and restarts it |
//! | [`relay`] | network delay and lost connections between members |
//! | [`sick_disk`] | a member whose disk hangs or is slow, or whose UDP packets are lost |

pub mod config;
pub mod fabric;
pub mod object_store;
pub mod process;
pub mod relay;
pub mod sick_disk;
