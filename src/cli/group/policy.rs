//! Options of a group's policy.

use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use outrider_proto::backup_options::stored_compare_within;
use outrider_proto::rpc;

use crate::report::Failure;

/// What a group wants. Switches can be turned off again with `=false`.
#[derive(Debug, Default, PartialEq, Eq, Args)]
pub(in crate::cli) struct PolicyArgs {
    /// The consistency level to try for
    #[arg(long, value_enum, value_name = "LEVEL")]
    consistency: Option<Level>,
    /// Minimum consistency level; a backup below it fails
    #[arg(long, value_enum, value_name = "LEVEL")]
    minimum: Option<Level>,
    /// Allow saving a running VM for a moment (usually under a minute); takes effect with `--minimum saved-state` or
    /// `--consistency saved-state`
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    allow_offline: Option<bool>,
    /// Do not quiesce guests; backups are crash-consistent
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    no_quiesce: Option<bool>,
    /// Let writers in guests truncate their logs; breaks log backups made inside the guest
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    truncate_logs: Option<bool>,
    /// Fail when a disk cannot be captured, instead of leaving it out with a warning
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    require_all_disks: Option<bool>,
    /// Raise no alarm for VMs whose recovery points lack a disk or restore as disks only; they still do not count as protected
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    accept_incomplete: Option<bool>,
    /// Read everything each time instead of asking the hypervisor what changed
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    no_change_tracking: Option<bool>,
    /// Leave out page and swap files where they are certain: they are restored as zeros
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    skip_page_files: Option<bool>,
    /// Run this command on the host before each backup: a name that the host's own configuration defines under `commands`;
    /// '' for none
    #[arg(long, value_name = "NAME")]
    before: Option<String>,
    /// Run this command on the host when a backup has ended, well or not; '' for none
    #[arg(long, value_name = "NAME")]
    after: Option<String>,
    /// Fail the backup if the command run before it fails (default: warn)
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    before_must_succeed: Option<bool>,
    /// After a host crash, run one full verification read within this time [default: 7days]; 0s for the next run
    #[arg(long, value_parser = crate::cli::duration, value_name = "TIME")]
    check_within: Option<Duration>,
    /// Incremental backups re-read successive slices of each disk, so that every allocated byte is compared with its backup
    /// within this time [default: 30days]; 0s turns that off
    #[arg(long, value_parser = crate::cli::duration, value_name = "TIME")]
    compare_within: Option<Duration>,
    /// Size of a chunk, a power of two from 64 KiB to 4 MiB; another size than that of existing points means that nothing is
    /// shared with them. 0 for the fabric's own size
    #[arg(long, value_name = "SIZE")]
    chunk_size: Option<ByteSize>,
    /// Free space that a backup wants on each volume before it makes a checkpoint; 0 for what the VM changes during a backup, as
    /// measured, and at least 1 GiB
    #[arg(long, value_name = "SIZE")]
    checkpoint_space: Option<ByteSize>,
    /// What points keep of checkpoints that administrators made: each of them (tree, the default), or
    /// only what they add up to (flat)
    #[arg(long, value_name = "HOW")]
    checkpoints: Option<Checkpoints>,
    /// Prove that each VM can be restored, by a test restore at least this often; 0s for never. The restored VM has no network
    /// and is removed after the check
    #[arg(long, value_parser = crate::cli::duration, value_name = "TIME")]
    prove_every: Option<Duration>,
    /// Host for the test restores; '' for the one that each VM runs on
    #[arg(long, value_name = "HOST")]
    prove_on: Option<String>,
    /// Folder on that host for the test restores; '' to let the host choose the volume
    #[arg(long, value_name = "FOLDER")]
    prove_folder: Option<String>,
    /// What a test restore has to show: that the VM boots (the default), or only that its disks and its definition can be
    /// restored
    #[arg(long, value_name = "WHAT")]
    prove: Option<Proof>,
}

/// What a test restore has to show.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Proof {
    Boot,
    Disks,
}

/// What points keep of user checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Checkpoints {
    Tree,
    Flat,
}

/// Consistency levels that can be asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Level {
    Application,
    FileSystem,
    SavedState,
    Crash,
}

impl Level {
    fn wire(self) -> i32 {
        match self {
            Self::Application => rpc::Consistency::Application,
            Self::FileSystem => rpc::Consistency::FileSystem,
            Self::SavedState => rpc::Consistency::SavedState,
            Self::Crash => rpc::Consistency::Crash,
        }
        .into()
    }
}

impl PolicyArgs {
    /// Whether any option of the policy was given.
    pub(super) fn is_given(&self) -> bool {
        *self != Self::default()
    }

    /// Checks that the options can apply to one VM of a group alone.
    ///
    /// # Errors
    /// None is given, or some are always the group's.
    pub(super) fn suits_one_vm(&self) -> Result<(), Failure> {
        if !self.is_given() {
            return Err(Failure::usage("--only-for needs an option of the policy")
                .hint("For example --minimum crash."));
        }
        let Self { prove_every, prove_on, prove_folder, prove, .. } = self;
        if prove_every.is_some() || prove_on.is_some() || prove_folder.is_some() || prove.is_some()
        {
            return Err(Failure::usage("test restores are set for the whole group")
                .hint("Leave --only-for out, or put the VM into a group of its own."));
        }
        Ok(())
    }

    /// Applies the given options to a policy.
    ///
    /// # Errors
    /// They say how VMs are proven restorable, and nothing says how often.
    pub(super) fn apply(self, policy: &mut rpc::Policy) -> Result<(), Failure> {
        self.apply_proof(policy)?;
        if let Some(within) = self.check_within {
            policy.check_within_ms = Some(millis(within));
        }
        if let Some(within) = self.compare_within {
            policy.compare_within_ms = stored_compare_within(millis(within));
        }
        if let Some(size) = self.chunk_size {
            // A value that does not fit becomes `u32::MAX`, which is refused like any other invalid
            // size.
            policy.chunk_size = u32::try_from(size.as_u64()).unwrap_or(u32::MAX);
        }
        if let Some(level) = self.consistency {
            policy.wanted = level.wire();
        }
        if let Some(level) = self.minimum {
            policy.minimum = level.wire();
        }
        let set = |field: &mut bool, wish: Option<bool>| *field = wish.unwrap_or(*field);
        set(&mut policy.allow_offline, self.allow_offline);
        set(&mut policy.no_quiesce, self.no_quiesce);
        set(&mut policy.truncate_logs, self.truncate_logs);
        set(&mut policy.require_all_disks, self.require_all_disks);
        set(&mut policy.accept_incomplete, self.accept_incomplete);
        set(&mut policy.no_change_tracking, self.no_change_tracking);
        set(&mut policy.skip_page_files, self.skip_page_files);
        if let Some(space) = self.checkpoint_space {
            policy.checkpoint_space = space.as_u64();
        }
        let flat = self.checkpoints.map(|how| how == Checkpoints::Flat);
        set(&mut policy.flat_checkpoints, flat);
        set(&mut policy.command_failure_fails, self.before_must_succeed);
        if let Some(before) = self.before {
            policy.before_command = before;
        }
        if let Some(after) = self.after {
            policy.after_command = after;
        }
        Ok(())
    }

    fn apply_proof(&self, policy: &mut rpc::Policy) -> Result<(), Failure> {
        let Self { prove_every, prove_on, prove_folder, prove, .. } = self;
        let how = prove_on.is_some() || prove_folder.is_some() || prove.is_some();
        if prove_every.is_none() && !how {
            return Ok(());
        }
        let mut rule = policy.proof.take().unwrap_or_default();
        rule.every_ms = prove_every.map_or(rule.every_ms, millis);
        if how && rule.every_ms == 0 {
            return Err(Failure::usage("the group makes no test restores")
                .hint("Say how often with --prove-every, for example --prove-every 30d."));
        }
        rule.host = prove_on.clone().unwrap_or(rule.host);
        rule.folder = prove_folder.clone().unwrap_or(rule.folder);
        rule.disks_only = prove.map_or(rule.disks_only, |proof| proof == Proof::Disks);
        policy.proof = Some(rule);
        Ok(())
    }
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
