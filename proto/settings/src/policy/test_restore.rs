//! Scheduled test restores of a group's VMs.

use clap::Args;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::choices::TestRestoreMode;
use crate::value::{millis, set};

/// Between the tests of a group that asks only for those after backups.
const DEFAULT_INTERVAL_MS: u64 = 30 * 24 * 3_600_000;

/// How often and where the VMs are restored as a test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TestRestorePolicy {
    /// Longest time between two test restores of a VM.
    pub every_ms: u64,
    /// Whether each new recovery point is tested, too.
    pub after_backup: bool,
    /// Empty: the host that each VM runs on.
    pub host: String,
    /// Empty: the host chooses the volume.
    pub folder: String,
    /// What is checked.
    pub how: TestRestoreMode,
}

/// No test restores.
impl Default for TestRestorePolicy {
    fn default() -> Self {
        Self {
            every_ms: 0,
            after_backup: false,
            host: String::new(),
            folder: String::new(),
            how: TestRestoreMode::Boot,
        }
    }
}

/// Changes of the test restores; omitted fields keep their values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TestRestoreChanges {
    /// Run a test restore of each VM at least this often; 0 for never. The restored VM has no network and is removed after
    /// the check
    #[arg(long = "test-restore-every", value_parser = millis, value_name = "TIME")]
    pub every_ms: Option<u64>,
    /// Run a test restore after each backup. Without an interval, this also sets one of 30 days
    #[arg(long = "test-restore-after-backup", value_name = "BOOL")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after_backup: Option<bool>,
    /// Host for the test restores; '' for the one that each VM runs on
    #[arg(long = "test-restore-host", value_name = "HOST")]
    pub host: Option<String>,
    /// Folder on that host for the test restores; '' to let the host choose the volume
    #[arg(long = "test-restore-folder", value_name = "FOLDER")]
    pub folder: Option<String>,
    /// What a test restore checks: that the VM boots (the default), or only that its disks and its definition can be restored
    #[arg(long = "test-restore-check", value_name = "WHAT")]
    pub how: Option<TestRestoreMode>,
}

impl From<TestRestorePolicy> for TestRestoreChanges {
    fn from(
        TestRestorePolicy { every_ms, after_backup, host, folder, how }: TestRestorePolicy,
    ) -> Self {
        Self {
            every_ms: Some(every_ms),
            after_backup: Some(after_backup),
            host: Some(host),
            folder: Some(folder),
            how: Some(how),
        }
    }
}

impl TestRestoreChanges {
    /// Whether nothing is given.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The test restores with these changes. `None`: there are none.
    #[must_use]
    pub fn applied_to(self, policy: Option<TestRestorePolicy>) -> Option<TestRestorePolicy> {
        let mut policy = policy.unwrap_or_default();
        set(&mut policy.every_ms, self.every_ms);
        set(&mut policy.after_backup, self.after_backup);
        set(&mut policy.host, self.host);
        set(&mut policy.folder, self.folder);
        set(&mut policy.how, self.how);

        if self.after_backup == Some(true) && policy.every_ms == 0 {
            policy.every_ms = DEFAULT_INTERVAL_MS;
        }
        (policy.every_ms > 0).then_some(policy)
    }
}
