use super::*;
use crate::retention::Hold;

impl Scene {
    fn missing_notes(&self) -> Vec<(PointId, NotedVerdict)> {
        self.w.state.missing_notes(self.target(), &self.target().repositories[""], self.w.now)
    }

    fn remove(&mut self, point: PointId) {
        self.w.apply(Change::Retention(Box::new(RetentionChange::Removed { points: vec![point] })));
    }
}

#[test]
fn a_finding_reaches_the_copies_of_points_that_are_removed_before_or_after_it() {
    let mut s = Scene::new(keeping(0));
    s.update(CopyUpdate::Listed);
    let mut points = Vec::new();
    for taken_ms in [10, 20, 30, 40] {
        let id = back_up_compared(&mut s.w, &s.vm, points.last().copied(), (taken_ms, 10), None);
        let copy = OffsiteCopy::of(s.w.state.points.get(&id).unwrap(), s.target(), &s.w.state);
        s.update(CopyUpdate::Stored(vec![(id, OffsiteCopy { full: false, ..copy })]));
        points.push(id);
    }
    points[1..3].iter().for_each(|id| s.remove(*id));
    back_up_compared(&mut s.w, &s.vm, None, (50, 50), Some(20));
    s.remove(points[3]);
    s.w.state.comparisons.marked.clear();

    let notes = s.missing_notes();
    let suspect = notes.iter().filter(|(_, note)| note.verdict.is_suspect()).map(|(id, _)| *id);
    assert_eq!(BTreeSet::from_iter(suspect), [points[2], points[3]].into());
    s.update(CopyUpdate::Noted(notes));
    assert_eq!(s.missing_notes(), []);
    s.update(CopyUpdate::Removed(points));
    assert!(s.w.state.offsite.suspects.is_empty());
}

#[test]
fn only_a_state_that_may_have_lost_a_hold_takes_it_back_from_a_target() {
    let mut s = Scene::new(keeping(0));
    s.update(CopyUpdate::Listed);
    let point = s.copied(1)[0];
    s.w.state
        .retention
        .holds
        .insert(point, Hold { by: "ann".into(), why: "audit".into(), at_ms: 1, former_copy: None });
    let held = s.missing_notes();
    s.w.state.retention.holds.remove(&point);
    s.update(CopyUpdate::Noted(held.clone()));
    assert!(s.missing_notes()[0].1.verdict.is_empty(), "the release is noted");

    s.add_target_again();
    store_copy(&mut s.w, s.target, point);
    s.update(CopyUpdate::Noted(held));
    assert_eq!(s.w.state.hold_of(&point).unwrap().why, "it was held by ann: audit");
}

#[test]
fn the_notes_of_another_fabric_keep_copies_and_expire_none() {
    let mut s = Scene::new(keeping(3));
    let points = s.copied(6);
    points.iter().for_each(|id| s.remove(*id));
    s.w.state.offsite.targets.get_mut(&s.target).unwrap().settings.pull_from.push("c1".into());
    let note = |suspicion: &str, hold: &str| {
        let (suspicion, hold) = (suspicion.into(), hold.into());
        NotedVerdict {
            revision: 1,
            verdict: PointVerdict { suspicion, hold, ..Default::default() },
        }
    };
    s.update(CopyUpdate::Noted(vec![
        (points[0], note("", "held")),
        (points[3], note("forged", "")),
    ]));
    assert_eq!(s.expired(), [points[1]].into());
}

#[test]
fn an_operators_lock_keeps_a_copy_and_that_of_a_group_does_not() {
    let mut s = Scene::new(keeping(3));
    s.update(CopyUpdate::Listed);
    s.w.state.groups.get_mut(&s.group).unwrap().lock_for_ms = HOUR_MS;
    let points = s.copied(5);
    assert_eq!((s.w.state.retention.locks.len(), s.missing_notes()), (5, vec![]));
    s.w.state.lock_points(&points[..1], "ann", s.w.now + 9 * HOUR_MS, s.w.now + 1);
    assert_eq!(s.expired(), [points[1]].into());
    assert!(s.missing_notes()[0].1.verdict.hold.starts_with("locked by ann until"));
    assert!(s.missing_notes()[0].1.verdict.is_lock);
}
