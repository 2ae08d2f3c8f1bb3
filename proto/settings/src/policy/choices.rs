//! Settings of a backup policy that are one of a few words.

use clap::ValueEnum;
use outrider_proto::rpc;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A consistency level that a group can ask for.
#[allow(missing_docs, reason = "clap would list each value on a line of its own")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, ValueEnum)]
pub enum ConsistencyLevel {
    #[serde(rename = "application")]
    Application,
    #[serde(rename = "file system")]
    FileSystem,
    #[serde(rename = "saved state")]
    SavedState,
    #[serde(rename = "crash")]
    Crash,
}

impl ConsistencyLevel {
    pub(super) fn of(number: i32) -> Option<Self> {
        Self::value_variants().iter().copied().find(|level| i32::from(*level) == number)
    }
}

impl From<ConsistencyLevel> for i32 {
    fn from(level: ConsistencyLevel) -> Self {
        Self::from(match level {
            ConsistencyLevel::Application => rpc::Consistency::Application,
            ConsistencyLevel::FileSystem => rpc::Consistency::FileSystem,
            ConsistencyLevel::SavedState => rpc::Consistency::SavedState,
            ConsistencyLevel::Crash => rpc::Consistency::Crash,
        })
    }
}

/// The name of a consistency level in answers; empty if it is unknown.
#[must_use]
pub fn consistency_name(consistency: rpc::Consistency) -> &'static str {
    match consistency {
        rpc::Consistency::Unspecified => "",
        rpc::Consistency::Crash => "crash",
        rpc::Consistency::FileSystem => "file system",
        rpc::Consistency::Application => "application",
        rpc::Consistency::SavedState => "saved state",
        rpc::Consistency::Off => "off",
    }
}

/// Whether recovery points keep each user checkpoint (`tree`), or only their merged state (`flat`).
#[allow(missing_docs, reason = "clap would list each value on a line of its own")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum CheckpointMode {
    Tree,
    Flat,
}

/// Whether a test restore boots the VM, or only restores its disks and its definition.
#[allow(missing_docs, reason = "clap would list each value on a line of its own")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum TestRestoreMode {
    Boot,
    Disks,
}

impl TestRestoreMode {
    /// From the flag of the gRPC messages.
    #[must_use]
    pub fn from_disks_only(disks_only: bool) -> Self {
        if disks_only { Self::Disks } else { Self::Boot }
    }
}
