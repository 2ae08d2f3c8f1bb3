//! The audit log: an entry for each change that a user or an operator's certificate requested,
//! including refused ones.
//!
//! The entry is part of the same command as the change, so neither exists without the other.
//!
//! All entries share one sequence of numbers and one chain of hashes, but each [`AuditCategory`] has
//! its own bound. So no reader can make the log forget what an administrator has done.

use std::collections::BTreeMap;

use imbl::OrdMap;
use outrider_proto::ids::JobId;
use serde::{Deserialize, Serialize};

use crate::jobs::JobEnd;
use crate::{Change, Command, Outcome, State};

/// Number of entries of each category that are kept. Older ones are in the coordinators' logs.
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
    /// Those of [`AuditCategory::Change`].
    pub(crate) entries: OrdMap<u64, AuditEntry>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) others: BTreeMap<AuditCategory, OrdMap<u64, AuditEntry>>,
}

/// An entry displaces only older ones of its category.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AuditCategory {
    /// What an administrator or the leader has done, and all entries from before 0.7.
    #[default]
    Change,
    /// What a user has done who may run jobs, but is not an administrator.
    Operation,
    /// Logins, and what the roles that run no jobs can do to their own accounts.
    Login,
    /// Reads of recovery points.
    Read,
    /// Unusual changes and findings, which guests cause.
    Alarm,
}

impl AuditCategory {
    /// The stable name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Change => "change",
            Self::Operation => "operation",
            Self::Login => "login",
            Self::Read => "read",
            Self::Alarm => "alarm",
        }
    }

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    pub(crate) fn is_change(&self) -> bool {
        *self == Self::Change
    }
}

/// One action.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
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
    /// The `chain` of the entry before, if that was displaced from among those of other categories.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub previous_chain: String,
    #[serde(default, skip_serializing_if = "AuditCategory::is_change")]
    pub category: AuditCategory,
}

impl AuditEntry {
    /// The link that belongs to this entry after `before`.
    pub fn link(&self, number: u64, before: &str) -> String {
        let Self { at_ms, by, from, action, object, values, refused, .. } = self;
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
    #[serde(default, skip_serializing_if = "AuditCategory::is_change")]
    pub category: AuditCategory,
}

impl AuditLog {
    /// Entries before the given number, newest first.
    pub fn before(&self, number: u64) -> impl Iterator<Item = (u64, &AuditEntry)> {
        std::iter::successors(self.last_before(number), |(later, _)| self.last_before(*later))
    }

    /// The entries from the given number on, oldest first.
    pub fn since(&self, first_number: u64) -> Vec<(u64, AuditEntry)> {
        let newest_first = self.before(u64::MAX).take_while(|(number, _)| *number >= first_number);
        let mut entries = Vec::from_iter(newest_first.map(|(number, new)| (number, new.clone())));

        entries.reverse();
        entries
    }

    /// The number that the next entry gets.
    pub fn next_number(&self) -> u64 {
        self.next
    }

    /// The time before which entries may be missing, other than logins. `None` if none are.
    pub fn complete_since_ms(&self) -> Option<u64> {
        let oldest_of_each = || self.categories().filter_map(OrdMap::get_min);
        let first = oldest_of_each().min_by_key(|(number, _)| *number);
        let is_cut =
            |(number, oldest): &&(u64, AuditEntry)| *number > 0 && oldest.previous_chain.is_empty();

        let full = self.categories().filter(|entries| entries.len() >= MAX_ENTRIES);
        let oldest_of_full = full.filter_map(OrdMap::get_min).filter(|(number, _)| *number > 0);
        let limits = oldest_of_full.chain(first.filter(is_cut)).map(|(_, oldest)| oldest);

        let without_logins = limits.filter(|oldest| oldest.category != AuditCategory::Login);
        without_logins.map(|oldest| oldest.at_ms).max()
    }

    /// Adds an entry, and links it to the last one.
    pub(crate) fn add(&mut self, mut entry: AuditEntry) {
        let number = self.next;
        let last_chain = self.last_before(u64::MAX).map(|(_, last)| last.chain.as_str());
        entry.chain = entry.link(number, last_chain.unwrap_or_default());
        self.next += 1;

        let category = entry.category;
        self.category_mut(category).insert(number, entry);
        while self.category_mut(category).len() > MAX_ENTRIES {
            self.displace_oldest(category);
        }
    }

    /// Older entries of other categories may stay. The entry after the gap keeps the hash that it is
    /// linked to, so that it can still be checked.
    fn displace_oldest(&mut self, category: AuditCategory) {
        let entries = self.category_mut(category);
        let Some((number, displaced)) = entries.get_min().cloned() else { return };
        entries.remove(&number);
        if self.others.is_empty() {
            return;
        }

        for entries in self.others.values_mut().chain([&mut self.entries]) {
            if let Some(successor) = entries.get_mut(&(number + 1)) {
                successor.previous_chain.clone_from(&displaced.chain);
            }
        }
    }

    fn last_before(&self, number: u64) -> Option<(u64, &AuditEntry)> {
        let highest = number.checked_sub(1)?;
        let candidates = self.categories().filter_map(|entries| entries.get_prev(&highest));

        candidates.map(|(number, entry)| (*number, entry)).max_by_key(|(number, _)| *number)
    }

    fn categories(&self) -> impl Iterator<Item = &OrdMap<u64, AuditEntry>> {
        self.others.values().chain([&self.entries])
    }

    fn category_mut(&mut self, category: AuditCategory) -> &mut OrdMap<u64, AuditEntry> {
        if category.is_change() {
            return &mut self.entries;
        }
        self.others.entry(category).or_default()
    }
}

impl State {
    /// Applies the change and adds its entry to the audit log.
    pub(crate) fn act(&mut self, act: AuditedChange, at_ms: u64) -> Outcome {
        let AuditedChange { by, from, action, object, values, change, category } = act;
        let outcome =
            change.map_or(Outcome::Done, |change| self.apply(Command { at_ms, change: *change }));

        let mut entry =
            AuditEntry { at_ms, by, from, action, object, category, ..AuditEntry::default() };
        match &outcome {
            Outcome::Refused(refusal) => entry.refused = refusal.to_string(),
            _ => entry.values = values,
        }
        self.audit.add(entry);
        outcome
    }

    /// Records what has happened without a request to the coordinators.
    pub(crate) fn audit_event(&mut self, by: &str, action: &str, object: String, at_ms: u64) {
        let (by, action) = (by.to_owned(), action.to_owned());
        self.audit.add(AuditEntry { at_ms, by, action, object, ..AuditEntry::default() });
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
    use crate::testing::{World, key};

    fn act(object: &str, change: Option<Change>) -> Change {
        Change::Audited(Box::new(AuditedChange {
            by: "ann".into(),
            from: "10.0.0.1".into(),
            action: "settle".into(),
            object: object.into(),
            values: "limit: 1 -> 2".into(),
            change: change.map(Box::new),
            category: AuditCategory::Change,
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
            action: "restore".into(),
            object: object.into(),
            values: "limit: 1 -> 2".into(),
            ..AuditEntry::default()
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
    fn an_entry_displaces_only_its_own_category_and_each_link_can_still_be_checked() {
        use AuditCategory::{Login, Operation, Read};

        let mut audit = AuditLog::default();
        let mut added = Vec::new();
        let few = [Read, AuditCategory::Change, Read, Login, Operation, Read, Read];
        for category in few.into_iter().chain([Read; MAX_ENTRIES]) {
            audit.add(AuditEntry { at_ms: audit.next, category, ..AuditEntry::default() });
            added.push(audit.before(u64::MAX).next().expect("the entry").1.chain.clone());
        }

        let kept = Vec::from_iter(audit.before(u64::MAX));
        let expected = [1, 3, 4].into_iter().chain(7..audit.next).rev();
        assert!(kept.iter().map(|(number, _)| *number).eq(expected));
        assert_eq!(Vec::from_iter(audit.before(7).map(|(number, _)| number)), [4, 3, 1]);
        assert_eq!(audit.complete_since_ms(), Some(7));

        let mut last_chain = "";
        for (number, entry) in kept.into_iter().rev() {
            let follows_gap = [1, 3, 7].contains(&number);
            let before = if follows_gap { &entry.previous_chain } else { last_chain };
            assert_eq!(entry.link(number, before), added[usize::try_from(number).unwrap()]);
            last_chain = &entry.chain;
        }

        let stored = serde_json::to_string(&audit).expect("JSON");
        assert_eq!(serde_json::from_str::<AuditLog>(&stored).expect("a log"), audit);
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
