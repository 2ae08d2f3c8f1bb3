//! What backups found when they compared recovery points with their source disks (promise 12).

use imbl::OrdMap;
use outrider_proto::ids::{PointId, VmKey};
use serde::{Deserialize, Serialize};

use super::{Point, order};
use crate::State;
use crate::offsite::PointVerdict;

/// An agent's report, as part of a commit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// Every allocated byte was read or compared at this time or later, Unix milliseconds. 0: unknown.
    pub in_full_ms: u64,
    pub mismatch: Option<Mismatch>,
}

/// Data that changed although change tracking reported it as unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mismatch {
    pub slot: String,
    pub offset: u64,
    /// When the point was taken that last read this range, Unix milliseconds. 0: unknown.
    pub matched_ms: u64,
}

/// A mismatch, with the point whose backup found it. That point was read in full.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MismatchFinding {
    pub mismatch: Mismatch,
    pub point: PointId,
    pub taken_ms: u64,
}

/// The results of all comparisons.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Comparisons {
    /// [`Comparison::in_full_ms`] of each VM's latest backup.
    #[serde(with = "crate::pairs")]
    pub in_full: OrdMap<VmKey, u64>,
    /// The latest finding of each VM, until the VM has been compared in full again without one.
    #[serde(with = "crate::pairs")]
    pub findings: OrdMap<VmKey, MismatchFinding>,
    /// Points that may lack writes.
    pub marked: OrdMap<PointId, MismatchFinding>,
}

impl Comparisons {
    pub(crate) fn is_empty(&self) -> bool {
        self.in_full.is_empty() && self.findings.is_empty() && self.marked.is_empty()
    }
}

impl State {
    /// Records the comparison of a point that is about to be added.
    pub(crate) fn note_comparison(&mut self, new: &Point, comparison: Comparison) {
        let Comparison { in_full_ms, mismatch } = comparison;
        self.comparisons.in_full.insert(new.vm.clone(), in_full_ms);
        let Some(mismatch) = mismatch else {
            let is_over =
                |found: &MismatchFinding| new.parent.is_none() || in_full_ms > found.taken_ms;
            if self.comparisons.findings.get(&new.vm).is_some_and(is_over) {
                self.comparisons.findings.remove(&new.vm);
            }
            return;
        };
        // Deleted points are marked, too, because they can be brought back.
        let deleted = || self.retention.deleted.values().map(|deleted| &deleted.point);
        let earlier = self.points.of(&new.vm).chain(deleted().filter(|point| point.vm == new.vm));
        let affected = affected(&order::sorted(earlier), mismatch.matched_ms);
        let finding = MismatchFinding { mismatch, point: new.id, taken_ms: new.taken_ms };
        let exists =
            |id: &PointId| self.points.contains_key(id) || self.retention.deleted.contains_key(id);
        let kept = self.comparisons.marked.iter().filter(|(id, _)| exists(id));
        let kept = kept.map(|(id, earlier)| (*id, earlier.clone()));
        let marked = affected.into_iter().map(|id| (id, finding.clone())).chain(kept).collect();
        self.comparisons.marked = marked;
        self.mark_copies(&new.vm, &finding);
        self.comparisons.findings.insert(new.vm.clone(), finding);
    }

    /// Every allocated byte of the VM was read or compared at this time or later, Unix milliseconds.
    pub fn compared_in_full_ms(&self, vm: &VmKey) -> Option<u64> {
        let reported = self.comparisons.in_full.get(vm).copied().filter(|ms| *ms > 0);
        // The points of 0.1 have no record of a comparison, but their full backups count.
        reported.or_else(|| self.points.totals(vm).last_full_ms())
    }

    /// Why a point may lack writes, and what to do. `None` if no comparison has marked it.
    pub fn mismatch_of(&self, point: &Point) -> Option<String> {
        self.mismatch_verdict(&point.id).map(|verdict| verdict.suspicion)
    }

    pub(crate) fn mismatch_verdict(&self, id: &PointId) -> Option<PointVerdict> {
        self.comparisons.marked.get(id).map(MismatchFinding::verdict)
    }

    /// Targets keep points for longer than the fabric, so a finding also concerns removed ones.
    fn mark_copies(&mut self, vm: &VmKey, finding: &MismatchFinding) {
        let full = self.offsite.own_copies().filter(|(_, copy)| copy.vm == *vm && copy.full);
        let matched_ms = Some(finding.mismatch.matched_ms).filter(|ms| *ms > 0);
        let matched_ms = matched_ms.or(full.map(|(_, copy)| copy.taken_ms).max());
        self.suspect_copies(|_, copy| {
            let is_affected = copy.vm == *vm && !copy.full && Some(copy.taken_ms) > matched_ms;
            is_affected.then(|| finding.verdict())
        });
    }
}

impl MismatchFinding {
    fn verdict(&self) -> PointVerdict {
        let suspicion = format!(
            "it may lack writes to disk {} that change tracking missed, for example at offset {}; \
             restore recovery point {} or a later one, or check the restored data",
            self.mismatch.slot, self.mismatch.offset, self.point
        );
        PointVerdict { suspicion, ..PointVerdict::default() }
    }
}

/// The incremental points after the one that last read the range, which was taken at `matched_ms`.
/// The order of commits decides where that point still exists, because clocks can be wrong.
fn affected(history: &[&Point], matched_ms: u64) -> Vec<PointId> {
    let matched = history.iter().rposition(|point| match matched_ms {
        0 => point.parent.is_none(),
        _ => point.taken_ms == matched_ms,
    });
    let later = history.iter().enumerate().filter(|(index, point)| {
        point.parent.is_some() && matched.map_or(point.taken_ms > matched_ms, |at| *index > at)
    });
    later.map(|(_, point)| point.id).collect()
}

#[cfg(test)]
mod tests {

    use crate::testing::{World, back_up_compared};

    #[test]
    fn a_mismatch_marks_the_points_since_its_range_was_last_compared() {
        // The clock was set back before the fourth point. No point was taken at 25.
        for (matched_ms, expected) in [
            (20, [false, false, true, true, false]),
            (25, [false, false, true, false, false]),
            (0, [false, true, true, true, false]),
        ] {
            let mut w = World::new();
            let vm = w.vm(1, "hv1");
            let mut points = Vec::new();
            for taken_ms in [10, 20, 30, 15] {
                points.push(back_up_compared(
                    &mut w,
                    &vm,
                    points.last().copied(),
                    (taken_ms, 10),
                    None,
                ));
            }
            assert_eq!(
                (w.state.compared_in_full_ms(&vm), w.state.comparisons.findings.len()),
                (Some(10), 0)
            );
            points.push(back_up_compared(&mut w, &vm, None, (50, 50), Some(matched_ms)));
            for (id, marked) in points.iter().zip(expected) {
                let point = w.state.points.get(id).expect("it exists");
                let shown = (w.state.suspicion(point).is_some(), !w.state.is_good(point));
                assert_eq!(shown, (marked, marked), "{matched_ms}: {}", point.taken_ms);
            }
        }
    }
}
