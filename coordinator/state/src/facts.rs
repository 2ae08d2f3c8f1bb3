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

macro_rules! run_stats {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Statistics of a run.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct RunStats { $($(#[$doc])* pub $name: u64,)* }
    };
}

outrider_proto::job_counters!(run_stats);
