//! The ways in which a recovery point enters the catalogue, before 0.6.

use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::workload::PointContent;

use super::{V0_1, V0_2, V0_3, V0_4, V0_5, missing_disks};
use crate::points::imports::{ImportChange, job_of};
use crate::points::unusual_change::ChangeAssessment;
use crate::points::{CommitProposal, Point};
use crate::{Outcome, State};

pub(super) fn commit(
    state: &mut State,
    before: &State,
    mut proposal: CommitProposal,
    now: u64,
) -> Outcome {
    let (job, id) = (proposal.job, proposal.point);
    let outcome = state.clone().commit(proposal.clone(), now);
    let is_new = outcome == Outcome::Committed(id) && state.jobs.committed(job).is_none();
    let Some(vm) = before.jobs.get(job).map(|job| &job.vm).filter(|_| is_new) else {
        return outcome;
    };

    if state.predates(V0_2) {
        proposal.omitted.clear();
        proposal.content = PointContent::Vm;
    }
    if let Some(assessment) = proposal.change.take_if(|_| before.predates(V0_5)) {
        note_change(state, vm, id, assessment, now);
    }

    state.commit(proposal, now);

    // Commits are counted, and their numbers are no times.
    state.retention.commits = before.retention.commits + u64::from(!state.predates(V0_1));
    let number = if state.predates(V0_1) { 0 } else { state.retention.commits };
    edit_new_point(state, id, |point| {
        point.number = number;
        point.ancestry.take_if(|_| before.predates(V0_5));
    });

    if state.predates(V0_1) {
        state.verifications.clone_from(&before.verifications);
    }
    if state.predates(V0_3) {
        state.storage.disks.clone_from(&before.storage.disks);
        state.jobs.get_mut(job).into_iter().for_each(|job| job.is_incomplete = false);
    }
    ungroup(state, vm);

    state.retention.holds.clone_from(&before.retention.holds);
    missing_disks::hold(state, vm, id, now);
    outcome
}

/// A backup ends the pending assessment of the one before, and does not wait for it.
fn note_change(state: &mut State, vm: &VmKey, id: PointId, assessment: ChangeAssessment, now: u64) {
    if let Some((_, overtaken)) = state.changes.pending.remove(vm) {
        state.apply_assessment(vm, None, overtaken, now);
    }

    if assessment.compare_with.is_some() {
        state.changes.pending.insert(vm.clone(), (id, assessment));
    } else {
        state.apply_assessment(vm, None, assessment, now);
    }
}

pub(super) fn take_in(state: &mut State, mut points: Vec<Point>) -> Outcome {
    if !state.predates(V0_5) {
        points.sort_by_key(|point| point.taken_ms);
    }

    for point in points {
        take_in_one(state, point);
    }
    Outcome::Done
}

fn take_in_one(state: &mut State, point: Point) {
    let id = point.id;
    let is_known = state.points.contains_key(&id);
    let retention = state.retention.clone();
    let unread_vms = state.unread_since_recovery.clone();

    // A lock proves no commit, and the point gets none.
    if state.predates(V0_2) {
        state.retention.locks.remove(&id);
    }
    state.take_in(point);
    if state.predates(V0_2) {
        state.retention.locks = retention.locks;
        state.retention.locks_revision = retention.locks_revision;
        state.unread_since_recovery = unread_vms;
    }

    let Some(point) = state.points.get(&id).filter(|_| !is_known).cloned() else { return };
    ungroup(state, &point.vm);
    if point.job != job_of(id) {
        state.retention.holds = retention.holds;
        missing_disks::hold(state, &point.vm, id, point.committed_ms);
    }
}

pub(super) fn import(state: &mut State, before: &State, change: ImportChange, now: u64) -> Outcome {
    let ImportChange::Commit { point, former_copy, .. } = &change else {
        return state.change_import(change, now);
    };
    let (id, former_copy) = (point.id, *former_copy);

    let outcome = state.change_import(change, now);
    let new_point = state.points.get(&id).filter(|_| !before.points.contains_key(&id));
    let Some(vm) = new_point.map(|point| point.vm.clone()) else { return outcome };

    ungroup(state, &vm);
    if state.predates(V0_3) {
        state.storage.disks.clone_from(&before.storage.disks);
    }
    // The hold does not name those of the point's source.
    if state.predates(V0_4) {
        state.retention.holds.clone_from(&before.retention.holds);
        state.hold_imported(id, now, former_copy);
    }
    outcome
}

/// Before 0.2, no point records a group.
fn ungroup(state: &mut State, vm: &VmKey) {
    if state.predates(V0_2) {
        state.points.regroup(vm, None, |_| true);
    }
}

fn edit_new_point(state: &mut State, id: PointId, edit: impl FnOnce(&mut Point)) {
    if let Some(mut point) = state.points.remove(&id) {
        edit(&mut point);
        state.points.insert(id, point);
    }
}
