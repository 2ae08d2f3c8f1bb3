//! The audit log: an entry for each change that a user or an operator's certificate requested,
//! including refused ones.
//!
//! The entry is part of the same command as the change, so neither exists without the other.

use imbl::OrdMap;
use outrider_proto::ids::JobId;
use serde::{Deserialize, Serialize};

use crate::jobs::JobEnd;
use crate::{Change, State};

/// Number of entries that are kept. Older ones are in the coordinators' logs.
const MAX_ENTRIES: usize = 10_000;
/// More entries than are made between two state backups. A recovery skips so many numbers.
const MAX_LOST_ENTRIES: u64 = 100_000;
const MAX_REASON_CHARS: usize = 300;
/// The author of the entries that no caller has asked for.
pub const LEADER: &str = "the leader";

/// The latest entries.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditLog {
    /// Number of the next entry.
    pub(crate) next: u64,
    pub(crate) entries: OrdMap<u64, AuditEntry>,
}

/// One action.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AuditEntry {
    pub at_ms: u64,
    /// `ann` for a user, `operator/op` for a certificate, `token/grafana` for a token.
    pub by: String,
    /// Address that the request came from. Empty if unknown.
    pub from: String,
    /// `back up`, `cancel job`, ...
    pub action: String,
    /// Name of the object that was changed.
    pub object: String,
    /// A line for each setting that changed, with its old and its new value.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub values: String,
    /// Why the request was refused. Empty if it was not.
    pub refused: String,
    /// Hash of this entry and the one before, hexadecimal. A changed or missing entry breaks the
    /// chain. Empty in the stored entries of early builds of 0.1.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub chain: String,
}

impl AuditEntry {
    /// The link that belongs to this entry after `before`.
    pub fn link(&self, number: u64, before: &str) -> String {
        let Self { at_ms, by, from, action, object, values, refused, chain: _ } = self;
        let numbers = [number.to_string(), at_ms.to_string()];
        let texts = [before, &numbers[0], &numbers[1], by, from, action, object, refused];
        let mut hash = blake3::Hasher::new();
        for text in texts.into_iter().chain((!values.is_empty()).then_some(values.as_str())) {
            // With its length, so that nothing can move from one field to the next.
            hash.update(format!("{}:", text.len()).as_bytes()).update(text.as_bytes());
        }
        hash.finalize().to_hex().to_string()
    }
}

/// A change with its entry in the audit log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AuditedChange {
    pub by: String,
    pub from: String,
    pub action: String,
    pub object: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub values: String,
    /// `None` if the action does not change the state.
    pub change: Option<Box<Change>>,
}

impl AuditLog {
    /// Entries before the given number, newest first.
    pub fn before(&self, number: u64) -> impl Iterator<Item = (u64, &AuditEntry)> {
        self.entries.range(..number).rev().map(|(number, entry)| (*number, entry))
    }

    /// Adds an entry, and links it to the last one.
    pub(crate) fn add(&mut self, mut entry: AuditEntry) {
        let last = self.entries.get_max().map(|(_, last)| last.chain.as_str());
        entry.chain = entry.link(self.next, last.unwrap_or_default());
        self.entries.insert(self.next, entry);
        self.next += 1;
        while self.entries.len() > MAX_ENTRIES {
            let Some(first) = self.entries.get_min().map(|(number, _)| *number) else { return };
            self.entries.remove(&first);
        }
    }
}

impl State {
    /// Records what has happened without a request to the coordinators.
    pub(crate) fn audit_event(&mut self, by: &str, action: &str, object: String, at_ms: u64) {
        let (by, action) = (by.to_owned(), action.to_owned());
        let [from, values, refused, chain] = Default::default();
        let entry = AuditEntry { at_ms, by, from, action, object, values, refused, chain };
        self.audit.add(entry);
    }

    /// Records how an operation has ended. The entry of its request only says that it began.
    pub(crate) fn audit_outcome(&mut self, action: &str, object: &str, why: &str, now: u64) {
        let colon = if why.is_empty() { "" } else { ": " };
        self.audit_event(LEADER, action, format!("{object}{colon}{why:.MAX_REASON_CHARS$}"), now);
    }

    /// The numbers of lost entries may be in exports, so they are not used again.
    pub(crate) fn audit_recovery(&mut self, state_ms: u64, now: u64) {
        self.audit.next += MAX_LOST_ENTRIES;
        let moment = crate::retention::moment(state_ms);
        let object = format!("the state of {moment}; later changes and their entries are lost");
        self.audit_event(LEADER, "recover coordinators", object, now);
    }

    /// Ends a job, and records the outcome of a restore.
    pub(crate) fn end_job(&mut self, id: JobId, end: JobEnd, word: &str, now: u64) {
        let job = self.jobs.get(id).filter(|it| it.work.kind().is_recovery() && !it.has_ended());
        if let Some(job) = job {
            let (action, why) = match end {
                JobEnd::Completed if job.error_code.is_empty() => ("restore completed", ""),
                JobEnd::Cancelled => ("restore cancelled", ""),
                JobEnd::Completed | JobEnd::Failed => ("restore failed", job.message.as_str()),
            };
            let (object, why) = (format!("{} (job {id})", job.vm_name), why.to_owned());
            self.audit_outcome(action, &object, &why, now);
        }
        self.jobs.end(id, end, word, now);
        self.release_group_after(id);
        self.drop_if_discarded_by(id, now);
        self.drop_preliminary_ways_back(id, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Outcome;
    use crate::testing::{World, key};

    fn act(object: &str, change: Option<Change>) -> Change {
        Change::Audited(Box::new(AuditedChange {
            by: "ann".into(),
            from: "10.0.0.1".into(),
            action: "settle".into(),
            object: object.into(),
            values: "limit: 1 -> 2".into(),
            change: change.map(Box::new),
        }))
    }

    #[test]
    fn what_is_done_and_what_is_refused_is_written_down_with_its_reason() {
        let mut world = World::new();
        let outcome = world.apply(act("ghost", Some(Change::SettleVm { vm: key(9) })));
        assert!(matches!(outcome, Outcome::Refused(_)), "the caller gets the answer: {outcome:?}");
        world.apply(act("web", None));
        let entries: Vec<_> = world.state.audit.before(u64::MAX).collect();
        assert_eq!(entries.len(), 2);
        assert_eq!((entries[0].0, entries[0].1.object.as_str()), (1, "web"));
        assert_eq!(entries[0].1.refused, "");
        assert!(entries[1].1.refused.contains("no VM"), "{entries:?}");
        assert_eq!([&entries[0].1.values, &entries[1].1.values], ["limit: 1 -> 2", ""]);
        assert_eq!(world.state.audit.before(1).count(), 1);
    }

    #[test]
    fn a_changed_or_missing_entry_breaks_the_chain() {
        let mut audit = AuditLog::default();
        let entry = |object: &str| AuditEntry {
            at_ms: 1,
            by: "ann".into(),
            from: String::new(),
            action: "restore".into(),
            object: object.into(),
            values: "limit: 1 -> 2".into(),
            refused: String::new(),
            chain: String::new(),
        };
        for object in ["first", "a", "b", "c"] {
            audit.add(entry(object));
        }
        let all: Vec<(u64, AuditEntry)> = audit.entries.clone().into_iter().collect();
        let holds = |all: &[(u64, AuditEntry)]| {
            let links = |pair: &[(u64, AuditEntry)]| {
                pair[1].1.link(pair[1].0, &pair[0].1.chain) == pair[1].1.chain
            };
            all.windows(2).all(links)
        };
        assert!(holds(&all));
        let mut changed = all.clone();
        changed[2].1.object = "x".into();
        assert!(!holds(&changed));
        changed = all.clone();
        changed[2].1.values.clear();
        assert!(!holds(&changed));
        changed = all;
        changed.remove(2);
        assert!(!holds(&changed));
    }

    #[test]
    fn a_recovery_is_recorded_under_a_number_that_no_lost_entry_had() {
        let mut world = World::new();
        world.apply(act("kept", None));
        let mut backup = world.state.clone();
        world.apply(act("lost", None));
        backup.recover(2, 5, 9);
        let [lost, next] =
            [&world.state, &backup].map(|it| it.audit.before(u64::MAX).next().expect("an entry"));
        assert!(next.0 > lost.0 && next.1.action == "recover coordinators", "{next:?}");
    }

    #[test]
    fn the_log_is_bounded() {
        let mut world = World::new();
        for _ in 0..MAX_ENTRIES + 5 {
            world.apply(act("x", None));
        }
        assert_eq!(world.state.audit.before(u64::MAX).count(), MAX_ENTRIES);
        assert_eq!(
            world.state.audit.before(u64::MAX).next().map(|e| e.0),
            Some(MAX_ENTRIES as u64 + 4)
        );
    }
}
