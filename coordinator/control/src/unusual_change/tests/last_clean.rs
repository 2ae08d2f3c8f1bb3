//! Random damage, repairs and deletions around an attack, judged by an oracle that knows only which
//! backups were clean and what each place has.

use std::collections::BTreeSet;

use outrider_proto::answer::Answer;
use outrider_proto::ids::TargetId;
use outrider_state::offsite::{Repository, TargetSettings};
use outrider_state::points::last_clean::CleanReason;
use outrider_state::testing::{add_target, store_copy};
use rand::prelude::*;

use super::*;

/// The points in the fabric or on the target, each with whether it is intact.
type Place = std::collections::BTreeMap<PointId, bool>;

/// The oracle: the newest intact clean point of a place, and the later ones that a repair may yield.
fn needed(clean: &[PointId], place: &Place) -> Vec<PointId> {
    let mut needed = Vec::new();
    for id in clean.iter().rev().filter(|id| place.contains_key(id)) {
        needed.push(*id);
        if place[id] {
            break;
        }
    }
    needed
}

struct Story {
    guest: Guest,
    target: TargetId,
    random: StdRng,
    /// All backups, oldest first.
    backups: Vec<PointId>,
    damaged: BTreeSet<PointId>,
}

impl Story {
    fn new(seed: u64) -> Self {
        let mut guest = Guest::after_usual_days(8);
        let target = add_target(&mut guest.w, TargetSettings::default());
        let backups = guest.w.state.history(&guest.vm).iter().map(|point| point.id).collect();
        let random = StdRng::seed_from_u64(seed);
        Self { guest, target, random, backups, damaged: BTreeSet::new() }
    }

    fn repository(&mut self) -> &mut Repository {
        let target = self.guest.w.state.offsite.targets.get_mut(&self.target).expect("added");
        target.repositories.get_mut("").expect("one")
    }

    fn places(&mut self) -> [Place; 2] {
        let points = self.guest.w.state.points.values();
        let fabric = points.map(|point| (point.id, !self.damaged.contains(&point.id))).collect();
        let Repository { copies, damaged, .. } = &*self.repository();
        [fabric, copies.keys().map(|id| (*id, !damaged.contains(id))).collect()]
    }

    fn back_up(&mut self, random_bytes: u64) {
        let (read, sent) = (GIB + random_bytes, GIB / 2 + random_bytes);
        let (point, ..) = self.guest.commit_pending(read, sent, |_| None);
        self.backups.push(point);
        if self.random.random_bool(0.7) {
            store_copy(&mut self.guest.w, self.target, point);
        }
    }

    fn retain(&mut self, change: RetentionChange) {
        self.guest.w.apply(Change::Retention(change.into()));
    }

    /// Something happens to one of the points that were taken around the backup with this index.
    fn step(&mut self, around: usize) {
        let last = (around + 2).min(self.backups.len() - 1);
        let id = self.backups[self.random.random_range(around.saturating_sub(3)..=last)];
        let vm = self.guest.vm.clone();
        let unassessed = self.guest.w.state.unassessed_point(&vm);

        match self.random.random_range(0..13) {
            0 => self.back_up(0),
            1..=3 => {
                self.damaged = &self.damaged ^ &[id].into();
                let points = self.damaged.iter().map(|id| (*id, 1)).collect();
                self.guest.w.apply(Change::Damage { node: "s1".into(), points });
            }
            4 | 5 => {
                let damaged = &mut self.repository().damaged;
                if !damaged.remove(&id) {
                    damaged.insert(id);
                }
            }
            6 => self.guest.expire(),
            7 if unassessed != Some(id) => self.delete_point(id),
            8 => self.delete_copy(id),
            9 => {
                let (by, why) = ("ann".to_owned(), String::new());
                self.retain(RetentionChange::Hold { points: vec![id], by, why });
            }
            10 => self.retain(RetentionChange::Release { points: vec![id] }),
            11 if unassessed.is_some() => self.guest.end_assessment(None),
            _ => {
                if let Some(point) = unassessed {
                    let reason = "a chunk is lost".to_owned();
                    self.guest.w.apply(Change::AssessmentFailed { vm, point, reason });
                }
            }
        }
    }

    fn delete_point(&mut self, id: PointId) {
        let state = &self.guest.w.state;
        let reason = state.points.get(&id).and_then(|point| state.last_clean_reason(point));
        if !reason.is_some_and(CleanReason::binds_operators) {
            let (points, by, why) =
                (vec![(id, CleanupTaskId::random())], "ann".into(), String::new());
            self.retain(RetentionChange::Delete { points, by, why, mode: DeleteMode::Asked });
        }
    }

    /// No copy policy removes more than an operator may.
    fn delete_copy(&mut self, id: PointId) {
        let repository = self.repository().clone();
        let reason = self.guest.w.state.last_clean_copies(&repository).remove(&id);
        if !reason.is_some_and(CleanReason::binds_operators) {
            self.repository().copies.remove(&id);
        }
    }

    /// Restores a clean point, and ends the alarm or the check.
    fn recover(&mut self, clean: PointId) {
        self.guest.restore(clean);
        let Guest { w, vm } = &mut self.guest;
        if let Some(point) = w.state.unassessed_point(vm) {
            w.apply(Change::AcceptUnassessed { vm: vm.clone(), point, expected: false });
        }
        self.guest.clear(false);
    }
}

#[test]
fn the_newest_clean_data_of_each_place_stays_until_an_operator_ends_the_alarm() {
    for seed in 0..300 {
        let mut story = Story::new(seed);
        for _ in 0..3 {
            story.back_up(0);
        }
        for _ in 0..seed % 16 {
            story.step(story.backups.len() - 1);
        }

        let clean = story.backups.clone();
        story.back_up(30 * GIB);
        for step in 0..seed % 50 {
            let before = story.places();
            story.step(clean.len() - 1);
            for (before, after) in before.iter().zip(story.places()) {
                let is_kept = needed(&clean, before).iter().all(|id| after.contains_key(id));
                assert!(is_kept, "seed {seed}, step {step}: {clean:?}, {before:?}, {after:?}");
            }
        }

        let [fabric, target] = story.places();
        story.recover(needed(&clean, &fabric)[0]);
        for id in fabric.keys().chain(target.keys()) {
            let is_suspect = story.guest.w.state.verdict(id).is_suspect();
            assert!(!is_suspect || !clean.contains(id), "seed {seed}: {id} is clean");
            let is_changed = !clean.contains(id) && fabric.contains_key(id);
            assert!(is_suspect || !is_changed, "seed {seed}: {id} has the change");
        }
    }
}

#[test]
fn a_damaged_last_clean_point_is_held_and_the_one_before_it_is_compared_and_kept() {
    let mut guest = Guest::after_usual_days(10);
    let [intact, damaged] = [guest.back_up(GIB, 0), guest.back_up(GIB, 0)];
    guest.w.apply(Change::Damage { node: "s1".into(), points: vec![(damaged, 1)] });
    guest.commit_pending(30 * GIB, 30 * GIB, |_| None);
    assert_eq!(guest.compares_with(), Some(intact));

    guest.end_assessment(None);
    for _ in 0..4 {
        guest.back_up_unassessed(GIB);
    }
    let state = &guest.w.state;
    assert_eq!(guest.held(), Some(damaged));
    assert!(alarms(state)[0].what.contains(&intact.to_string()));
    let for_standby = wanted_point(state, &guest.vm, &Default::default());
    assert_eq!(for_standby.map(|point| point.id), Some(intact));
}

#[test]
fn the_next_intact_backup_is_compared_in_the_place_of_a_damaged_one() {
    let mut guest = Guest::after_usual_days(10);
    let points = [20 * GIB, GIB, GIB].map(|bytes| guest.back_up_unassessed(bytes));

    for (damaged, compared) in [(0, 0), (1, 1), (2, 2), (3, 0)] {
        let report = points[..damaged].iter().map(|id| (*id, 1)).collect();
        guest.w.apply(Change::Damage { node: "s1".into(), points: report });
        let point = point_to_compare(&guest.w.state, &guest.vm).expect("pending");
        assert_eq!(point.id, points[compared], "{damaged} are damaged");
    }
}

#[test]
fn nothing_from_before_an_alarm_expires_although_no_damage_is_known() {
    let mut story = Story::new(0);
    let clean = [(); 2].map(|()| story.guest.back_up(GIB, 0));
    for point in clean {
        store_copy(&mut story.guest.w, story.target, point);
    }
    let encrypted = story.guest.back_up(GIB, 30 * GIB);
    for _ in 0..4 {
        story.guest.back_up(GIB, 0);
    }

    let repository = story.repository().clone();
    let state = &story.guest.w.state;
    assert!(state.points.contains_key(&clean[0]) && !state.points.contains_key(&encrypted));
    assert_eq!(state.last_clean_copies(&repository).get(&clean[0]), Some(&CleanReason::Fallback));

    story.delete_point(clean[0]);
    assert!(!story.guest.w.state.points.contains_key(&clean[0]), "an operator may delete it");
}

#[test]
fn an_attack_behind_a_check_that_damage_blocks_raises_its_alarm() {
    let mut guest = Guest::after_usual_days(10);
    let vm = guest.vm.clone();
    let points = guest.w.state.points.values().map(|point| (point.id, 1)).collect();
    guest.w.apply(Change::Damage { node: "s1".into(), points });
    let [blocked, clean, _] = [20 * GIB, GIB, 20 * GIB].map(|new| guest.back_up_unassessed(new));
    let reason = "a chunk is lost".to_owned();
    guest.w.apply(Change::AssessmentFailed { vm: vm.clone(), point: blocked, reason });

    let mut lookahead = lookahead::Lookahead::default();
    for _ in 0..3 {
        let outage = lookahead.advance(&guest.w.state, &vm, |_, _| Some(Answer::unknown("down")));
        assert_eq!(outage, None);
    }
    let files = FileChanges { encrypted_bytes: 20 * GIB, ..Default::default() };
    let alarm = lookahead.advance(&guest.w.state, &vm, |_, _| Some(Answer::Yes(files)));
    guest.w.apply(alarm.expect("an outage skips no backup"));
    assert_eq!((guest.held(), guest.w.state.unassessed_point(&vm)), (Some(clean), Some(blocked)));

    // After a repair, the checks end in their order.
    guest.w.apply(Change::Damage { node: "s1".into(), points: Vec::new() });
    for _ in 0..3 {
        guest.end_assessment(Some(FileChanges::default()));
    }
    let rise = guest.w.state.changes.histories[&vm].rise;
    assert_eq!((guest.held(), rise.map(|rise| rise.after)), (Some(clean), Some(clean)));
}
