//! Follows the log, and works out which copies the operator's rules have given up.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::{PointId, VmKey};
use outrider_state::offsite::TargetChange;
use outrider_state::{Change, State};

use super::rules::{Backup, Policy, PolicyId};

#[derive(Default)]
pub(in crate::world) struct CopyLedger {
    /// The true time of the last checkpoint for each point.
    checkpoints: BTreeMap<PointId, u64>,
    points: BTreeMap<PointId, PointRecord>,
    /// The copies that an operator has deleted.
    pub(super) deleted: BTreeSet<PointId>,
    /// The copies that the rules have given up at some time. An order to remove them may be under way.
    pub(super) given_up: BTreeSet<PointId>,
    /// The copies that have outlived their target, or a policy that made them.
    pub(super) detached: BTreeSet<PointId>,
    /// The VMs of which the state has listed a copy since it was last lost.
    copied_vms: BTreeSet<VmKey>,
    /// The VMs that an operator has agreed not to copy, and whether they were backed up under a policy since.
    confirmed: BTreeMap<VmKey, bool>,
    state_losses: u32,
}

struct PointRecord {
    vm: VmKey,
    backup: Backup,
    is_copied: bool,
    /// The policies that may have copied it. One of them has to give it up.
    candidates: BTreeSet<PolicyId>,
    /// The policies that must have copied it. All of them have to.
    makers: BTreeSet<PolicyId>,
}

impl CopyLedger {
    pub(in crate::world) fn backup_began(&mut self, point: PointId, true_ms: u64) {
        self.checkpoints.insert(point, true_ms);
    }

    /// `state_losses`: how often the state may have been lost so far.
    pub(in crate::world) fn applied(
        &mut self,
        change: Option<&Change>,
        (before, after): (&State, &State),
        state_losses: u32,
    ) {
        if std::mem::replace(&mut self.state_losses, state_losses) != state_losses {
            self.detached.clear();
            self.copied_vms.clear();
            self.confirmed.values_mut().for_each(|is_revoked| *is_revoked = false);
            self.points.values_mut().for_each(|point| point.makers.clear());
        }
        if let Some(Change::Offsite(command)) = change
            && before.offsite != after.offsite
        {
            match &command.change {
                TargetChange::Remove => self.detached.extend(copies(before)),
                TargetChange::RemovePolicy { name } => {
                    let policy = (command.target, name.clone());
                    let made =
                        |id: &_| self.points.get(id).is_some_and(|p| p.makers.contains(&policy));
                    self.detached.extend(copies(before).filter(made));
                }
                TargetChange::DeleteCopies { points } => self.deleted.extend(points),
                TargetChange::ConfirmStop { vms } => {
                    self.confirmed.extend(vms.iter().map(|vm| (vm.clone(), false)));
                }
                _ => {}
            }
        }
        let policies = Policy::all(after);
        self.note_points(after, &policies, matches!(change, Some(Change::Commit(_))));
        self.copied_vms.retain(|vm| after.vms.contains_key(vm));
        for id in copies(after) {
            let Some(point) = self.points.get_mut(&id) else { continue };
            if !std::mem::replace(&mut point.is_copied, true) || after.points.contains_key(&id) {
                self.copied_vms.insert(point.vm.clone());
            }
        }
        let given_up: Vec<_> = copies(after).filter(|id| self.is_given_up(id, &policies)).collect();
        self.given_up.extend(given_up);
    }

    fn note_points(&mut self, state: &State, policies: &[Policy], is_commit: bool) {
        for point in state.points.values() {
            let own = || policies.iter().filter(|policy| policy.vms.contains(&point.vm));
            let record = self.points.entry(point.id).or_insert_with(|| {
                if is_commit && own().next().is_some() {
                    self.confirmed
                        .entry(point.vm.clone())
                        .and_modify(|is_revoked| *is_revoked = true);
                }
                let true_ms = self.checkpoints[&point.id];
                PointRecord {
                    vm: point.vm.clone(),
                    backup: Backup { point: point.id, true_ms, dated_ms: point.taken_ms },
                    is_copied: false,
                    candidates: BTreeSet::new(),
                    makers: own().filter(|_| is_commit).map(|policy| policy.id.clone()).collect(),
                }
            });
            // A commit corrects a date that the root record still has.
            if !record.backup.is_misdated() {
                record.backup.dated_ms = point.taken_ms;
            }
            record.vm.clone_from(&point.vm);
            record.candidates.extend(own().map(|policy| policy.id.clone()));
        }
        for (id, point) in &mut self.points {
            let is_listed = state.points.contains_key(id);
            let has_copied = |p: &Policy| point.is_copied || is_listed && p.copies_at_once();
            point.makers.retain(|id| policies.iter().any(|p| p.id == *id && has_copied(p)));
        }
    }

    fn is_given_up(&self, id: &PointId, policies: &[Policy]) -> bool {
        let Some(point) = self.points.get(id).filter(|_| !self.detached.contains(id)) else {
            return false;
        };
        let mut newer = self.history(&point.vm);
        newer.retain(|b| b.true_ms > point.backup.true_ms && self.points[&b.point].is_copied);
        let gives_up =
            |id: &PolicyId| policies.iter().any(|p| p.id == *id && !p.keeps(&point.backup, &newer));
        point.candidates.iter().any(gives_up) && point.makers.iter().all(gives_up)
    }

    /// All points that the VM ever had, oldest first by true time.
    pub(super) fn history(&self, vm: &VmKey) -> Vec<Backup> {
        let own = self.points.values().filter(|point| point.vm == *vm);
        let mut history: Vec<_> = own.map(|point| point.backup).collect();
        history.sort_by_key(|backup| backup.true_ms);
        history
    }

    /// Whether the operator has reason to believe that the VM is copied.
    pub(super) fn expects_copies(&self, vm: &VmKey) -> bool {
        self.copied_vms.contains(vm) && self.confirmed.get(vm).is_none_or(|is_revoked| *is_revoked)
    }
}

fn copies(state: &State) -> impl Iterator<Item = PointId> {
    let repositories = state.offsite.targets.values().flat_map(|t| t.repositories.values());
    repositories.flat_map(|repository| repository.copies.keys().copied())
}
