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

impl From<ConsistencyLevel> for rpc::Consistency {
    fn from(level: ConsistencyLevel) -> Self {
        match level {
            ConsistencyLevel::Application => Self::Application,
            ConsistencyLevel::FileSystem => Self::FileSystem,
            ConsistencyLevel::SavedState => Self::SavedState,
            ConsistencyLevel::Crash => Self::Crash,
        }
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
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema, ValueEnum,
)]
#[serde(rename_all = "lowercase")]
pub enum TestRestoreMode {
    #[default]
    Boot,
    Disks,
}

impl TestRestoreMode {
    /// The mode that does not boot the VM if `disks_only`.
    #[must_use]
    pub fn from_disks_only(disks_only: bool) -> Self {
        if disks_only { Self::Disks } else { Self::Boot }
    }
}
