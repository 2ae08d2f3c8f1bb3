//! Derives alarms from the replicated state and from the members attached to the leader.

pub mod backups;
pub mod comparisons;
pub mod damage;
pub mod fabric;
pub mod retention;
pub mod test_restores;
