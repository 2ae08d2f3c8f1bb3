//! The settings of a protection group.

use clap::Args;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::objectives::ObjectiveChanges;
use crate::policy::PolicyChanges;
use crate::retention::RetentionChanges;
use crate::schedule::ScheduleChanges;
use crate::value::{millis, null_as_default};

/// A new protection group, or changes of one; omitted fields keep their values. An empty text empties
/// a list of patterns.
// The fields that clap skips are arguments of single commands.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct GroupSettings {
    /// For previews only: the group to change, by name or id; empty for a new one
    #[arg(skip)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// For previews only: how many days of runs to list
    #[arg(skip)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub days: Option<u32>,
    /// Name of the group
    #[arg(skip)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Add a VM by name or id; may be given several times
    #[arg(long = "vm", value_name = "VM")]
    pub add_vms: Vec<String>,
    /// Remove VMs that were added by name, or confirm that they have left the group
    #[arg(skip)]
    pub remove_vms: Vec<String>,
    /// A pattern of names with * and ?; VMs created later are included
    #[arg(long = "match", value_name = "PATTERN")]
    pub name_patterns: Option<Vec<String>>,
    /// Only VMs on hosts with such a name; alone: all of them. A VM that moves to another host leaves the group
    #[arg(long = "host", value_name = "PATTERN")]
    pub host_patterns: Option<Vec<String>>,
    /// Only VMs of clusters (or stand-alone hosts) with such a name; alone: all of them
    #[arg(long = "cluster", value_name = "PATTERN")]
    pub cluster_patterns: Option<Vec<String>>,
    /// Only VMs with such a label, a word of their notes in Hyper-V like `backup=gold`; alone: all of them
    #[arg(long = "label", value_name = "PATTERN")]
    pub label_patterns: Option<Vec<String>>,
    /// Only VMs with a disk in such a folder or volume, like `C:\ClusterStorage\Volume1`; alone: all of them
    #[arg(long = "folder", value_name = "PATTERN")]
    pub folder_patterns: Option<Vec<String>>,
    /// Only VMs whose group (role) in the failover cluster has such a name; alone: all of them
    #[arg(long = "cluster-group", value_name = "PATTERN")]
    pub cluster_group_patterns: Option<Vec<String>>,
    /// Exclude VMs with such a name, unless they are added by name
    #[arg(long = "except", value_name = "PATTERN")]
    pub except_patterns: Option<Vec<String>>,
    /// Exclude VMs with such a label, unless they are added by name
    #[arg(long = "except-label", value_name = "PATTERN")]
    pub except_label_patterns: Option<Vec<String>>,
    /// Take the added VMs out of other groups that list them by name
    #[arg(long = "move")]
    #[serde(rename = "move")]
    pub take_vms: bool,
    /// Priority among groups whose patterns match a VM: the lowest number wins, then the oldest group (0 unless given)
    #[arg(long, value_name = "NUMBER")]
    pub order: Option<u32>,
    /// Free-form remarks
    #[arg(long, value_name = "TEXT")]
    pub remarks: Option<String>,
    /// When the group runs
    #[command(flatten)]
    pub schedule: ScheduleChanges,
    /// Apply `policy` to this VM alone, by name or id. Without `policy`, the VM gets the group's again
    #[arg(skip)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub only_for: String,
    /// How the VMs are backed up
    #[command(flatten)]
    #[serde(deserialize_with = "null_as_default")]
    #[schema(value_type = Option<PolicyChanges>)]
    pub policy: PolicyChanges,
    /// The retention policy; `{}` keeps everything
    #[arg(skip)]
    pub keep: Option<RetentionChanges>,
    /// Make each new recovery point immutable for this time, such as 30d; 0 for no lock
    #[arg(long = "lock-for", value_parser = millis, value_name = "TIME")]
    pub lock_for_ms: Option<u64>,
    /// Encrypt the backups with keys of their own. A host then gets only the keys of the groups that it works for, but
    /// the group shares no stored data with others, and changing this reads and stores everything again
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub own_keys: Option<bool>,
    /// Scan each new recovery point with the stored rules of this name; may be given several times. '' turns that off
    #[arg(long = "scan-with", value_name = "RULES")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scan_rules: Option<Vec<String>>,
    /// What each VM has to meet
    #[command(flatten)]
    pub objectives: ObjectiveChanges,
    /// Accept that VMs lose protection, such as off-site copies, by leaving their group
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reduce_protection: bool,
    /// Accept a lock of more than 400 days
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub long_lock: bool,
}

impl GroupSettings {
    /// Whether a VM or a pattern that includes VMs is given.
    #[must_use]
    pub fn selects_vms(&self) -> bool {
        let patterns = [
            &self.name_patterns,
            &self.host_patterns,
            &self.cluster_patterns,
            &self.label_patterns,
            &self.folder_patterns,
            &self.cluster_group_patterns,
        ];
        !self.add_vms.is_empty() || patterns.iter().any(|list| list.is_some())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::policy::BackupOptions;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        settings: GroupSettings,
    }

    fn from_flags(flags: &str) -> GroupSettings {
        Command::parse_from(std::iter::once("outrider").chain(flags.split(' '))).settings
    }

    #[test]
    fn flags_and_json_keys_make_the_same_changes() {
        let flags = "--vm web --cluster c* --move --backup-window sat --minimum file-system \
                     --no-quiesce=false --pre-hook dump \
                     --checkpoints flat --checkpoint-space 1KiB --test-restore-every 2s --test-restore-check disks --lock-for 1m";
        let json = r#"{"add_vms": ["web"], "cluster_patterns": ["c*"], "move": true, "schedule": {"hours": ["sat"]},
            "policy": {"minimum": "file system", "no_quiesce": false, "before_command": "dump", "checkpoints": "flat",
                       "checkpoint_space": 1024, "prove": {"every_ms": 2000, "how": "disks"}},
            "lock_for_ms": 60000}"#;
        let settings = from_flags(flags);
        assert_eq!(settings, serde_json::from_str(json).expect("valid settings"));

        let now = BackupOptions { no_quiesce: true, truncate_logs: true, ..Default::default() };
        let options = now.with(&settings.policy);
        assert!(options.truncate_logs, "omitted settings keep their values");
        assert!(!options.no_quiesce && options.flat_checkpoints);
        assert_eq!((settings.name_patterns, settings.lock_for_ms), (None, Some(60_000)));
    }

    #[test]
    fn a_new_group_keeps_the_keys_of_tpms_and_an_existing_one_keeps_its_choice() {
        let keeps_keys =
            |flags: &str, now: BackupOptions| now.with(&from_flags(flags).policy).keep_guardians;

        assert!(keeps_keys("--no-quiesce", BackupOptions::initial()));
        assert!(!keeps_keys("--keep-guardians=false", BackupOptions::initial()));
        assert!(!keeps_keys("--no-quiesce", BackupOptions::default()));
    }

    #[test]
    fn a_policy_that_is_omitted_or_null_changes_nothing() {
        assert!(from_flags("--remarks new").policy.is_empty());
        for json in [r#"{"policy": null}"#, r#"{"policy": {"prove": null}}"#] {
            let settings: GroupSettings = serde_json::from_str(json).expect("valid settings");
            assert!(settings.policy.is_empty(), "{json}");
        }
    }
}
