//! Small types that several parts of the state use.

use serde::{Deserialize, Serialize};

/// How consistent a recovery point is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Consistency {
    Crash,
    FileSystem,
    Application,
    SavedState,
    Off,
}

/// What a backup reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupKind {
    Incremental,
    Full,
    ConsistencyCheck,
}

/// A disk, as the hypervisor identifies it. An id that is not a UUID is kept as it came, for
/// display.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskInfo {
    pub id: String,
    pub size_bytes: u64,
    pub slot: String,
}

/// Statistics of a run. `types.proto` explains each field.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunStats {
    pub disk_bytes: u64,
    pub changed_bytes: u64,
    pub read_bytes: u64,
    pub reread_bytes: u64,
    pub zero_bytes: u64,
    pub known_bytes: u64,
    pub sent_bytes: u64,
    pub resent_bytes: u64,
    pub reused_pages: u64,
    pub adopted_pages: u64,
    pub chunks_new: u64,
    pub chunks_known: u64,
    pub stored_bytes: u64,
    pub duration_ms: u64,
    pub sampled_chunks: u64,
    #[serde(default)]
    pub excluded_bytes: u64,
}
