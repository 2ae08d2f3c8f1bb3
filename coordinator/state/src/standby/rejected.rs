//! Keeps the points of a standby out of a VM's history if no side continues them.
//!
//! A failover to an earlier point of the standby itself passes all of the standby's points through
//! the original. Only their ancestry then tells them from the original's own.

use outrider_proto::ids::{PointId, VmKey};

use crate::State;
use crate::points::Point;
use crate::points::ancestry::Ancestry;
use crate::workloads::BranchKind;

impl State {
    /// Whether a point was taken of another instance, and the original's disks do not continue it.
    pub fn is_foreign_to_original(&self, original: &VmKey, point: &Point) -> bool {
        point.origin() != original
            && self.ancestry_of_disks(original).is_some_and(|disks| disks.excludes(point))
    }

    /// Returns the points that an undo has set aside to the VM's history, if the standby starts
    /// from one of them after all. The result is the ancestry of that point.
    pub(super) fn resume_undone_branch(
        &mut self,
        original: &VmKey,
        active: &VmKey,
    ) -> Option<Ancestry> {
        let standby = &self.standbys.vms[original];
        let held = self.standby_point(standby)?;
        let undone = held.vm.clone();
        let is_undone = ![original, active].contains(&&undone)
            && self.workloads.branches_of(&undone).any(|branch| !branch.is_failed_over);
        let ancestry = held.ancestry.as_deref().filter(|_| is_undone)?.clone();

        let name = standby.name.clone();
        self.edit_points(&undone, |point| {
            point.pass_to(original);
            point.vm_name.clone_from(&name);
        });
        self.move_copies(&undone, original, |_| true);
        self.workloads.edit_branches(original, |branches| {
            branches.retain(|branch| branch.vm != undone);
        });
        Some(ancestry)
    }

    /// Moves those of the original's chosen points that are foreign to it into the branch `key`.
    pub(super) fn set_rejected_aside(
        &mut self,
        original: &VmKey,
        key: &VmKey,
        is_chosen: impl Fn(&Point) -> bool,
    ) {
        let own_points = self.stored_points().filter(|point| point.vm == *original);
        let rejected = Vec::from_iter(
            own_points
                .filter(|point| is_chosen(point) && self.is_foreign_to_original(original, point)),
        );
        let Some(last_ms) = rejected.iter().map(|point| point.taken_ms).max() else { return };

        let name = &self.standbys.vms[original].name;
        let mut branch = self.new_branch(BranchKind::Standby, key, name, &rejected, last_ms);
        branch.until_ms = Some(last_ms);
        let ids: Vec<PointId> = rejected.iter().map(|point| point.id).collect();

        self.edit_points(original, |point| {
            if ids.contains(&point.id) {
                point.pass_to(key);
                point.vm_name.clone_from(&branch.name);
            }
        });
        self.move_copies(original, key, |_| false);
        self.workloads.edit_branches(original, |branches| branches.insert(0, branch));
    }
}
