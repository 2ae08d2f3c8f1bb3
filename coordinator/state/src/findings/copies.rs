//! What findings mean for off-site copies, which outlive their points and may outlive the fabric.

use std::collections::BTreeMap;

use outrider_proto::ids::{PointId, VmKey};
use serde::{Deserialize, Serialize};

use super::{Mark, MarkKind, PointPlace};
use crate::State;
use crate::offsite::{OffsiteCopy, PointVerdict, Repository};
use crate::points::last_clean::CleanReason;

/// The suspicion of a copy that is tainted. It names no file, and no finding that may be dismissed.
pub const INFECTED_COPY: &str = "it has or follows a finding of a scan, or a point that is marked \
                                 suspect; restore the last clean one with --last-clean";

/// Who marks a point that returns from a target.
const CARRIER: &str = "its off-site copy";

/// What the note beside a copy says about findings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScanVerdict {
    Tainted,
    /// Of the copies of its VM in this repository.
    LastClean,
}

impl State {
    pub fn is_copy_tainted(&self, id: PointId, copy: &OffsiteCopy) -> bool {
        self.exposure(&copy.vm).taints(&PointPlace::of_copy(id, copy))
    }

    /// Makes the verdict on a tainted copy suspect. A dismissal takes that back.
    pub(crate) fn with_findings(
        &self,
        id: PointId,
        repository: &Repository,
        mut verdict: PointVerdict,
    ) -> PointVerdict {
        if repository.copies.get(&id).is_some_and(|copy| self.is_copy_tainted(id, copy)) {
            verdict.scan = Some(ScanVerdict::Tainted);
            if !verdict.is_suspect() {
                INFECTED_COPY.clone_into(&mut verdict.suspicion);
            }
        }
        verdict
    }

    /// The newest intact copy of a VM that is its last clean point, or an ancestor of that.
    pub fn last_clean_copy(&self, vm: &VmKey, repository: &Repository) -> Option<PointId> {
        let exposure = self.exposure(vm);
        let clean = if self.points.of(vm).next().is_some() {
            PointPlace::of(self.last_clean_point(vm, u64::MAX).ok()?.point)
        } else {
            // The fabric has lost the points, and knows only what the notes on its copies say.
            let marks = self.marks_of(vm).filter(|mark| !exposure.taints(&mark.place));
            marks.max_by_key(|mark| mark.place.taken_ms)?.place.clone()
        };

        let candidates = repository.copies.of(vm).filter(|(id, copy)| {
            let place = PointPlace::of_copy(**id, copy);
            self.follows(&clean, &place)
                && !exposure.taints(&place)
                && !copy.deleted
                && !repository.damaged.contains(*id)
                && !self.verdict(id).is_suspect()
        });
        let newest = candidates.max_by_key(|(_, copy)| (copy.commit_number, copy.taken_ms));
        newest.map(|(id, _)| *id)
    }

    /// The copies whose notes have to tell of findings.
    pub(crate) fn scan_verdicts(&self, repository: &Repository) -> BTreeMap<PointId, ScanVerdict> {
        let mut verdicts = BTreeMap::new();
        for vm in self.exposed_vms() {
            let exposure = self.exposure(vm);
            for (id, copy) in self.copies_of_workload(vm, repository) {
                if exposure.taints(&PointPlace::of_copy(*id, copy)) {
                    verdicts.insert(*id, ScanVerdict::Tainted);
                }
            }
            if let Some(id) = self.last_clean_copy(vm, repository) {
                verdicts.insert(id, ScanVerdict::LastClean);
            }
        }
        verdicts
    }

    /// The copies that precede an open finding. They may be older than all points of the fabric.
    pub(crate) fn copies_before_findings(
        &self,
        repository: &Repository,
    ) -> Vec<(PointId, CleanReason)> {
        let mut kept = Vec::new();
        for vm in self.exposed_vms() {
            let copies = self.copies_of_workload(vm, repository);
            if copies.is_empty() {
                continue;
            }

            let exposure = self.exposure(vm);
            for (beginning, clean) in exposure.clean_points(vm) {
                let reason = CleanReason::before_finding(clean.is_some());
                for (id, copy) in &copies {
                    let place = PointPlace::of_copy(**id, copy);
                    if self.precedes(&place, beginning) && !exposure.taints(&place) {
                        kept.push((**id, reason));
                    }
                }
            }
        }
        kept
    }

    fn copies_of_workload<'r>(
        &self,
        vm: &VmKey,
        repository: &'r Repository,
    ) -> Vec<(&'r PointId, &'r OffsiteCopy)> {
        let mut copies = Vec::new();
        for key in self.keys_of_workload(vm) {
            copies.extend(repository.copies.of(key).filter(|(_, copy)| !copy.deleted));
        }
        copies
    }

    /// Turns what a target says about a point into a mark, unless the state knows more than the note.
    pub(crate) fn adopt_scan_verdict(&mut self, id: PointId, verdict: ScanVerdict) {
        let of_point = self.stored_point(&id).map(|point| (point.origin(), PointPlace::of(point)));
        let of_copy = || {
            let (_, copy) = self.offsite.own_copies().find(|(other, _)| **other == id)?;
            Some((&copy.vm, PointPlace::of_copy(id, copy)))
        };
        let Some((instance, place)) = of_point.or_else(of_copy) else { return };

        let firsts = self.findings_of(instance).flat_map(|finding| &finding.firsts);
        let own_marks = self.marks_of(instance).filter(|mark| !mark.is_carried);
        let known_places = Vec::from_iter(firsts.chain(own_marks.map(|mark| &mark.place)));

        let (kind, reason, is_known) = match verdict {
            ScanVerdict::Tainted => {
                let is_known = known_places.iter().any(|known| self.follows(&place, known));
                (MarkKind::Suspect, "it had or followed a finding", is_known)
            }
            ScanVerdict::LastClean => {
                (MarkKind::Clean, "it was the last clean one", !known_places.is_empty())
            }
        };
        if is_known {
            return;
        }

        let instance = instance.clone();
        let at_ms = place.taken_ms;
        let revision = self.findings.next_revision(0);
        let (by, reason) = (CARRIER.to_owned(), reason.to_owned());
        let mark = Mark { kind, by, reason, at_ms, place, is_carried: true, revision };
        self.findings.ledgers.entry(instance).or_default().marks.insert(id, mark);
    }
}
