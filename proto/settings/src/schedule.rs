//! When a group runs.

use clap::Args;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Changes of a schedule; omitted fields keep their values. An empty text empties a list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ScheduleChanges {
    /// When to back up, such as `daily at 22:00`, `mon-fri at 12:00,20:00`, `monthly on last fri at 23:00` or
    /// `full sun at 02:00`; may be given several times
    #[arg(long = "schedule", value_name = "RULE")]
    pub rules: Option<Vec<String>>,
    /// Time zone of the schedule, such as Europe/Berlin or `W. Europe Standard Time`; on the command line, a group that has none yet gets this machine's
    #[arg(long, value_name = "ZONE")]
    pub zone: Option<String>,
    /// Backup window in which runs may start, such as `20:00-06:00`, `mon-fri 20:00-06:00` or `sat,sun`
    #[arg(long = "backup-window", value_name = "WINDOW")]
    pub hours: Option<Vec<String>>,
    /// Backup window for the first full backup of a VM, such as `sat,sun`; that of all runs unless given
    #[arg(long = "first-full-window", value_name = "WINDOW")]
    pub first_full_hours: Option<Vec<String>>,
    /// Stop backups that still run when their backup window closes; they continue in the next one
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub stop_at_end: Option<bool>,
    /// Days without runs: `2026-12-24`, `12-25` in every year, or `12-24..01-02`
    #[arg(long = "blackout", value_name = "DAYS")]
    pub blackouts: Option<Vec<String>>,
}
