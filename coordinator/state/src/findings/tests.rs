mod oracle;

use outrider_proto::ids::{ChunkId, CleanupTaskId, TargetId};
use outrider_proto::scan::{PointScan, UnreadPart};

use super::testing::{file_match, guest_path, point_scan, rule_set};
use super::*;
use crate::Change;
use crate::jobs::{AttemptReport, Restore, Work};
use crate::offsite::{CopyUpdate, TargetChange, TargetSettings};
use crate::points::choice::DoubtReason;
use crate::points::last_clean::CleanReason;
use crate::retention::{DeleteMode, RetentionChange};
use crate::testing::{World, add_target, attempt, sighting, store_copy};

const TOOL: &str = "/Temp/tool";

/// One VM, and a target that gets a copy of each point.
struct Scene {
    world: World,
    vm: VmKey,
    target: TargetId,
}

impl Scene {
    fn new() -> Self {
        let mut world = World::new();
        let vm = world.vm(1, "hv1");
        let target = add_target(&mut world, TargetSettings::default());

        Self { world, vm, target }
    }

    fn state(&self) -> &State {
        &self.world.state
    }

    fn point(&self, id: PointId) -> &Point {
        self.state().points.get(&id).expect("listed")
    }

    fn back_up(&mut self) -> PointId {
        let (job, epoch) = self.world.leased(&self.vm, "hv1");
        let Outcome::Committed(id) = self.world.commit(job, epoch) else { panic!("it commits") };
        self.world.finish(job, epoch, true, None);
        self.world.apply(Change::SourcesClosed { job, epoch });

        store_copy(&mut self.world, self.target, id);
        id
    }

    /// Scanned points, of which those have the tool that are true.
    fn scanned<const N: usize>(&mut self, days: [bool; N]) -> [PointId; N] {
        days.map(|has_tool| {
            let id = self.back_up();
            self.world.scan_finding(id, if has_tool { &[TOOL] } else { &[] });
            id
        })
    }

    fn restore(&mut self, point: PointId) {
        let mut restore = Restore::copy(point, ChunkId([3; 32]), "hv1".into(), "vm1".into());
        restore.options.overwrite = true;
        restore.options.keep_guid = true;
        let job = self.world.create(&self.vm, Work::Restore(restore.into())).expect("created");

        let restored_vm = Some(self.vm.clone());
        let report =
            AttemptReport { data_safe: true, host_clean: true, restored_vm, ..Default::default() };
        attempt(&mut self.world, job, report, None);
    }

    /// Whether retention could take the point.
    fn expire(&mut self, id: PointId) -> bool {
        let delete = RetentionChange::Delete {
            points: vec![(id, CleanupTaskId::random())],
            by: "retention".into(),
            why: String::new(),
            mode: DeleteMode::Expired,
        };
        self.world.apply(Change::Retention(delete.into()));

        let has_expired = !self.state().points.contains_key(&id);
        if has_expired {
            let removed = RetentionChange::Removed { points: vec![id] };
            self.world.apply(Change::Retention(removed.into()));
        }
        has_expired
    }

    fn dismiss_rule(&mut self, rule: &str) {
        let findings = self.of_rule(rule);
        let (by, reason) = ("ann".to_owned(), "ours".to_owned());

        self.world.change_findings(FindingChange::Dismiss { findings, by, reason });
    }

    fn of_rule(&self, rule: &str) -> FindingSelection {
        let revision = self.state().findings.revision();

        FindingSelection::OfRule { rule: rule.into(), vm: None, revision }
    }

    fn last_clean(&self) -> Result<PointId, String> {
        let clean = self.state().last_clean_point(&self.vm, u64::MAX);

        clean.map(|clean| clean.point.id).map_err(|unknown| unknown.to_string())
    }

    fn assert_unknown(&self, words: &str) {
        let refusal = self.last_clean().expect_err("it is unknown");
        assert!(refusal.contains(words), "{refusal}");
    }

    fn open_count(&self) -> usize {
        self.state().open_findings().count()
    }

    fn kept_copies(&self) -> std::collections::BTreeMap<PointId, CleanReason> {
        let target = &self.state().offsite.targets[&self.target];

        self.state().last_clean_copies(&target.repositories[""])
    }

    /// Writes the notes that the target lacks, and returns what all of them say about findings.
    fn write_notes<const N: usize>(&mut self, points: [PointId; N]) -> [Option<ScanVerdict>; N] {
        let target = &self.state().offsite.targets[&self.target];
        let notes = self.state().missing_notes(target, &target.repositories[""], self.world.now);
        self.update(CopyUpdate::Noted(notes));

        let notes = &self.state().offsite.targets[&self.target].repositories[""].notes;
        points.map(|id| {
            let verdict = &notes.get(&id)?.verdict;
            assert_eq!(verdict.is_suspect(), verdict.scan == Some(ScanVerdict::Tainted));
            verdict.scan
        })
    }

    fn update(&mut self, update: CopyUpdate) {
        self.world
            .apply(TargetChange::Update { repository: String::new(), update }.of(self.target));
    }
}

/// A clean scan that could not read a place. An empty path is a volume.
fn scan_without(point: PointId, path: &str) -> PointScan {
    let mut scan = point_scan(point, Vec::new());
    let place = guest_path(path);
    scan.unread.push(UnreadPart { place, reason: "it is encrypted".into(), is_unfinished: false });
    scan.coverage.unread_volumes = u64::from(path.is_empty());
    scan.coverage.unread_files = u64::from(!path.is_empty());
    scan
}

#[test]
fn a_name_means_no_point_after_a_finding_although_its_file_is_gone() {
    let mut scene = Scene::new();
    let points = scene.scanned([false, false, true, true, false]);
    let unscanned = scene.back_up();

    let infections = points.map(|id| scene.state().infection(scene.point(id)));
    let (has, follows) = (Some(Infection::Infected), Some(Infection::Follows));
    assert_eq!(infections, [None, None, has, has, follows]);
    assert_eq!(scene.state().infection(scene.point(unscanned)), Some(Infection::Presumed));
    assert_eq!(scene.last_clean(), Ok(points[1]));

    let choice = scene.state().choose_point(&scene.vm, u64::MAX).expect("it has points");
    let doubt = choice.doubt.expect("in doubt");
    assert!(matches!(doubt.reason, DoubtReason::Finding(_)));
    assert_eq!(doubt.earlier.map(|earlier| earlier.id), Some(points[1]));

    scene.restore(points[1]);
    let next = scene.back_up();
    assert_eq!(scene.state().infection(scene.point(next)), None);
    assert_eq!(scene.last_clean(), Ok(points[1]), "the new point is not scanned");
}

#[test]
fn the_last_clean_point_is_unknown_until_the_place_of_the_finding_was_read_there() {
    let mut scene = Scene::new();
    let [before, infected] = [(); 2].map(|()| scene.back_up());
    scene.assert_unknown("no scan has found");

    scene.world.scan_finding(infected, &[TOOL]);
    scene.world.record_scan("others", point_scan(before, Vec::new()));
    scene.assert_unknown("not scanned with the rules \"tools\"");

    for (unread, words) in [("", "a volume"), ("/temp", "the place"), (TOOL, "the place")] {
        scene.world.record_scan("tools", scan_without(before, unread));
        scene.assert_unknown(words);
    }

    scene.world.record_scan("tools", scan_without(before, "/Temporary"));
    let clean = scene.state().last_clean_point(&scene.vm, u64::MAX).expect("known");
    let names_path = |shown| clean.notes(scene.state(), shown).concat().contains("/Temporary");
    assert_eq!([true, false].map(names_path), [true, false]);

    let mut many_unread = scan_without(before, "/Temporary");
    many_unread.coverage.unread_files = 101;
    scene.world.record_scan("tools", many_unread);
    scene.assert_unknown("the place");

    scene.world.mark(before, Some(MarkKind::Clean));
    assert_eq!(scene.last_clean(), Ok(before));
    scene.world.scan_finding(before, &[TOOL]);
    scene.assert_unknown("no intact one precedes");
}

#[test]
fn a_dismissal_holds_for_the_same_file_and_content_and_for_no_other() {
    let mut scene = Scene::new();
    scene.scanned([false, true]);
    scene.dismiss_rule("tool");
    let [same] = scene.scanned([true]);
    assert_eq!((scene.open_count(), scene.last_clean()), (0, Ok(same)));

    let seen_by_operator = scene.of_rule("tool");
    let changed = scene.back_up();
    let mut other_content = file_match("tool", TOOL);
    other_content.sha256 = "cd".into();
    scene.world.record_scan("tools", point_scan(changed, vec![other_content]));
    let (by, reason) = (String::new(), String::new());
    scene.world.change_findings(FindingChange::Dismiss { findings: seen_by_operator, by, reason });
    assert_eq!((scene.open_count(), scene.last_clean()), (1, Ok(same)));

    scene.world.change_findings(FindingChange::Reopen { findings: scene.of_rule("tool") });
    assert_eq!(scene.open_count(), 2);
}

#[test]
fn a_baseline_is_the_exact_scan_also_with_dismissed_matches() {
    let mut scene = Scene::new();
    let [first, second] = [(); 2].map(|()| scene.back_up());
    let mut scan = scan_without(first, "/Secret");
    scan.matches = vec![file_match("b", "/z"), file_match("a", "/y")];
    scan.match_count = 2;
    scene.world.record_scan("tools", scan.clone());
    scene.dismiss_rule("a");

    let baseline = |scene: &Scene, rules: &str| {
        scene.state().scan_baseline(scene.point(second), &rule_set(rules).digest)
    };
    assert_eq!([baseline(&scene, "tools"), baseline(&scene, "others")], [Some(scan), None]);

    scene.world.scan_finding(first, &[&"/long".repeat(1000)]);
    assert_eq!(baseline(&scene, "tools"), None, "the path was shortened");
}

#[test]
fn a_rule_that_matches_every_file_fills_no_state_and_hides_no_other_rule() {
    let mut scene = Scene::new();
    for day in 0..5 {
        let point = scene.back_up();
        let paths = (0..1000).map(|number| format!("/{day}/{number}"));
        let mut scan = point_scan(point, paths.map(|path| file_match("any", &path)).collect());
        scan.match_count = 1_000_000;
        scan.unlisted_rules = vec!["any".into()];
        if day == 4 {
            scan.matches.push(file_match("tool", TOOL));
        }
        scene.world.record_scan("tools", scan);
    }
    assert_eq!(scene.open_count(), 2001);
    assert!(serde_json::to_vec(&scene.state().findings).expect("JSON").len() < 2 << 20);

    scene.dismiss_rule("any");
    let open = scene.state().open_findings().map(|(_, finding)| finding.file.clone());
    assert_eq!(Vec::from_iter(open), [Some(guest_path(TOOL))]);

    let next = scene.back_up();
    scene.world.record_scan("tools", point_scan(next, vec![file_match("any", "/new")]));
    assert!(scene.state().findings_in(scene.point(next))[0].is_open());
}

#[test]
fn findings_follow_their_points_to_an_heir_and_outlive_them_in_any_state() {
    let mut scene = Scene::new();
    let [clean, infected, later, _, _] = scene.scanned([false, true, false, false, false]);
    let without_findings = State { findings: Findings::default(), ..scene.state().clone() };
    assert!(scene.expire(infected) && !scene.expire(clean));
    assert_eq!(scene.state().scan_results(&infected), []);

    let json = serde_json::to_vec(scene.state()).expect("JSON");
    let stored: State = serde_json::from_slice(&json).expect("a state");
    assert_eq!(stored.findings, scene.state().findings);
    let mut merged = without_findings;
    merged.merge(stored);
    assert_eq!(merged.infection(scene.point(later)), Some(Infection::Follows));

    let heir = scene.world.vm(2, "hv1");
    scene.world.apply(Change::VmSeen(sighting(&heir, "vm1").into()));
    scene.world.apply(Change::VmGone { vm: scene.vm.clone() });
    let inherit = Change::InheritVm { vm: heir.clone(), from: scene.vm.clone() };
    assert_eq!(scene.world.apply(inherit), Outcome::Done);
    scene.vm = heir;

    assert_eq!(scene.last_clean(), Ok(clean));
    assert_eq!(Vec::from_iter(scene.state().exposed_vms()), [&scene.vm]);
    assert!(!scene.expire(clean));
}

#[test]
fn notes_call_tainted_copies_suspect_and_name_the_last_clean_one_until_a_dismissal() {
    let mut scene = Scene::new();
    scene.update(CopyUpdate::Listed);
    let points = scene.scanned([false, false, true, false, false]);
    assert!(scene.expire(points[2]));

    let (tainted, clean) = (Some(ScanVerdict::Tainted), Some(ScanVerdict::LastClean));
    assert_eq!(scene.write_notes(points), [None, clean, tainted, tainted, tainted]);
    let kept = [(points[0], CleanReason::Fallback), (points[1], CleanReason::Finding)];
    assert_eq!(scene.kept_copies(), kept.into());

    scene.update(CopyUpdate::Damaged(vec![points[1]]));
    assert_eq!(scene.write_notes(points)[..2], [clean, None]);

    scene.dismiss_rule("tool");
    assert_eq!(scene.write_notes(points), [None; 5]);
    assert_eq!((scene.state().all_marks().count(), scene.kept_copies().len()), (0, 0));
}

#[test]
fn a_point_that_returns_from_a_target_is_marked_and_proves_no_earlier_one_clean() {
    let mut scene = Scene::new();
    let [before, tainted] = [(); 2].map(|()| scene.back_up());

    scene.world.state.adopt_scan_verdict(tainted, ScanVerdict::Tainted);
    assert_eq!(scene.state().infection(scene.point(tainted)), Some(Infection::Marked));
    scene.assert_unknown("the off-site copies do not say so");

    scene.world.state.adopt_scan_verdict(before, ScanVerdict::LastClean);
    assert_eq!(scene.last_clean(), Ok(before));
}
