//! Every command and route is in a script, so the scripts also check that each change is audited.

use std::sync::Arc;
use std::time::Duration;

use outrider_api::{AuditEntry, AuditQuery, audit_calls};
use outrider_client::Operator;
use outrider_process::identity::Identity;
use outrider_proto::role::Role;
use outrider_tests::{Fabric, eventually};

/// A step with one of these words only reads, or works without the coordinators.
const READING_WORDS: &str = "GET list show status why watch export report audit \
    statistics stats moves disks orphans points revoked signature fsck inspect probe \
    --dry-run --offline --config --root --agent";

/// Whether a step that succeeds must leave an entry.
pub(super) fn is_change(words: &[&str]) -> bool {
    let reads = |word: &&str| {
        READING_WORDS.split(' ').any(|reading| reading == *word)
            || word.ends_with("/plan")
            || word.ends_with("/preview")
            || word.contains(r#""dry_run":true"#)
    };
    !words.iter().any(reads)
}

pub(super) struct AuditReader(Operator);

impl AuditReader {
    pub(super) fn new(fabric: &Fabric) -> Self {
        let identity = Identity::load(&fabric.identity(Role::Operator, "op")).expect("an identity");
        Self(Operator::new(fabric.addresses.clone(), Arc::new(identity), Duration::from_secs(15)))
    }

    /// The latest entries that follow the one of this number, newest first.
    pub(super) async fn after(&self, number: Option<u64>) -> Vec<AuditEntry> {
        let query = AuditQuery { limit: 10, ..AuditQuery::default() };
        let read = async || {
            self.0.call(audit_calls::list(), &query).await.map_err(|error| error.to_string())
        };
        let entries = eventually("the audit log", read).await.entries;
        // The outcome of an earlier step may arrive at any time.
        let requested = entries.into_iter().filter(|entry| entry.by != "the leader");
        requested.filter(|entry| Some(entry.number) > number).collect()
    }
}

/// What is wrong with the entries of a step. `_` in an expected text stands for a space.
pub(super) fn flaw<'t>(
    entries: &[AuditEntry],
    mut expected: impl Iterator<Item = &'t str>,
    secrets: &[String],
) -> Option<String> {
    let line = |entry: &AuditEntry| format!("{} {} {}\n", entry.action, entry.object, entry.values);
    let text: String = entries.iter().map(line).collect();
    if entries.is_empty() || entries.iter().any(|entry| entry.by.is_empty()) {
        return Some(
            "no audit entry names its caller; if it changes nothing, add `=> unaudited`".into(),
        );
    }
    if let Some(secret) = secrets.iter().find(|secret| text.contains(*secret)) {
        return Some(format!("the audit log shows {secret}: {text}"));
    }
    let missing = expected.find(|part| !text.replace(' ', "_").contains(part))?;
    Some(format!("the audit log lacks {missing}: {text}"))
}
