//! What policies ask for, and which copies they may take for their own.

use super::*;
use crate::points::imports::{FormerCopy, job_of};

impl Scene {
    fn unqueued(&self) -> Vec<PointId> {
        self.w.state.unqueued_points().into_iter().flat_map(|policy| policy.points).collect()
    }

    /// Does what the leader and a storage node would, and returns the points that were copied.
    fn catch_up(&mut self) -> Vec<PointId> {
        let all = self.unqueued();
        for UnqueuedPoints { policy: name, points, .. } in self.w.state.unqueued_points() {
            self.change(TargetChange::Queue { name, points });
        }
        for point in &all {
            store_copy(&mut self.w, self.target, *point);
        }
        self.update(CopyUpdate::Removed(Vec::from_iter(self.expired())));
        assert_eq!(self.unqueued(), [], "nothing is copied again and again");
        all
    }

    /// Points whose commits no policy has seen.
    fn unseen(&mut self, count: usize) -> Vec<PointId> {
        let offsite = std::mem::take(&mut self.w.state.offsite);
        let points = (0..count).map(|_| self.back_up()).collect();
        self.w.state.offsite = offsite;
        points
    }

    fn delete(&mut self, id: PointId) -> Point {
        let point = self.w.state.points.get(&id).expect("listed").clone();
        let (points, mode) = (vec![(id, CleanupTaskId::random())], DeleteMode::EvenLast);
        let delete = RetentionChange::Delete { points, by: "ann".into(), why: String::new(), mode };
        assert_eq!(self.w.apply(Change::Retention(Box::new(delete))), Outcome::Done);
        point
    }

    fn import(&mut self, original: Point) -> PointId {
        let id = PointId::random();
        self.w.state.take_in(Point { id, job: job_of(id), number: 0, ..original });
        id
    }
}

#[test]
fn a_point_is_copied_however_it_came_to_be() {
    type Way = fn(&mut Scene) -> PointId;
    let ways: [(&str, Way); 6] = [
        ("recovered", |s| {
            let mut backup = s.w.state.clone();
            let id = s.back_up();
            backup.recover(1, 0, s.w.now);
            backup.take_in(s.w.state.points.get(&id).expect("listed").clone());
            s.w.state = backup;
            id
        }),
        ("merged", |s| {
            let mut own = s.w.state.clone();
            let id = s.back_up();
            own.merge(s.w.state.clone());
            s.w.state = own;
            id
        }),
        ("undeleted", |s| {
            let id = s.back_up();
            s.delete(id);
            let undelete = RetentionChange::Undelete { points: vec![id], hold_by: None };
            s.w.apply(Change::Retention(Box::new(undelete)));
            id
        }),
        ("imported", |s| {
            let id = s.back_up();
            let original = s.delete(id);
            s.import(original)
        }),
        ("its VM joined the group", |s| {
            let (vm, id) = backed_up(&mut s.w, 2, "hv1");
            s.edit_group(GroupEdit { add: [vm].into(), ..GroupEdit::default() });
            id
        }),
        ("inherited", |s| {
            let (from, id) = backed_up(&mut s.w, 2, "hv1");
            s.inherit(&s.vm.clone(), &from);
            id
        }),
    ];
    for (name, way) in ways {
        for select in [CopySelection::All, CopySelection::Latest] {
            let mut s = Scene::new(CopyPolicySettings { select, ..keeping(3) });
            let point = way(&mut s);
            assert_eq!(s.catch_up(), [point], "{name}, {select:?}");
        }
    }
}

#[test]
fn a_policy_asks_for_what_it_selects_and_would_keep_now() {
    let mut s = Scene::new(CopyPolicySettings { select: CopySelection::Latest, ..keeping(3) });
    let points = s.unseen(6);
    assert_eq!(s.catch_up(), points[5..]);
    s.set_policy("p", keeping(4));
    assert_eq!(s.catch_up(), points[2..5]);
    s.copied(4);
    assert_eq!(s.catch_up(), []);
    s.set_policy("p", keeping(0));
    assert_eq!(s.catch_up(), points);
}

#[test]
fn a_scheduled_policy_queues_what_it_lacks_for_its_next_run() {
    let mut s =
        Scene::new(CopyPolicySettings { schedule: vec!["daily at 01:00".into()], ..keeping(0) });
    let points = s.unseen(2);
    s.change(TargetChange::Queue { name: "p".into(), points });
    assert_eq!((s.queue().len(), s.target().policies["p"].due().count()), (2, 0));
}

#[test]
fn a_deleted_copy_is_not_made_again_even_on_a_target_that_was_added_anew() {
    let mut s = Scene::new(keeping(0));
    let points = s.copied(2);
    s.change(TargetChange::DeleteCopies { points: vec![points[0]] });
    assert_eq!(s.catch_up(), []);
    s.add_target_again();
    s.set_policy("p", keeping(0));
    assert_eq!(s.unqueued(), points[1..]);
}

#[test]
fn a_retrieved_point_is_copied_only_if_its_original_is_damaged() {
    let mut s = Scene::new(keeping(0));
    let id = s.copied(1)[0];
    let original = s.delete(id);
    let retrieved = s.import(original);
    assert_eq!(s.unqueued(), []);
    s.update(CopyUpdate::Damaged(vec![id]));
    assert_eq!(s.unqueued(), [retrieved]);
}

#[test]
fn no_policy_takes_over_a_copy_that_was_found_or_detached() {
    type Way = fn(&mut Scene, &[PointId]);
    let ways: [Way; 2] = [
        |s, _| s.change(TargetChange::RemovePolicy { name: "p".into() }),
        |s, points| {
            s.add_target_again();
            for point in points {
                store_copy(&mut s.w, s.target, *point);
            }
        },
    ];
    for way in ways {
        let mut s = Scene::new(keeping(0));
        let archive = s.copied(4);
        way(&mut s, &archive);
        s.set_policy("p", keeping(3));
        assert_eq!(s.unqueued(), []);
        let points = archive.clone();
        s.change(TargetChange::RunPolicy { name: "p".into(), points, next_run_ms: None });
        for point in archive {
            store_copy(&mut s.w, s.target, point);
        }
        let own = s.copied(4);
        assert_eq!((s.expired(), s.queue()), ([own[0]].into(), [].into()));
    }
}

#[test]
fn a_merge_keeps_the_copies_that_the_other_state_has_detached() {
    let mut s = Scene::new(keeping(3));
    s.copied(4);
    let mut own = s.w.state.clone();
    s.change(TargetChange::RemovePolicy { name: "p".into() });
    own.merge(s.w.state.clone());
    s.w.state = own;
    assert_eq!(s.expired(), [].into());
}

#[test]
fn a_hold_keeps_the_copy_before_its_point_after_an_heir_has_got_that() {
    let mut s = Scene::new(keeping(3));
    s.copied(1);
    let points = s.unseen(1);
    s.copied(3);
    let hold = RetentionChange::Hold { points, by: "ann".into(), why: String::new() };
    s.w.apply(Change::Retention(Box::new(hold)));
    let heir = s.w.vm(2, "hv1");
    s.inherit(&heir, &s.vm.clone());
    assert_eq!(s.expired(), [].into());
}

#[test]
fn the_imported_history_of_a_retired_vm_is_copied_with_the_group_that_matches_its_name() {
    let mut s = Scene::new(CopyPolicySettings::default());
    let own = s.back_up();
    let like = s.w.state.points.get(&own).expect("listed").clone();
    let id = s.import(Point { vm: crate::testing::key(9), vm_name: "retired".into(), ..like });
    s.w.state.hold_imported(id, 0, Some(FormerCopy::Mutable));
    assert_eq!((s.unqueued().len(), s.w.state.uncopied_imports().len()), (0, 1));
    s.edit_group(GroupEdit { patterns: Some(vec!["ret*".into()]), ..GroupEdit::default() });
    assert_eq!(s.catch_up(), [id]);
    assert!(s.w.state.uncopied_imports().is_empty());
}

#[test]
fn an_imported_branch_is_copied_by_the_policy_of_its_workload() {
    let mut s = Scene::new(keeping(0));
    let (id, branch) = (s.unseen(1)[0], crate::testing::key(8));
    s.w.state.edit_points(&s.vm, |point| point.pass_to(&branch));
    s.w.state.hold_imported(id, 1, Some(FormerCopy::Mutable));
    assert_eq!(s.unqueued(), []);
    let instances = vec![crate::testing::key(9), s.vm.clone()];
    s.w.state.workloads.adopt(crate::workloads::Lineage { instances, ..Default::default() });
    assert_eq!(s.catch_up(), [id]);
}

#[test]
fn a_latest_point_that_lacks_a_disk_is_copied_with_the_last_complete_one() {
    let schedule = vec!["monthly on 1 at 01:00".to_owned()];
    let settings = CopyPolicySettings { select: CopySelection::Latest, schedule, ..keeping(0) };
    let mut s = Scene::new(settings);
    let points: Vec<_> = (0..3).map(|_| s.back_up()).collect();
    assert_eq!((s.queue(), s.unqueued()), ([points[2]].into(), vec![]));

    let omitted = outrider_proto::model::OmittedDisk::new("/srv", "/srv", "it is busy");
    s.w.state.points.edit(&s.vm, |point| {
        if point.id == points[2] {
            point.omitted = vec![omitted.clone()];
        }
    });
    assert_eq!(s.unqueued(), [points[1]]);
    s.change(TargetChange::Queue { name: "p".into(), points: vec![points[1]] });
    assert_eq!(s.queue(), [points[1], points[2]].into());

    let complete = s.back_up();
    assert_eq!((s.queue(), s.unqueued()), ([complete].into(), vec![]));
}
