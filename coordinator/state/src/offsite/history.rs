//! What outlasts a target's copies and the target itself: which VMs it has held, and which copies were
//! given up on purpose.

use imbl::{OrdMap, OrdSet};
use outrider_proto::ids::{PointId, TargetId, VmKey};
use serde::{Deserialize, Serialize};

use super::{CopyUpdate, OffsiteState, TargetChange};
use crate::State;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TargetHistory {
    pub name: String,
    /// A target that is added at this address continues the history of a removed one.
    pub url: String,
    /// The VMs that have had a copy there.
    #[serde(with = "crate::pairs")]
    pub vms: OrdMap<VmKey, CopyExpectation>,
    /// Points of the fabric that are not copied again, because an operator or the fabric that pulls has
    /// deleted their copies.
    pub given_up: OrdSet<PointId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyExpectation {
    Expected,
    /// An operator has confirmed that the VM gets no more copies. It lasts until a point is queued again.
    StopConfirmed,
}

impl State {
    /// Gives each target a history that covers the copies which it lists.
    pub(crate) fn complete_target_histories(&mut self) {
        let OffsiteState { targets, histories, .. } = &mut self.offsite;
        for (id, target) in targets.iter().filter(|(_, target)| !target.settings.pulls()) {
            let (name, url) = (target.settings.name.clone(), target.settings.url.clone());
            let own = histories.remove(id).unwrap_or_default();
            let mut own = TargetHistory { name, url, ..own };
            let is_former = |id: &TargetId, former: &mut TargetHistory| {
                !targets.contains_key(id) && former.url == target.settings.url
            };
            histories.extract_if(.., is_former).for_each(|(_, former)| own.merge(former));
            for (id, copy) in target.repositories.values().flat_map(|r| &r.copies) {
                let point = self.points.get(id);
                own.note_copy(point.map_or(&copy.vm, |point| &point.vm));
                own.given_up.extend(point.filter(|_| copy.deleted).map(|point| point.id));
            }
            histories.insert(*id, own);
        }
    }

    /// The history of a target as it will be if this change succeeds.
    pub(super) fn history_after(
        &self,
        id: TargetId,
        change: &TargetChange,
    ) -> Option<TargetHistory> {
        let mut history = self.offsite.histories.get(&id)?.clone();
        let target = self.offsite.targets.get(&id)?;
        match change {
            TargetChange::Update { update: CopyUpdate::Stored(copies), .. } => {
                for (id, copy) in copies {
                    history.note_copy(self.points.get(id).map_or(&copy.vm, |point| &point.vm));
                    history.given_up.remove(id);
                }
            }
            TargetChange::DeleteCopies { points } => {
                let may_return = points.iter().filter(|id| self.is_stored(id));
                history.given_up.extend(may_return.copied());
                // A point that was retrieved has another id in the fabric.
                for (_, _, copy) in points.iter().flat_map(|id| target.copies_of(*id)) {
                    let same = self.points.of(&copy.vm).filter(|p| p.taken_ms == copy.taken_ms);
                    history.given_up.extend(same.map(|point| point.id));
                }
            }
            TargetChange::SetPolicy { points, .. } | TargetChange::RunPolicy { points, .. } => {
                for point in points.iter().filter_map(|id| self.points.get(id)) {
                    if let Some(known) = history.vms.get_mut(&point.vm) {
                        *known = CopyExpectation::Expected;
                    }
                }
            }
            TargetChange::GiveUp { points } => {
                history.given_up.extend(points.iter().copied().filter(|id| self.is_stored(id)));
            }
            _ => return None,
        }
        Some(history)
    }

    pub(super) fn is_stored(&self, point: &PointId) -> bool {
        self.stored_point(point).is_some()
    }
}

impl OffsiteState {
    /// Forgets a point that can no longer return to the catalogue.
    pub(crate) fn forget_point(&mut self, point: &PointId) {
        self.histories.values_mut().for_each(|history| _ = history.given_up.remove(point));
    }

    /// Changes what is expected of a VM that has had a copy on the target.
    pub(super) fn expect(&mut self, target: TargetId, vm: &VmKey, expectation: CopyExpectation) {
        if let Some(known) = self.histories.get_mut(&target).and_then(|h| h.vms.get_mut(vm)) {
            *known = expectation;
        }
    }
}

impl TargetHistory {
    fn note_copy(&mut self, vm: &VmKey) {
        if !self.vms.contains_key(vm) {
            self.vms.insert(vm.clone(), CopyExpectation::Expected);
        }
    }

    /// Where the two differ, copies are expected.
    pub(super) fn merge(&mut self, other: Self) {
        self.given_up.extend(other.given_up);
        for (vm, theirs) in other.vms {
            if theirs == CopyExpectation::Expected || !self.vms.contains_key(&vm) {
                self.vms.insert(vm, theirs);
            }
        }
    }
}
