//! The configuration of the lab.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The lab's configuration, which can be read from TOML.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LabConfig {
    /// Address to listen on; port 0 selects a free port.
    #[serde(default = "loopback")]
    pub listen: SocketAddr,
    /// A file to which the lab writes its address when it listens.
    #[serde(default)]
    pub address_file: Option<PathBuf>,
    /// Name of the failover cluster.
    pub realm: String,
    /// Host names.
    pub hosts: Vec<String>,
    /// Cluster Shared Volumes.
    pub csvs: Vec<CsvConfig>,
    /// Seed of all random decisions of the lab.
    #[serde(default)]
    pub seed: u64,
    /// Gives each open question about real hosts its less convenient answer: see [`crate::Quirk::is_strict`].
    /// By default, it is on if `OUTRIDER_LAB_STRICT` is set.
    #[serde(default = "is_strict_by_default")]
    pub strict: bool,
    /// Duration of simulated operations.
    #[serde(default)]
    pub delays: Delays,
    /// What a migration does to a recovery checkpoint; can be changed at run time.
    #[serde(default)]
    pub checkpoint_on_migration: CheckpointOnMigration,
    /// Where and for how long the exact bytes of checkpoints are kept.
    pub truth: TruthConfig,
}

/// A Cluster Shared Volume: a folder that all hosts see under the same path.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CsvConfig {
    /// Name, e.g. `Volume1`.
    pub name: String,
    /// The folder; created if it is missing.
    pub path: PathBuf,
}

/// Durations in milliseconds.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Delays {
    /// Delay before a WMI job starts its work.
    pub job_ms: u64,
    /// Duration of each phase of a migration.
    pub migration_ms: u64,
    /// Delay before a background merge starts.
    pub merge_ms: u64,
    /// How long a finished job can still be queried.
    pub job_retention_ms: u64,
}

impl Default for Delays {
    fn default() -> Self {
        Self { job_ms: 20, migration_ms: 40, merge_ms: 20, job_retention_ms: 300_000 }
    }
}

/// What a migration does to a recovery checkpoint. The sources disagree, so the lab supports all
/// three cases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckpointOnMigration {
    /// The checkpoint moves with the VM to the new host.
    #[default]
    Travels,
    /// The checkpoint is merged without notice.
    Lost,
    /// The migration is refused while a recovery checkpoint exists.
    Blocks,
}

/// Where the exact bytes of every disk at every recovery checkpoint are kept.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TruthConfig {
    /// The folder; created if it is missing.
    pub dir: PathBuf,
    /// Number of checkpoints per VM with raw copies; for older ones only hashes are kept.
    #[serde(default = "keep")]
    pub keep: usize,
    /// Keeps neither copies nor hashes, so that a checkpoint costs as little as a real one.
    #[serde(default)]
    pub disabled: bool,
}

fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

fn is_strict_by_default() -> bool {
    std::env::var_os("OUTRIDER_LAB_STRICT").is_some()
}

fn keep() -> usize {
    8
}
