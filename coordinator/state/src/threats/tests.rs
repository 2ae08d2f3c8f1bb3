use outrider_proto::ids::CleanupTaskId;

use super::*;
use crate::Change;
use crate::findings::{FindingChange, FindingSelection, MarkKind};
use crate::jobs::AttemptReport;
use crate::points::CommitProposal;
use crate::points::unusual_change::{ChangeAssessment, ChangeHistory, ChangeRise};
use crate::retention::{DeleteMode, RetentionChange};
use crate::testing::{World, attempt, test_restore};

struct Scene {
    world: World,
    vm: VmKey,
}

impl Scene {
    fn new() -> Self {
        let mut scene = Self::before_recording();
        scene.world.apply(Change::RecordThreats);
        scene
    }

    fn before_recording() -> Self {
        let mut world = World::new();
        let vm = world.vm(1, "hv1");
        Self { world, vm }
    }

    fn commit(&mut self, change: Option<ChangeAssessment>) -> PointId {
        let (job, epoch) = self.world.leased(&self.vm, "hv1");
        let taken_ms = self.world.now;
        let proposal = CommitProposal { taken_ms, change, ..self.world.proposal(job, epoch) };
        let Outcome::Committed(point) = self.world.apply(Change::Commit(Box::new(proposal))) else {
            panic!("it commits")
        };

        self.world.finish(job, epoch, true, None);
        self.world.apply(Change::SourcesClosed { job, epoch });
        point
    }

    fn back_up(&mut self) -> PointId {
        self.commit(None)
    }

    fn back_up_encrypted(&mut self, after: PointId) -> PointId {
        let rise = Some(ChangeRise { after, clean_until: None, first_day: 0, excess_bytes: 2 });
        let history = ChangeHistory { rise, ..ChangeHistory::default() };

        self.commit(Some(ChangeAssessment {
            history,
            passed_limit_bytes: Some(1),
            compare_with: None,
        }))
    }

    /// Returns the time at which the test has passed.
    fn test(&mut self, point: PointId) -> Option<u64> {
        let job = self.world.create(&self.vm, test_restore(point, "hv1")).expect("created");
        let report = AttemptReport { data_safe: true, host_clean: true, ..Default::default() };
        attempt(&mut self.world, job, report, None);
        Some(self.world.now)
    }

    fn remove(&mut self, point: PointId) {
        let points = vec![(point, CleanupTaskId::random())];
        let (by, why) = Default::default();
        let delete = RetentionChange::Delete { points, by, why, mode: DeleteMode::EvenLast };

        for change in [delete, RetentionChange::Removed { points: vec![point] }] {
            self.world.apply(Change::Retention(Box::new(change)));
        }
        assert!(self.world.state.stored_point(&point).is_none());
    }

    fn clear(&mut self, expected: bool) {
        self.world.apply(Change::ClearUnusualChange { vm: self.vm.clone(), expected });
    }

    fn dismiss(&mut self, reason: &str) {
        let findings =
            FindingSelection::OfRule { rule: "tool".into(), vm: None, revision: u64::MAX };
        let (by, reason) = ("ann".to_owned(), reason.to_owned());

        self.world.change_findings(FindingChange::Dismiss { findings, by, reason });
    }

    fn proven_ms(&self) -> Option<u64> {
        let proven_ms = self.world.state.proven_restore_ms(&self.vm, u64::MAX);
        assert_eq!(self.world.state.proven_test_ms(&self.vm), proven_ms);
        proven_ms
    }

    fn outcomes(&self) -> Vec<Option<ThreatOutcome>> {
        assert!(!self.world.state.has_unrecorded_threats());

        let threats = self.world.state.threats_of(&self.vm);
        threats.map(|threat| threat.end.clone().map(|(_, outcome)| outcome)).collect()
    }

    fn audited(&self) -> Vec<&str> {
        let entries = self.world.state.audit.before(u64::MAX).map(|(_, entry)| entry);
        let alarms = entries.filter(|entry| entry.category == AuditCategory::Alarm);
        alarms.map(|entry| entry.action.as_str()).collect()
    }
}

#[test]
fn an_unusual_change_is_audited_once_and_its_record_outlasts_the_alarm_and_the_points() {
    for (expected, outcome) in [(true, ThreatOutcome::Expected), (false, ThreatOutcome::Cleared)] {
        let mut scene = Scene::new();
        let clean = scene.back_up();
        let encrypted = scene.back_up_encrypted(clean);
        let later = scene.back_up_encrypted(clean);
        assert_eq!(scene.outcomes(), [None]);
        let began_ms = scene.world.state.threats.vms[&scene.vm][0].began_ms;
        assert_eq!(began_ms, scene.world.state.points.get(&encrypted).expect("a point").taken_ms);

        scene.clear(expected);
        scene.back_up();
        for point in [clean, encrypted, later] {
            scene.remove(point);
        }
        assert_eq!(scene.outcomes(), [Some(outcome)]);
        assert_eq!(scene.audited(), ["detect unusual change"]);
    }
}

#[test]
fn no_number_of_tests_of_encrypted_points_proves_a_restore_until_the_change_is_expected() {
    let mut scene = Scene::new();
    let clean = scene.back_up();
    let clean_test_ms = scene.test(clean);

    let mut last_test_ms = None;
    for _ in 0..20 {
        let encrypted = scene.back_up_encrypted(clean);
        last_test_ms = scene.test(encrypted);
        assert_eq!(scene.proven_ms(), clean_test_ms);
    }

    scene.clear(true);
    assert_eq!(scene.proven_ms(), last_test_ms);
}

#[test]
fn the_proof_of_a_removed_encrypted_point_returns_only_after_a_false_alarm() {
    for expected in [true, false] {
        let mut scene = Scene::new();
        let clean = scene.back_up();
        let encrypted = scene.back_up_encrypted(clean);
        let test_ms = scene.test(encrypted);
        scene.back_up();
        scene.remove(encrypted);
        assert_eq!(scene.proven_ms(), None);

        scene.clear(expected);
        assert_eq!(scene.proven_ms(), test_ms.filter(|_| expected));
    }
}

#[test]
fn a_later_finding_voids_the_proofs_from_its_point_on_until_it_is_dismissed() {
    let mut scene = Scene::new();
    let points = [(); 3].map(|()| scene.back_up());
    let tests_ms = points.map(|point| scene.test(point));

    scene.world.scan_finding(points[1], &["/a", "/b"]);
    scene.world.scan_finding(points[2], &["/a", "/b", "/c"]);
    assert_eq!(scene.proven_ms(), tests_ms[0]);
    assert_eq!(scene.outcomes(), [None]);
    assert_eq!(scene.audited(), ["report finding"]);

    scene.dismiss("our own tool");
    assert_eq!(scene.proven_ms(), tests_ms[2]);
    let dismissed = ThreatOutcome::Dismissed { reason: "our own tool".into() };
    assert_eq!(scene.outcomes(), [Some(dismissed)]);
}

#[test]
fn a_finding_ends_with_a_later_clean_point_and_its_own_points_still_prove_nothing() {
    let mut scene = Scene::new();
    let [_, infected, cleaned] = [(); 3].map(|()| scene.back_up());
    scene.test(infected);
    scene.world.scan_finding(infected, &["/a"]);

    scene.world.mark(cleaned, Some(MarkKind::Clean));
    assert_eq!(scene.outcomes(), [Some(ThreatOutcome::Cleared)]);
    assert_eq!(scene.proven_ms(), None);
    scene.remove(infected);
    assert_eq!(scene.proven_ms(), None);

    let test_ms = scene.test(cleaned);
    assert_eq!(scene.proven_ms(), test_ms);
}

#[test]
fn a_mark_is_a_threat_until_it_is_removed() {
    let mut scene = Scene::new();
    let point = scene.back_up();
    let test_ms = scene.test(point);

    scene.world.mark(point, Some(MarkKind::Suspect));
    assert_eq!((scene.outcomes(), scene.proven_ms()), (vec![None], None));
    scene.world.mark(point, None);
    assert_eq!(scene.outcomes(), [Some(ThreatOutcome::Cleared)]);
    assert_eq!(scene.proven_ms(), test_ms);
}

#[test]
fn earlier_entries_record_nothing_and_their_alarms_and_proofs_count_all_the_same() {
    let mut scene = Scene::before_recording();
    let clean = scene.back_up();
    let encrypted = scene.back_up_encrypted(clean);
    let test_ms = scene.test(encrypted);

    let state = &scene.world.state;
    assert_eq!(state.threats, ThreatHistory::default());
    assert!(state.verifications.proofs.is_empty() && scene.audited().is_empty());
    assert_eq!((state.threats_until(0).vms.len(), scene.proven_ms()), (1, None));

    scene.world.apply(Change::RecordThreats);
    assert_eq!((scene.outcomes(), scene.proven_ms()), (vec![None], None));
    scene.clear(true);
    assert_eq!(scene.proven_ms(), test_ms);
}
