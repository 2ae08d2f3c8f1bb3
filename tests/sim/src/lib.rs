//! Runs the product's coordinators, storage nodes and agents through random faults, from a seed.

#![cfg(target_os = "linux")]
#![expect(
    clippy::disallowed_methods,
    reason = "the simulated network holds any number of messages"
)]

pub mod cli;
pub mod generator;
pub mod oracle;
pub mod report;
pub mod runtime;
pub mod search;
pub mod storage;
pub mod story;
#[cfg(test)]
mod tests;
mod world;
pub mod year;
