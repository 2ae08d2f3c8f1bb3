//! The backup policy of a group: how its VMs are backed up.
//!
//! The list at the end of this file declares the backup options, which agents receive with each job.

mod choices;
mod test_restore;

pub use choices::{CheckpointMode, ConsistencyLevel, TestRestoreMode, consistency_name};
use clap::Args;
use outrider_proto::model::DEFAULT_COMPARE_WITHIN_MS;
use outrider_proto::quantity::{QuantityError, rate, size};
use outrider_proto::rpc;
use serde::{Deserialize, Serialize};
pub use test_restore::{TestRestoreChanges, TestRestorePolicy};
use utoipa::ToSchema;

use crate::value::{millis, null_as_default, set};

/// An option's name is its stored name, its JSON key, and the name of its field in the message
/// `BackupWork` (`agent.proto`). The settings that are written out in this macro have different
/// names or types in these places, or do not concern agents.
macro_rules! backup_options {
    (
        switches { $($(#[doc = $switch_doc:tt])* $switch:ident,)* }
        values { $($(#[doc = $doc:tt])* #[arg $flag:tt] $value:ident: $type:ident,)* }
    ) => {
        /// The options of a backup, as they are stored in a group's policy.
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct BackupOptions {
            $($(#[doc = $switch_doc])* pub $switch: bool,)*
            $($(#[doc = $doc])* pub $value: $type,)*
            /// Keep only the merged state of user checkpoints.
            pub flat_checkpoints: bool,
            /// Fail the backup if the pre-backup hook fails.
            pub command_failure_fails: bool,
            /// Period of the rolling comparison; 0: off. `None`: [`DEFAULT_COMPARE_WITHIN_MS`].
            #[serde(skip_serializing_if = "Option::is_none")]
            pub compare_within_ms: Option<u64>,
        }

        impl From<&BackupOptions> for rpc::BackupWork {
            fn from(options: &BackupOptions) -> Self {
                Self {
                    $($switch: options.$switch,)*
                    $($value: options.$value.clone(),)*
                    flat_checkpoints: options.flat_checkpoints,
                    command_failure_fails: options.command_failure_fails,
                    compare_within_ms: options.compare_within_ms,
                    ..Self::default()
                }
            }
        }

        /// How the VMs of a group are backed up.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
        pub struct BackupPolicy {
            /// Interval between runs of a group without a schedule; 0: on request only.
            pub every_ms: u64,
            /// The consistency level to try for.
            pub wanted: ConsistencyLevel,
            /// The minimum consistency level.
            pub minimum: ConsistencyLevel,
            $($(#[doc = $switch_doc])* pub $switch: bool,)*
            $($(#[doc = $doc])* pub $value: $type,)*
            /// Whether a failed pre-backup hook fails the backup.
            pub before_must_succeed: bool,
            /// Whether incomplete recovery points raise no alarm.
            pub accept_incomplete: bool,
            /// Bytes a second that the group's running backups share; 0: no limit.
            pub bandwidth_limit: u64,
            /// Time within which everything is read once after a host crash.
            pub check_within_ms: Option<u64>,
            /// Period of the rolling comparison; 0: off.
            pub compare_within_ms: u64,
            /// Bytes; 0: the fabric's default.
            pub chunk_size: u32,
            /// What is kept of user checkpoints.
            pub checkpoints: CheckpointMode,
            /// Null without test restores.
            pub prove: Option<TestRestorePolicy>,
        }

        /// A policy that has nothing but these options.
        impl From<&BackupOptions> for BackupPolicy {
            fn from(options: &BackupOptions) -> Self {
                let is_flat = options.flat_checkpoints;
                Self {
                    every_ms: 0,
                    wanted: ConsistencyLevel::Application,
                    minimum: ConsistencyLevel::Crash,
                    $($switch: options.$switch,)*
                    $($value: options.$value.clone(),)*
                    before_must_succeed: options.command_failure_fails,
                    accept_incomplete: false,
                    bandwidth_limit: 0,
                    check_within_ms: None,
                    compare_within_ms: options.compare_within_ms.unwrap_or(DEFAULT_COMPARE_WITHIN_MS),
                    chunk_size: 0,
                    checkpoints: if is_flat { CheckpointMode::Flat } else { CheckpointMode::Tree },
                    prove: None,
                }
            }
        }

        /// Changes of a backup policy; omitted fields keep their values.
        #[derive(Debug, Clone, Default, PartialEq, Eq, Args, Serialize, Deserialize, ToSchema)]
        #[serde(default, deny_unknown_fields)]
        pub struct PolicyChanges {
            /// The consistency level to try for
            #[arg(long = "consistency", value_enum, value_name = "LEVEL")]
            pub wanted: Option<ConsistencyLevel>,
            /// Minimum consistency level; a backup below it fails
            #[arg(long, value_enum, value_name = "LEVEL")]
            pub minimum: Option<ConsistencyLevel>,
            $(
                $(#[doc = $switch_doc])*
                #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
                pub $switch: Option<bool>,
            )*
            $($(#[doc = $doc])* #[arg $flag] pub $value: Option<$type>,)*
            /// Fail the backup if the pre-backup hook fails (default: warn)
            #[arg(long = "pre-hook-must-succeed")]
            #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
            #[arg(value_name = "BOOL")]
            pub before_must_succeed: Option<bool>,
            /// Raise no alarm for VMs whose recovery points lack a disk or restore as disks only; they still do not count as protected
            #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
            pub accept_incomplete: Option<bool>,
            /// The rate, such as 50MiB/s or 400Mbit/s, that the group's running backups share, on all hosts together; applies at once. 0 for no limit
            #[arg(long, value_parser = rate, value_name = "RATE")]
            pub bandwidth_limit: Option<u64>,
            /// After a host crash, run one full verification read within this time [default: 7days]; 0 for the next run
            #[arg(long = "check-within", value_parser = millis, value_name = "TIME")]
            pub check_within_ms: Option<u64>,
            /// Incremental backups re-read successive slices of each disk, so that every allocated byte is compared with its backup
            /// within this time [default: 30days]; 0 turns that off
            #[arg(long = "compare-within", value_parser = millis, value_name = "TIME")]
            pub compare_within_ms: Option<u64>,
            /// Size of a chunk, a power of two from 64 KiB to 4 MiB; points with different sizes share no data. 0 for the fabric's default
            #[arg(long, value_parser = chunk_size, value_name = "SIZE")]
            pub chunk_size: Option<u32>,
            /// What recovery points keep of user checkpoints: each of them (tree, the default), or only their merged state (flat)
            #[arg(long, value_name = "HOW")]
            pub checkpoints: Option<CheckpointMode>,
            /// Test restores
            #[command(flatten)]
            #[serde(deserialize_with = "null_as_default")]
            #[schema(value_type = Option<TestRestoreChanges>)]
            pub prove: TestRestoreChanges,
        }

        /// The changes that turn any policy into this one.
        impl From<BackupPolicy> for PolicyChanges {
            fn from(policy: BackupPolicy) -> Self {
                Self {
                    wanted: Some(policy.wanted),
                    minimum: Some(policy.minimum),
                    $($switch: Some(policy.$switch),)*
                    $($value: Some(policy.$value),)*
                    before_must_succeed: Some(policy.before_must_succeed),
                    accept_incomplete: Some(policy.accept_incomplete),
                    bandwidth_limit: Some(policy.bandwidth_limit),
                    check_within_ms: policy.check_within_ms,
                    compare_within_ms: Some(policy.compare_within_ms),
                    chunk_size: Some(policy.chunk_size),
                    checkpoints: Some(policy.checkpoints),
                    prove: policy.prove.unwrap_or_default().into(),
                }
            }
        }

        impl BackupOptions {
            /// These options, with those of the changes that concern them.
            #[must_use]
            pub fn with(mut self, changes: &PolicyChanges) -> Self {
                $(set(&mut self.$switch, changes.$switch);)*
                $(set(&mut self.$value, changes.$value.clone());)*
                set(&mut self.flat_checkpoints, changes.checkpoints.map(|mode| mode == CheckpointMode::Flat));
                set(&mut self.command_failure_fails, changes.before_must_succeed);
                set(&mut self.compare_within_ms, changes.compare_within_ms.map(unless_default_period));
                self
            }
        }
    };
}

impl PolicyChanges {
    /// Whether nothing is given.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl BackupOptions {
    /// The options of a new group. They are not the default of the type, because an omitted field of
    /// a stored policy means "off".
    #[must_use]
    pub fn initial() -> Self {
        Self { keep_guardians: true, ..Self::default() }
    }
}

impl Default for BackupPolicy {
    fn default() -> Self {
        Self::from(&BackupOptions::default())
    }
}

/// The default period is stored as `None`, so that setting it does not count as a change.
fn unless_default_period(period_ms: u64) -> Option<u64> {
    (period_ms != DEFAULT_COMPARE_WITHIN_MS).then_some(period_ms)
}

/// A size that does not fit becomes `u32::MAX`, which the coordinators refuse like any invalid size.
fn chunk_size(text: &str) -> Result<u32, QuantityError> {
    Ok(u32::try_from(size(text)?).unwrap_or(u32::MAX))
}

backup_options! {
    switches {
        /// Allow saving a running VM for a moment (usually under a minute); takes effect if the wanted or the minimum
        /// consistency is saved-state
        allow_offline,
        /// Do not quiesce guests; backups are crash-consistent
        no_quiesce,
        /// Let writers in guests truncate their logs; breaks log backups made inside the guest. Windows Server 2016 hosts ignore this option
        truncate_logs,
        /// Fail when a disk cannot be captured, instead of leaving it out with a warning
        require_all_disks,
        /// Read everything each time instead of asking the hypervisor what changed
        no_change_tracking,
        /// Leave out page and swap files where they are certain: they are restored as zeros
        skip_page_files,
        /// Keep the private keys that open virtual TPMs in the recovery points, as a new group does; whoever can restore a point
        /// can read them
        keep_guardians,
        /// Leave libvirt's secrets of TPMs and encrypted disks out of the recovery points; you keep them elsewhere
        skip_secrets,
    }
    values {
        /// Free space that each volume must have before a checkpoint is created; 0 for what the VM changes during a backup, as
        /// measured, and at least 1 GiB
        #[arg(long, value_parser = size, value_name = "SIZE")]
        checkpoint_space: u64,
        /// Pre-backup hook: the name of a command that the host's own configuration defines under `commands`; '' for none
        #[arg(long = "pre-hook", value_name = "NAME")]
        before_command: String,
        /// Post-backup hook, run on the host whether the backup succeeded or not; '' for none
        #[arg(long = "post-hook", value_name = "NAME")]
        after_command: String,
    }
}
