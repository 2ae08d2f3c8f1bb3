//! Scans the files of recovery points with YARA rules and lists of hashes and names.
//!
//! ```text
//! process (limits, restarts) -> point (what differs from the baseline) -> file -> rules
//! ```
//!
//! | module | idea |
//! | --- | --- |
//! | [`process`] | the scanning process, and its parent's side |
//! | [`point`] | scans each version of a file once, and carries the results over |
//! | `file` | reads one file within the memory limit, and applies the rules |
//! | [`rules`] | the three languages of rules |
//!
//! Rules and guests' disks are hostile input. A coordinator uses only [`process::ScanProcess`], and
//! never calls the other modules in its own process.

mod file;
pub mod point;
pub mod process;
pub mod rules;
