//! What operators decide: they mark recovery points, and dismiss findings.

use std::collections::BTreeSet;

use outrider_proto::ids::{PointId, VmKey};
use serde::{Deserialize, Serialize};

use super::{Finding, FindingId, PointPlace};
use crate::{Outcome, Refusal, State};

/// An operator's word on a recovery point. It outlives the point while it decides about later ones.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Mark {
    pub kind: MarkKind,
    pub by: String,
    pub reason: String,
    pub at_ms: u64,
    pub place: PointPlace,
    /// It repeats a note on a target. The findings and the rules behind it are unknown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_carried: bool,
    pub(crate) revision: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MarkKind {
    Suspect,
    Clean,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dismissal {
    pub by: String,
    pub reason: String,
    pub at_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FindingSelection {
    Listed(BTreeSet<FindingId>),
    /// Those of a rule that were known at a revision. Nobody has seen the later ones.
    OfRule {
        rule: String,
        vm: Option<VmKey>,
        revision: u64,
    },
}

impl Mark {
    pub fn is_suspect(&self) -> bool {
        self.kind == MarkKind::Suspect
    }

    /// Whether an operator of this fabric has found the point clean.
    pub(super) fn vouches(&self) -> bool {
        self.kind == MarkKind::Clean && !self.is_carried
    }
}

impl State {
    /// The open and the dismissed findings of a selection, each with its workload's present VM.
    pub fn selected_findings(&self, selection: &FindingSelection) -> Vec<(&VmKey, &Finding)> {
        let selected = self.selected_in_ledgers(selection).into_iter();

        selected.map(|(instance, finding)| (self.listed_instance(instance), finding)).collect()
    }

    fn selected_in_ledgers(&self, selection: &FindingSelection) -> Vec<(&VmKey, &Finding)> {
        let ledgers = match selection {
            FindingSelection::OfRule { vm: Some(vm), .. } => self.ledgers_of(vm),
            _ => self.findings.ledgers.iter().collect(),
        };
        let is_selected = |finding: &&Finding| match selection {
            FindingSelection::Listed(ids) => ids.contains(&finding.id),
            FindingSelection::OfRule { rule, revision, .. } => {
                finding.rule == *rule && finding.revision <= *revision
            }
        };

        let mut selected = Vec::new();
        for (instance, ledger) in ledgers {
            let findings = ledger.findings.values().filter(is_selected);
            selected.extend(findings.map(|finding| (instance, finding)));
        }
        selected
    }

    /// A finding that is dismissed already keeps its first reason.
    pub(super) fn set_dismissal(
        &mut self,
        selection: &FindingSelection,
        dismissal: Option<&Dismissal>,
        now: u64,
    ) -> Outcome {
        let selected = self.selected_in_ledgers(selection).into_iter();
        let changing = selected.filter(|(_, finding)| finding.is_open() == dismissal.is_some());
        let changing =
            Vec::from_iter(changing.map(|(vm, finding)| (vm.clone(), finding.id.clone())));

        let revision = self.note_decision(now);
        for (instance, id) in changing {
            let ledger = self.findings.ledgers.get_mut(&instance);
            let Some(finding) = ledger.and_then(|ledger| ledger.findings.get_mut(&id)) else {
                continue;
            };

            finding.dismissal = dismissal.cloned();
            if finding.is_open() {
                // Who has marked a point clean meanwhile has not considered it.
                finding.revision = revision;
            }
        }
        Outcome::Done
    }

    pub(super) fn mark_points(
        &mut self,
        points: &[PointId],
        kind: Option<MarkKind>,
        by: &str,
        reason: &str,
        now: u64,
    ) -> Outcome {
        let Some(kind) = kind else { return self.remove_marks(points, now) };

        let mut places = Vec::new();
        for id in points {
            let Some(point) = self.stored_point(id) else {
                return Refusal::UnknownPoint(*id).into();
            };
            places.push((point.origin().clone(), PointPlace::of(point)));
        }

        let revision = self.note_decision(now);
        for (instance, place) in places {
            let (by, reason) = (by.to_owned(), reason.to_owned());
            let mark = Mark { kind, by, reason, at_ms: now, place, is_carried: false, revision };
            self.findings.ledgers.entry(instance).or_default().marks.insert(mark.place.id, mark);
        }
        Outcome::Done
    }

    fn remove_marks(&mut self, points: &[PointId], now: u64) -> Outcome {
        self.note_decision(now);

        let mut marked = Vec::new();
        for (instance, ledger) in &self.findings.ledgers {
            let ids = ledger.marks.keys().filter(|id| points.contains(id));
            marked.extend(ids.map(|id| (instance.clone(), *id)));
        }
        for (instance, id) in marked {
            self.findings.ledgers.entry(instance).or_default().marks.remove(&id);
        }
        Outcome::Done
    }

    /// Returns the decision's revision.
    fn note_decision(&mut self, now: u64) -> u64 {
        // A recovery must not lose it.
        self.workloads.revision += 1;

        self.findings.next_revision(now)
    }
}
