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

/// An option's name is its stored name, its JSON key, and the name of its field in the messages
/// `Policy` (`groups.proto`) and `BackupWork` (`agent.proto`). The settings that are written out
/// in this macro have different names or types in these places, or do not concern agents.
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

        backup_options!(@convert [$($switch)* $($value)* flat_checkpoints command_failure_fails compare_within_ms]);

        /// How the VMs of a group are backed up.
        #[derive(Debug, Clone, Serialize, ToSchema)]
        pub struct BackupPolicy {
            /// Interval between runs of a group without a schedule; 0: on request only.
            pub every_ms: u64,
            /// The consistency level to try for.
            pub wanted: &'static str,
            /// The minimum consistency level.
            pub minimum: &'static str,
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

        impl From<&rpc::Policy> for BackupPolicy {
            fn from(policy: &rpc::Policy) -> Self {
                let is_flat = policy.flat_checkpoints;
                Self {
                    every_ms: policy.every_ms,
                    wanted: consistency_name(policy.wanted()),
                    minimum: consistency_name(policy.minimum()),
                    $($switch: policy.$switch,)*
                    $($value: policy.$value.clone(),)*
                    before_must_succeed: policy.command_failure_fails,
                    accept_incomplete: policy.accept_incomplete,
                    bandwidth_limit: policy.bandwidth_limit,
                    check_within_ms: policy.check_within_ms,
                    compare_within_ms: policy.compare_within_ms.unwrap_or(DEFAULT_COMPARE_WITHIN_MS),
                    chunk_size: policy.chunk_size,
                    checkpoints: if is_flat { CheckpointMode::Flat } else { CheckpointMode::Tree },
                    prove: policy.proof.as_ref().filter(|rule| rule.every_ms > 0).map(Into::into),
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
        impl From<&rpc::Policy> for PolicyChanges {
            fn from(policy: &rpc::Policy) -> Self {
                let shown = BackupPolicy::from(policy);
                Self {
                    wanted: ConsistencyLevel::of(policy.wanted),
                    minimum: ConsistencyLevel::of(policy.minimum),
                    $($switch: Some(shown.$switch),)*
                    $($value: Some(shown.$value),)*
                    before_must_succeed: Some(shown.before_must_succeed),
                    accept_incomplete: Some(shown.accept_incomplete),
                    bandwidth_limit: Some(shown.bandwidth_limit),
                    check_within_ms: shown.check_within_ms,
                    compare_within_ms: Some(shown.compare_within_ms),
                    chunk_size: Some(shown.chunk_size),
                    checkpoints: Some(shown.checkpoints),
                    prove: TestRestorePolicy::from(&policy.proof.clone().unwrap_or_default()).into(),
                }
            }
        }

        impl PolicyChanges {
            /// The policy with these changes.
            #[must_use]
            pub fn applied_to(self, mut policy: rpc::Policy) -> rpc::Policy {
                set(&mut policy.wanted, self.wanted.map(Into::into));
                set(&mut policy.minimum, self.minimum.map(Into::into));
                $(set(&mut policy.$switch, self.$switch);)*
                $(set(&mut policy.$value, self.$value);)*
                set(&mut policy.command_failure_fails, self.before_must_succeed);
                set(&mut policy.accept_incomplete, self.accept_incomplete);
                set(&mut policy.bandwidth_limit, self.bandwidth_limit);
                set(&mut policy.check_within_ms, self.check_within_ms.map(Some));
                set(&mut policy.compare_within_ms, self.compare_within_ms.map(unless_default_period));
                set(&mut policy.chunk_size, self.chunk_size);
                set(&mut policy.flat_checkpoints, self.checkpoints.map(|mode| mode == CheckpointMode::Flat));
                policy.proof = self.prove.applied_to(policy.proof);
                policy
            }
        }
    };
    (@convert [$($field:ident)*]) => {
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

impl PolicyChanges {
    /// Whether nothing is given.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The policy of a new group. It is not the default of the type, because an omitted field of a stored
/// policy means "off".
#[must_use]
pub fn initial_policy() -> rpc::Policy {
    rpc::Policy { keep_guardians: true, ..rpc::Policy::default() }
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
