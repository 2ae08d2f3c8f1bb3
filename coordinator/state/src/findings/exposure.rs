//! Which recovery points have an open finding, or descend from one.
//!
//! An *onset* is the first point of a branch that has a finding, or a point that is marked suspect.
//! It taints all that descends from it, even after the file is gone: the intruder's work may not be.
//! Only an operator ends that, by marking a later point clean.

use std::collections::BTreeMap;

use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::risk::Risk;

use super::{Finding, Mark, PointPlace};
use crate::State;
use crate::points::Point;

/// Why a point is not clean; the weakest reason first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Infection {
    /// It descends from a finding whose file a scan has no longer found in it.
    Follows,
    /// It descends from a finding or a point marked suspect, and nothing shows that the cause is gone.
    Presumed,
    Marked,
    /// It has an open finding.
    Infected,
}

/// An [`Infection`] with the finding or the mark behind it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InfectionCause {
    pub infection: Infection,
    /// What is wrong with the point, as a predicate: "is infected: ...". It names no file.
    pub flaw: String,
}

#[derive(Debug)]
pub(super) struct Onset<'s> {
    pub(super) place: &'s PointPlace,
    pub(super) findings: Vec<&'s Finding>,
    pub(super) mark: Option<&'s Mark>,
    /// The later points that an operator has marked clean, knowing of it.
    cures: Vec<&'s PointPlace>,
}

/// The onsets of one workload, the oldest first.
#[derive(Debug)]
pub(crate) struct Exposure<'s> {
    pub(super) state: &'s State,
    pub(super) onsets: Vec<Onset<'s>>,
}

impl InfectionCause {
    /// The risk of starting this data, if it may still hold the intruder's files. `subject` names it.
    pub fn risk(&self, subject: &str) -> Option<Risk> {
        let harm = format!("{subject} {}; --last-clean takes the last clean point", self.flaw);

        self.infection.is_risk().then(|| Risk::new(harm, "--accept-infected"))
    }
}

impl Infection {
    /// Whether the point may still hold the intruder's files, so that starting it is a risk.
    pub fn is_risk(self) -> bool {
        self > Self::Follows
    }
}

impl State {
    pub fn infection(&self, point: &Point) -> Option<Infection> {
        self.infection_cause(point).map(|cause| cause.infection)
    }

    pub fn infection_cause(&self, point: &Point) -> Option<InfectionCause> {
        self.exposure(&point.vm).cause_in(point)
    }

    /// The risk of restoring a point.
    pub fn infection_risk(&self, point: &Point) -> Option<Risk> {
        let subject = format!("recovery point {} of {:?}", point.id, point.vm_name);

        self.infection_cause(point)?.risk(&subject)
    }

    /// Whether a point has an open finding or is marked suspect, or descends from such a point.
    pub fn is_tainted(&self, point: &Point) -> bool {
        self.exposure(&point.vm).taints(&PointPlace::of(point))
    }

    /// What the data of an instance has now, as far as its last point shows.
    pub fn infection_of_disks(&self, vm: &VmKey) -> Option<Infection> {
        self.infection_cause_of_disks(vm).map(|cause| cause.infection)
    }

    pub fn infection_cause_of_disks(&self, vm: &VmKey) -> Option<InfectionCause> {
        let exposure = self.exposure(vm);
        if exposure.onsets.is_empty() {
            return None;
        }

        let disks = self.place_of_disks(vm);
        let onset = exposure.onsets_of(&disks).next()?;
        let mut history = self.history(vm).into_iter();
        let last = history.rfind(|point| self.follows(&disks, &PointPlace::of(point)));

        last.and_then(|point| exposure.cause_in(point))
            .or_else(|| Some(onset.inherited_cause(Infection::Presumed)))
    }

    /// The open findings and the suspect marks from which the present data of an instance descends.
    pub(crate) fn causes_on_disks(&self, vm: &VmKey) -> (Vec<&Finding>, Vec<&Mark>) {
        let exposure = self.exposure(vm);
        let disks = self.place_of_disks(vm);

        let mut findings = Vec::new();
        let mut marks = Vec::new();
        for onset in exposure.onsets_of(&disks) {
            findings.extend(&onset.findings);
            marks.extend(onset.mark);
        }
        (findings, marks)
    }

    pub(crate) fn exposure(&self, vm: &VmKey) -> Exposure<'_> {
        let marks = Vec::from_iter(self.marks_of(vm));

        // A mark is no cure if the cause was unknown then, or has been seen in or after its point.
        let cures_of = |place: &PointPlace, revision: u64, lasts: &[PointPlace]| {
            let cures = marks.iter().filter(|mark| {
                mark.vouches()
                    && mark.revision > revision
                    && self.precedes(place, &mark.place)
                    && !lasts.iter().any(|last| self.follows(last, &mark.place))
            });
            Vec::from_iter(cures.map(|mark| &mark.place))
        };

        let mut onsets = BTreeMap::new();
        for finding in self.findings_of(vm).filter(|finding| finding.is_open()) {
            for first in &finding.firsts {
                let cures = cures_of(first, finding.revision, &finding.lasts);
                onset_at(&mut onsets, first, cures).findings.push(finding);
            }
        }
        for mark in marks.iter().filter(|mark| mark.is_suspect()) {
            let cures = cures_of(&mark.place, mark.revision, &[]);
            onset_at(&mut onsets, &mark.place, cures).mark = Some(mark);
        }

        Exposure { state: self, onsets: onsets.into_values().collect() }
    }
}

/// Thousands of findings begin at a few points, so those with equal consequences share an onset.
fn onset_at<'m, 's>(
    onsets: &'m mut BTreeMap<(u64, PointId, Vec<PointId>), Onset<'s>>,
    place: &'s PointPlace,
    cures: Vec<&'s PointPlace>,
) -> &'m mut Onset<'s> {
    let key = (place.taken_ms, place.id, cures.iter().map(|cure| cure.id).collect());

    onsets.entry(key).or_insert_with(|| Onset { place, findings: Vec::new(), mark: None, cures })
}

impl<'s> Exposure<'s> {
    pub(crate) fn is_empty(&self) -> bool {
        self.onsets.is_empty()
    }

    pub(crate) fn taints(&self, place: &PointPlace) -> bool {
        self.onsets_of(place).next().is_some()
    }

    /// The onsets that taint a place.
    pub(super) fn onsets_of(&self, place: &PointPlace) -> impl Iterator<Item = &Onset<'s>> {
        let onsets = self.onsets.iter();

        onsets
            .filter(|onset| self.state.follows(place, onset.place) && !self.is_cured(onset, place))
    }

    pub(super) fn is_cured(&self, onset: &Onset<'_>, place: &PointPlace) -> bool {
        onset.cures.iter().any(|cure| self.state.follows(place, cure))
    }

    /// The points at which clean data turns into tainted data.
    pub(super) fn beginnings(&self) -> Vec<&'s PointPlace> {
        let is_beginning = |place: &&PointPlace| {
            !self.onsets_of(place).any(|other| self.state.precedes(other.place, place))
        };

        let mut places = Vec::from_iter(self.onsets.iter().map(|onset| onset.place));
        places.dedup_by_key(|place| place.id);
        places.into_iter().filter(is_beginning).collect()
    }

    fn cause_in(&self, point: &Point) -> Option<InfectionCause> {
        let state = self.state;
        let place = PointPlace::of(point);
        let first_onset = self.onsets_of(&place).next()?;

        let mut own_findings = state.findings_in(point);
        own_findings.retain(|finding| finding.is_open());
        if let Some(finding) = own_findings.first() {
            let flaw = match own_findings.len() {
                1 => format!("is infected: it has {}", finding.title()),
                count => {
                    format!("is infected: it has {count} findings, such as {}", finding.title())
                }
            };
            return Some(InfectionCause { infection: Infection::Infected, flaw });
        }
        if let Some(mark) = state.mark_of(point).filter(|mark| mark.is_suspect()) {
            let flaw = format!("is marked suspect by {} ({})", mark.by, mark.reason);
            return Some(InfectionCause { infection: Infection::Marked, flaw });
        }

        let may_persist = |onset: &&Onset<'_>| {
            let is_gone = |finding: &&Finding| state.gap_in(point, finding).is_none();
            onset.mark.is_some() || !onset.findings.iter().all(is_gone)
        };
        Some(match self.onsets_of(&place).find(may_persist) {
            Some(onset) => onset.inherited_cause(Infection::Presumed),
            None => first_onset.inherited_cause(Infection::Follows),
        })
    }
}

impl Onset<'_> {
    /// The finding or the mark, as a noun.
    pub(super) fn title(&self) -> String {
        match self.findings.first() {
            Some(finding) => finding.title(),
            None => format!("the suspect mark on recovery point {}", self.place.id),
        }
    }

    fn inherited_cause(&self, infection: Infection) -> InfectionCause {
        let consequence = match infection {
            Infection::Follows => "whose file is gone, but maybe not the intruder's work",
            _ => "and may be infected",
        };

        InfectionCause { infection, flaw: format!("follows {}, {consequence}", self.title()) }
    }
}
