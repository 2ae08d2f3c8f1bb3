//! Rollbacks: the disks of an existing VM return to a recovery point.

mod damage;
mod disks;
mod interruptions;
mod planning;
mod unfinished;
pub(crate) mod way_back;
