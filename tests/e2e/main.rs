//! End-to-end tests in one program. `cargo test --test end_to_end backup::migration::` runs one file of it.

#[path = "../../node/disk/tests/judges/tools.rs"]
mod judges;

mod backup;
mod benchmarks;
mod ci;
mod cli;
mod compatibility;
mod console;
mod coordinator;
mod docs;
mod faults;
mod hyperv;
mod install;
mod libvirt;
mod machine;
mod monitoring;
mod offsite;
mod qemu;
mod restore;
mod retention;
mod rollback;
mod scans;
mod security;
mod standby;
mod storage;
mod streams;
