//! Changes of a group's policy, with the names that [`outrider_proto::json::group`] gives.

use outrider_proto::backup_options::stored_compare_within;
use outrider_proto::{json, rpc};
use serde::Deserialize;

use crate::http::error::Failure;

const LEVELS: [rpc::Consistency; 4] = [
    rpc::Consistency::Application,
    rpc::Consistency::FileSystem,
    rpc::Consistency::SavedState,
    rpc::Consistency::Crash,
];

/// Omitted fields keep their values.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct PolicyChange {
    wanted: Option<String>,
    minimum: Option<String>,
    chunk_size: Option<u32>,
    require_all_disks: Option<bool>,
    accept_incomplete: Option<bool>,
    allow_offline: Option<bool>,
    no_quiesce: Option<bool>,
    truncate_logs: Option<bool>,
    no_change_tracking: Option<bool>,
    skip_page_files: Option<bool>,
    before_command: Option<String>,
    after_command: Option<String>,
    before_must_succeed: Option<bool>,
    check_within_ms: Option<u64>,
    /// Period of the rolling comparison. 0: off.
    compare_within_ms: Option<u64>,
    /// Bytes that a volume must have free for a checkpoint. 0: as measured.
    checkpoint_space: Option<u64>,
    /// `tree` or `flat`.
    checkpoints: Option<String>,
    prove: Option<Prove>,
}

/// Test restores. Omitted fields keep their values.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Prove {
    /// 0: never.
    every_ms: Option<u64>,
    host: Option<String>,
    folder: Option<String>,
    /// `boot` or `disks`.
    how: Option<String>,
}

fn set<T>(field: &mut T, wish: Option<T>) {
    if let Some(wish) = wish {
        *field = wish;
    }
}

fn level(text: &str) -> Result<i32, Failure> {
    let known = LEVELS.into_iter().find(|level| json::consistency(*level) == text);
    known.map(Into::into).ok_or_else(|| {
        let all = LEVELS.map(json::consistency).join(", ");
        Failure::bad(format!("{text:?} is not a level of consistency; choose one of {all}"))
    })
}

/// Whether `text` is the second of two words.
fn second(what: &str, text: &str, [first, second]: [&str; 2]) -> Result<bool, Failure> {
    match text {
        _ if text == first => Ok(false),
        _ if text == second => Ok(true),
        _ => Err(Failure::bad(format!("`{what}` is `{first}` or `{second}`, not {text:?}"))),
    }
}

impl PolicyChange {
    /// The policy with these changes.
    pub(super) fn applied(self, mut policy: rpc::Policy) -> Result<rpc::Policy, Failure> {
        if let Some(wanted) = self.wanted {
            policy.wanted = level(&wanted)?;
        }
        if let Some(minimum) = self.minimum {
            policy.minimum = level(&minimum)?;
        }
        if let Some(checkpoints) = self.checkpoints {
            policy.flat_checkpoints = second("checkpoints", &checkpoints, ["tree", "flat"])?;
        }
        set(&mut policy.chunk_size, self.chunk_size);
        set(&mut policy.require_all_disks, self.require_all_disks);
        set(&mut policy.accept_incomplete, self.accept_incomplete);
        set(&mut policy.allow_offline, self.allow_offline);
        set(&mut policy.no_quiesce, self.no_quiesce);
        set(&mut policy.truncate_logs, self.truncate_logs);
        set(&mut policy.no_change_tracking, self.no_change_tracking);
        set(&mut policy.skip_page_files, self.skip_page_files);
        set(&mut policy.checkpoint_space, self.checkpoint_space);
        set(&mut policy.before_command, self.before_command);
        set(&mut policy.after_command, self.after_command);
        set(&mut policy.command_failure_fails, self.before_must_succeed);
        policy.check_within_ms = self.check_within_ms.or(policy.check_within_ms);
        set(&mut policy.compare_within_ms, self.compare_within_ms.map(stored_compare_within));
        if let Some(Prove { every_ms, host, folder, how }) = self.prove {
            let mut rule = policy.proof.take().unwrap_or_default();
            set(&mut rule.every_ms, every_ms);
            set(&mut rule.host, host);
            set(&mut rule.folder, folder);
            if let Some(how) = how {
                rule.disks_only = second("how", &how, ["boot", "disks"])?;
            }
            policy.proof = Some(rule);
        }
        Ok(policy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_options_keep_their_values_and_unknown_words_are_named() {
        let now = rpc::Policy {
            minimum: rpc::Consistency::Application.into(),
            skip_page_files: true,
            ..rpc::Policy::default()
        };
        let change = |text: &str| {
            let change: PolicyChange = serde_json::from_str(text).expect("JSON");
            change.applied(now.clone())
        };
        let changed =
            change(r#"{"minimum": "file system", "prove": {"every_ms": 5, "how": "disks"}}"#);
        let changed = changed.expect("a policy");
        assert_eq!(changed.minimum(), rpc::Consistency::FileSystem);
        assert!(changed.skip_page_files);
        assert!(changed.proof.is_some_and(|rule| rule.every_ms == 5 && rule.disks_only));
        let refused = change(r#"{"minimum": "perfect"}"#).expect_err("not a level").to_string();
        assert!(refused.contains("perfect") && refused.contains("saved state"), "{refused}");
        assert!(change(r#"{"checkpoints": "some"}"#).is_err());
    }
}
