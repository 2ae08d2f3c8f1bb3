//! Keeps what two histories have when they are joined, until an operator accepts that the backups
//! of one VM expire the recovery points and off-site copies of the other. The same marks keep what
//! a lost state backup may have held.

use std::collections::BTreeSet;

use outrider_proto::ids::{PointId, VmKey};

use super::RETENTION;
use crate::State;
use crate::offsite::OffsiteCopy;

impl State {
    /// Marks what could expire because `to` gets the history of `from`: all of that history, and
    /// what `to` has from before its end.
    pub(crate) fn keep_until_accepted(&mut self, from: &VmKey, to: &VmKey) {
        let inherited = self.dated_points_and_copies(from);
        // Retention orders points by their commits, and backups of one run overtake each other.
        let commits_ms = self.points.of(from).map(|point| point.committed_ms);
        let end_ms = inherited.iter().map(|(_, taken_ms)| *taken_ms).chain(commits_ms).max();

        let mut own = self.dated_points_and_copies(to);
        own.retain(|(_, taken_ms)| Some(*taken_ms) <= end_ms);

        self.retention.inherited.extend(inherited.into_iter().chain(own).map(|(id, _)| id));
    }

    /// Marks all points and copies, because a state backup that cannot be read may have had a hold, an
    /// alarm or a longer policy for any of them. Expired points return: it may have undeleted them.
    pub fn keep_all_after_lost_backup(&mut self) {
        let expired = self.retention.deleted.iter().filter(|(_, deleted)| deleted.by == RETENTION);
        for id in Vec::from_iter(expired.map(|(id, _)| *id)) {
            if let Some(deleted) = self.retention.deleted.remove(&id) {
                self.points.insert(id, deleted.point);
            }
        }

        let points = self.points.backups().map(|point| point.id);
        let copies = self.offsite.own_copies().map(|(id, _)| *id);
        self.retention.inherited.extend(points.chain(copies));
        self.state_backups.has_lost_backup = !self.retention.inherited.is_empty();
    }

    /// Also drops the marks of points of which nothing is left.
    pub(super) fn accept_inherited(&mut self, vms: &BTreeSet<&VmKey>) {
        let marks = self.retention.inherited.iter().copied();
        let waiting = marks.filter(|id| self.owner_of(id).is_some_and(|vm| !vms.contains(vm)));

        self.retention.inherited = waiting.collect();
        self.state_backups.has_lost_backup &= !self.retention.inherited.is_empty();
    }

    /// The VMs whose inherited points or copies wait for an operator.
    pub fn unaccepted_heirs(&self) -> BTreeSet<&VmKey> {
        self.retention.inherited.iter().filter_map(|id| self.owner_of(id)).collect()
    }

    /// The points of a VM that have an off-site copy.
    pub fn copied_points(&self, vm: &VmKey) -> BTreeSet<PointId> {
        self.copies_of_vm(vm).map(|(id, _)| *id).collect()
    }

    fn dated_points_and_copies(&self, vm: &VmKey) -> Vec<(PointId, u64)> {
        let points = self.points.of(vm).map(|point| (point.id, point.taken_ms));
        let copies = self.copies_of_vm(vm).map(|(id, copy)| (*id, copy.taken_ms));

        points.chain(copies).collect()
    }

    fn copies_of_vm<'a>(
        &'a self,
        vm: &'a VmKey,
    ) -> impl Iterator<Item = (&'a PointId, &'a OffsiteCopy)> {
        let targets = self.offsite.targets.values().filter(|target| !target.settings.pulls());
        let repositories = targets.flat_map(|target| target.repositories.values());

        repositories
            .flat_map(move |repository| repository.copies.of(vm))
            .filter(|(_, copy)| !copy.deleted)
    }

    fn owner_of(&self, id: &PointId) -> Option<&VmKey> {
        if let Some(point) = self.points.get(id) {
            return Some(&point.vm);
        }

        let targets = self.offsite.targets.values();
        let mut repositories = targets.flat_map(|target| target.repositories.values());
        repositories.find_map(|repository| Some(&repository.copies.get(id)?.vm))
    }
}
