//! Runs the product's coordinators and storage nodes through random faults, from a seed.

#![cfg(target_os = "linux")]
#![expect(clippy::disallowed_methods, reason = "the simulated network holds any number of messages")]

pub mod oracle;
pub mod runtime;
pub mod storage;
