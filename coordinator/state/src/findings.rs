//! What scans have found in recovery points, and what operators say about them
//! (docs/internals/rules/scans.md).
//!
//! | module | holds |
//! | --- | --- |
//! | `results` | the result of each point, and how a scan is recorded |
//! | `decisions` | marks and dismissals |
//! | `place` | where a point stands in its history, also after it has expired |
//! | `exposure` | which points have a finding, or descend from one |
//! | `proof` | which point is known to be clean |
//! | `copies` | what all this means for off-site copies |
//!
//! Findings and marks are stored under the instance that was backed up, and read through the lineage
//! of its workload. So they follow their points to an heir without being moved.

mod copies;
mod decisions;
pub(crate) mod exposure;
mod place;
mod proof;
mod results;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;

use imbl::OrdMap;
use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::scan::GuestPath;
use serde::{Deserialize, Serialize};

pub use self::copies::{INFECTED_COPY, ScanVerdict};
pub use self::decisions::{Dismissal, FindingSelection, Mark, MarkKind};
pub use self::exposure::{Infection, InfectionCause};
pub use self::place::PointPlace;
pub use self::proof::{CleanPoint, UnknownCleanPoint};
use self::results::ScanLists;
pub use self::results::{ScanRecord, ScanResult};
use crate::points::Point;
use crate::{Outcome, State};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Findings {
    /// By the instance that was backed up.
    #[serde(with = "crate::pairs")]
    pub(crate) ledgers: OrdMap<VmKey, Ledger>,
    /// One for each rule set, the latest last.
    pub(crate) results: OrdMap<PointId, Vec<ScanResult>>,
    /// Orders findings and marks. It follows the clock, but grows with each change.
    pub(crate) revision: u64,
}

/// What is known about the points of one instance.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Ledger {
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    findings: OrdMap<FindingId, Finding>,
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    marks: OrdMap<PointId, Mark>,
    /// The oldest first. Points with equal results share them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lists: Vec<ScanLists>,
}

/// Derived from the instance, the rule, the file and its content.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FindingId(String);

/// A set of rules, as the results of its scans name it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleSetRef {
    /// Of the rules' content, hexadecimal.
    pub digest: String,
    /// For people.
    pub name: String,
}

/// One content of one file that a rule has matched.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Finding {
    pub id: FindingId,
    /// Empty if it stands for the unlisted matches of several rules.
    pub rule: String,
    /// `None`: it stands for the matches that are too many to list.
    pub file: Option<GuestPath>,
    pub size_bytes: u64,
    pub sha256: String,
    /// Those that have found it: the first and the latest ones.
    pub rule_sets: Vec<RuleSetRef>,
    pub noticed_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dismissal: Option<Dismissal>,
    /// The first point of each branch that has it.
    firsts: Vec<PointPlace>,
    /// The last point of each branch that has it.
    lasts: Vec<PointPlace>,
    /// When it was noticed, or opened again.
    pub(crate) revision: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FindingChange {
    Record(ScanRecord),
    /// Without a kind, the marks are removed.
    Mark {
        points: Vec<PointId>,
        kind: Option<MarkKind>,
        by: String,
        reason: String,
    },
    Dismiss {
        findings: FindingSelection,
        by: String,
        reason: String,
    },
    Reopen {
        findings: FindingSelection,
    },
}

impl Findings {
    pub(crate) fn is_empty(&self) -> bool {
        self.revision == 0
    }

    /// Grows with each scan, mark and dismissal.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    fn next_revision(&mut self, now: u64) -> u64 {
        self.revision = self.revision.saturating_add(1).max(now);
        self.revision
    }
}

impl Ledger {
    fn has_open_cause(&self) -> bool {
        self.findings.values().any(Finding::is_open) || self.marks.values().any(Mark::is_suspect)
    }
}

impl FindingId {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for FindingId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Finding {
    pub fn is_open(&self) -> bool {
        self.dismissal.is_none()
    }

    /// The earliest point that is known to have it.
    pub fn first(&self) -> &PointPlace {
        self.firsts.iter().min_by_key(|place| place.taken_ms).unwrap_or(&place::NOWHERE)
    }

    /// The latest point that is known to have it.
    pub fn last(&self) -> &PointPlace {
        self.lasts.iter().max_by_key(|place| place.taken_ms).unwrap_or(&place::NOWHERE)
    }

    pub fn is_of_rules(&self, digest: &str) -> bool {
        self.rule_sets.iter().any(|rules| rules.digest == digest)
    }

    /// Names no file, because not every role may see those.
    pub fn title(&self) -> String {
        match self.rule.as_str() {
            "" => format!("finding {}", self.id),
            rule => format!("finding {} (rule {rule:?})", self.id),
        }
    }
}

impl State {
    pub(crate) fn change_findings(&mut self, change: FindingChange, now: u64) -> Outcome {
        match change {
            FindingChange::Record(record) => self.record_scan(record, now),
            FindingChange::Mark { points, kind, by, reason } => {
                self.mark_points(&points, kind, &by, &reason, now)
            }
            FindingChange::Dismiss { findings, by, reason } => {
                self.set_dismissal(&findings, Some(&Dismissal { by, reason, at_ms: now }), now)
            }
            FindingChange::Reopen { findings } => self.set_dismissal(&findings, None, now),
        }
    }

    /// The open and the dismissed findings of a VM's workload.
    pub fn findings_of<'s>(&'s self, vm: &VmKey) -> impl Iterator<Item = &'s Finding> + use<'s> {
        self.ledgers_of(vm).into_iter().flat_map(|(_, ledger)| ledger.findings.values())
    }

    /// The marks on the points of a VM's workload, also on those that have expired.
    pub fn marks_of<'s>(&'s self, vm: &VmKey) -> impl Iterator<Item = &'s Mark> + use<'s> {
        self.ledgers_of(vm).into_iter().flat_map(|(_, ledger)| ledger.marks.values())
    }

    /// The open and the dismissed findings of the fabric, each with its workload's present VM.
    pub fn all_findings(&self) -> impl Iterator<Item = (&VmKey, &Finding)> {
        self.owned_ledgers()
            .flat_map(|(vm, ledger)| ledger.findings.values().map(move |finding| (vm, finding)))
    }

    pub fn open_findings(&self) -> impl Iterator<Item = (&VmKey, &Finding)> {
        self.all_findings().filter(|(_, finding)| finding.is_open())
    }

    /// The marks of the fabric, each with its workload's present VM.
    pub fn all_marks(&self) -> impl Iterator<Item = (&VmKey, &Mark)> {
        self.owned_ledgers()
            .flat_map(|(vm, ledger)| ledger.marks.values().map(move |own| (vm, own)))
    }

    /// The VMs that have an open finding, or a point that is marked suspect.
    pub fn exposed_vms(&self) -> BTreeSet<&VmKey> {
        let exposed = self.owned_ledgers().filter(|(_, ledger)| ledger.has_open_cause());

        exposed.map(|(vm, _)| vm).collect()
    }

    pub fn mark_of(&self, point: &Point) -> Option<&Mark> {
        self.findings.ledgers.get(point.origin())?.marks.get(&point.id)
    }

    fn owned_ledgers(&self) -> impl Iterator<Item = (&VmKey, &Ledger)> {
        let ledgers = self.findings.ledgers.iter();

        ledgers.map(|(instance, ledger)| (self.listed_instance(instance), ledger))
    }

    fn ledgers_of(&self, vm: &VmKey) -> Vec<(&VmKey, &Ledger)> {
        if self.findings.ledgers.is_empty() {
            return Vec::new();
        }

        let keys = self.keys_of_workload(vm).into_iter();
        keys.filter_map(|key| self.findings.ledgers.get_key_value(key)).collect()
    }

    /// The instances and the branches of a workload. `vm` may be either.
    fn keys_of_workload<'k>(&'k self, vm: &'k VmKey) -> BTreeSet<&'k VmKey> {
        let origin = self.points.of(vm).next().map_or(vm, Point::origin);

        let mut keys = BTreeSet::from([vm, origin]);
        for lineage in [vm, origin].into_iter().filter_map(|key| self.workloads.lineage(key)) {
            keys.extend(&lineage.instances);
            for branch in &lineage.branches {
                keys.insert(&branch.vm);
                keys.extend(&branch.origins);
            }
        }
        keys
    }

    /// Forgets the results of a point that is about to be removed. Its findings stay, and so does a
    /// mark that still decides about later points.
    pub(crate) fn forget_scans(&mut self, point: &Point) {
        self.findings.results.remove(&point.id);

        let is_deciding = self.findings_of(&point.vm).next().is_some()
            || self.marks_of(&point.vm).any(Mark::is_suspect);
        if !is_deciding && let Some(ledger) = self.findings.ledgers.get_mut(point.origin()) {
            ledger.marks.remove(&point.id);
        }
        self.drop_abandoned_ledgers(point.origin(), Some(point.id));
    }

    /// Forgets all about a workload of which neither a VM, nor a point, nor a copy is left.
    pub(crate) fn drop_abandoned_ledgers(&mut self, vm: &VmKey, leaving: Option<PointId>) {
        if self.ledgers_of(vm).is_empty() {
            return;
        }

        let keys = self.keys_of_workload(vm);
        let is_staying = |point: &Point| Some(point.id) != leaving && keys.contains(&point.vm);
        let is_in_use = keys.iter().any(|key| self.vms.contains_key(*key))
            || keys.iter().flat_map(|key| self.points.of(key)).any(is_staying)
            || self.retention.deleted.values().any(|deleted| is_staying(&deleted.point))
            || self.offsite.own_copies().any(|(_, copy)| keys.contains(&copy.vm));

        if !is_in_use {
            for key in Vec::from_iter(keys.into_iter().cloned()) {
                self.findings.ledgers.remove(&key);
            }
        }
    }

    /// Adds what another state has learnt after a time. What both know stays as it is here, except
    /// that a finding gets the other's points, too.
    pub(crate) fn adopt_findings(&mut self, other: &Findings, since_ms: u64) {
        self.findings.revision = self.findings.revision.max(other.revision);

        for (vm, theirs) in &other.ledgers {
            let mut ledger = self.findings.ledgers.get(vm).cloned().unwrap_or_default();
            for (id, mark) in theirs.marks.iter().filter(|(_, mark)| mark.at_ms > since_ms) {
                ledger.marks.entry(*id).or_insert_with(|| mark.clone());
            }
            for (id, their_finding) in &theirs.findings {
                let finding =
                    ledger.findings.entry(id.clone()).or_insert_with(|| their_finding.clone());
                for place in their_finding.firsts.iter().chain(&their_finding.lasts) {
                    self.add_sighting(finding, place);
                }
            }
            for lists in &theirs.lists {
                ledger.add_lists(lists.clone());
            }
            self.findings.ledgers.insert(vm.clone(), ledger);
        }

        for (id, results) in &other.results {
            if self.stored_point(id).is_some() {
                self.findings.results.entry(*id).or_insert_with(|| results.clone());
            }
        }
    }
}
