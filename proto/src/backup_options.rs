//! Options of a backup, as groups store them, operators see them and agents receive them.
//!
//! A new option is declared here, becomes a field of the messages `Policy` (`groups.proto`) and
//! `BackupWork` (`agent.proto`), gets its key in [`crate::json::group`], and a flag in
//! `src/cli/group/policy.rs`. Only the flag can be forgotten: the rest does not compile without it.

use serde::{Deserialize, Serialize};

use crate::rpc;

/// Default period within which incremental backups compare every allocated byte with its source.
pub const COMPARE_WITHIN_MS: u64 = 30 * 24 * 60 * 60 * 1000;

/// The stored form of a period of the rolling comparison. The default is stored as `None`, so that
/// setting it does not count as a change.
#[must_use]
pub fn stored_compare_within(period_ms: u64) -> Option<u64> {
    (period_ms != COMPARE_WITHIN_MS).then_some(period_ms)
}

macro_rules! options {
    ($($(#[$attribute:meta])* $field:ident: $type:ty,)*) => {
        /// Options of a backup, stored as fields of a group's policy.
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct BackupOptions {
            $($(#[$attribute])* pub $field: $type,)*
        }

        impl From<&rpc::Policy> for BackupOptions {
            fn from(policy: &rpc::Policy) -> Self {
                Self { $($field: policy.$field.clone(),)* }
            }
        }

        impl From<&BackupOptions> for rpc::Policy {
            fn from(options: &BackupOptions) -> Self {
                Self { $($field: options.$field.clone(),)* ..Self::default() }
            }
        }

        impl From<&BackupOptions> for rpc::BackupWork {
            fn from(options: &BackupOptions) -> Self {
                Self { $($field: options.$field.clone(),)* ..Self::default() }
            }
        }
    };
}

options! {
    /// Fail the backup if a disk cannot be captured, instead of leaving the disk out.
    require_all_disks: bool,
    /// A running VM may be saved briefly if no better method works.
    allow_offline: bool,
    /// Do not quiesce guests.
    no_quiesce: bool,
    /// Writers in guests may truncate their logs.
    truncate_logs: bool,
    /// Read all data each time.
    no_change_tracking: bool,
    /// Leave out page and swap files.
    skip_page_files: bool,
    /// Keep only the merged state of user checkpoints, not each checkpoint.
    flat_checkpoints: bool,
    /// Bytes that a volume must have free for a checkpoint; 0: what the VM changes, as measured.
    checkpoint_space: u64,
    /// Name of the command to run before the checkpoint, as hosts define it; empty: none.
    before_command: String,
    /// Name of the command to run after the backup, as hosts define it; empty: none.
    after_command: String,
    /// Fail the backup if the command before the checkpoint fails.
    command_failure_fails: bool,
    /// Period of the rolling comparison, milliseconds; 0: off. `None`: [`COMPARE_WITHIN_MS`].
    #[serde(skip_serializing_if = "Option::is_none")]
    compare_within_ms: Option<u64>,
}
