//! Compares the state with a model on random histories. The model is a tree of all points that ever
//! existed. It remembers every scan, and walks from parent to parent to answer a question.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;

use super::*;

/// The rule with a tool's name matches it. Rule set `n` has the rules of the tools `n` and 2.
const TOOLS: [&str; 3] = ["a", "b", "c"];
const RULE_SETS: [&str; 2] = ["first", "second"];

#[derive(Debug, Clone)]
enum Step {
    BackUp,
    /// The tool arrives, or leaves.
    Toggle(usize),
    Scan {
        point: Index,
        rules: usize,
        is_unread: bool,
    },
    ScanAll {
        rules: usize,
    },
    Mark(Index, Option<MarkKind>),
    Dismiss(usize),
    Reopen(usize),
    RollBack(Index),
    Damage(Index),
    Expire(Index),
}

fn step() -> impl Strategy<Value = Step> {
    let point = any::<Index>;
    let kinds = vec![Some(MarkKind::Suspect), Some(MarkKind::Clean), Some(MarkKind::Clean), None];

    prop_oneof![
        10 => Just(Step::BackUp),
        2 => (0..3_usize).prop_map(Step::Toggle),
        6 => (point(), 0..2_usize, prop::bool::weighted(0.15))
            .prop_map(|(point, rules, is_unread)| Step::Scan { point, rules, is_unread }),
        1 => (0..2_usize).prop_map(|rules| Step::ScanAll { rules }),
        2 => (point(), prop::sample::select(kinds)).prop_map(|(at, kind)| Step::Mark(at, kind)),
        1 => (0..3_usize).prop_map(Step::Dismiss),
        1 => (0..3_usize).prop_map(Step::Reopen),
        2 => point().prop_map(Step::RollBack),
        1 => point().prop_map(Step::Damage),
        4 => point().prop_map(Step::Expire),
    ]
}

#[derive(Debug)]
struct ModelPoint {
    id: PointId,
    parent: Option<usize>,
    tools: BTreeSet<usize>,
    is_listed: bool,
    is_damaged: bool,
    /// Whether the last scan with each rule set has read everything.
    scans: BTreeMap<usize, bool>,
    /// With the number of its step.
    mark: Option<(MarkKind, usize)>,
}

#[derive(Debug, Default)]
struct ModelFinding {
    sightings: BTreeSet<usize>,
    rule_sets: BTreeSet<usize>,
    is_dismissed: bool,
    known_since: usize,
}

#[derive(Debug, Default)]
struct Model {
    points: Vec<ModelPoint>,
    findings: BTreeMap<usize, ModelFinding>,
    /// The point that the disks continue, and the tools on them.
    head: Option<usize>,
    tools: BTreeSet<usize>,
    steps: usize,
}

impl Model {
    /// A point and its ancestors, the newest first.
    fn line(&self, point: Option<usize>) -> Vec<usize> {
        std::iter::successors(point, |point| self.points[*point].parent).collect()
    }

    fn is_vouched_for(&self, point: usize) -> bool {
        matches!(self.points[point].mark, Some((MarkKind::Clean, _)))
    }

    /// Walks back from a point, until it meets a source or a clean mark that has considered it.
    fn descends(&self, point: Option<usize>, sources: &BTreeSet<usize>, since: usize) -> bool {
        for ancestor in self.line(point) {
            if sources.contains(&ancestor) {
                return true;
            }

            let is_refuted = sources.iter().any(|own| self.line(Some(*own)).contains(&ancestor));
            if let Some((MarkKind::Clean, step)) = self.points[ancestor].mark
                && step > since
                && !is_refuted
            {
                return false;
            }
        }
        false
    }

    fn open_findings(&self) -> impl Iterator<Item = &ModelFinding> {
        self.findings.values().filter(|finding| !finding.is_dismissed)
    }

    fn findings_before(&self, point: Option<usize>) -> Vec<&ModelFinding> {
        let open = self.open_findings();

        open.filter(|own| self.descends(point, &own.sightings, own.known_since)).collect()
    }

    fn suspect_marks(&self) -> impl Iterator<Item = (usize, usize)> {
        self.points.iter().enumerate().filter_map(|(at, point)| match point.mark {
            Some((MarkKind::Suspect, step)) => Some((at, step)),
            _ => None,
        })
    }

    fn is_tainted(&self, point: Option<usize>) -> bool {
        !self.findings_before(point).is_empty()
            || self.suspect_marks().any(|(at, step)| self.descends(point, &[at].into(), step))
    }

    fn has_read_for(&self, point: usize, finding: &ModelFinding) -> bool {
        finding.rule_sets.iter().any(|rules| self.points[point].scans.get(rules) == Some(&true))
    }

    /// The untainted points that precede the step from clean to tainted data.
    fn points_to_keep(&self) -> BTreeSet<usize> {
        let mut kept = BTreeSet::new();
        for (at, point) in self.points.iter().enumerate() {
            if self.is_tainted(Some(at)) && !self.is_tainted(point.parent) {
                let ancestors = self.line(point.parent).into_iter();
                kept.extend(ancestors.filter(|ancestor| !self.is_tainted(Some(*ancestor))));
            }
        }
        kept
    }

    fn listed(&self, index: Index) -> Option<usize> {
        let listed = Vec::from_iter((0..self.points.len()).filter(|at| self.points[*at].is_listed));

        (!listed.is_empty()).then(|| *index.get(&listed))
    }

    fn take(&mut self, scene: &mut Scene, step: &Step) {
        self.steps += 1;

        match *step {
            Step::BackUp => {
                self.points.push(ModelPoint {
                    id: scene.back_up(),
                    parent: self.head,
                    tools: self.tools.clone(),
                    is_listed: true,
                    is_damaged: false,
                    scans: BTreeMap::new(),
                    mark: None,
                });
                self.head = Some(self.points.len() - 1);
            }
            Step::Toggle(tool) => self.tools = &self.tools ^ &[tool].into(),
            Step::Scan { point, rules, is_unread } => {
                let Some(at) = self.listed(point) else { return };
                self.scan(scene, at, rules, is_unread);
            }
            Step::ScanAll { rules } => {
                for at in 0..self.points.len() {
                    if self.points[at].is_listed {
                        self.scan(scene, at, rules, false);
                    }
                }
            }
            Step::Mark(point, kind) => {
                let Some(at) = self.listed(point) else { return };
                scene.world.mark(self.points[at].id, kind);
                self.points[at].mark = kind.map(|kind| (kind, self.steps));
            }
            Step::Dismiss(tool) => {
                scene.dismiss_rule(TOOLS[tool]);
                self.findings.entry(tool).and_modify(|finding| finding.is_dismissed = true);
            }
            Step::Reopen(tool) => {
                let findings = scene.of_rule(TOOLS[tool]);
                scene.world.change_findings(FindingChange::Reopen { findings });
                if let Some(finding) = self.findings.get_mut(&tool).filter(|own| own.is_dismissed) {
                    finding.is_dismissed = false;
                    finding.known_since = self.steps;
                }
            }
            Step::RollBack(point) => {
                let Some(at) = self.listed(point) else { return };
                scene.restore(self.points[at].id);
                self.head = Some(at);
                self.tools = self.points[at].tools.clone();
            }
            Step::Damage(point) => {
                let Some(at) = self.listed(point) else { return };
                self.points[at].is_damaged ^= true;
                let damaged = self.points.iter().filter(|point| point.is_damaged);
                let points = damaged.map(|point| (point.id, 1)).collect();
                scene.world.apply(Change::Damage { node: "s1".into(), points });
            }
            Step::Expire(point) => {
                let Some(at) = self.listed(point) else { return };
                let must_stay = self.points_to_keep().contains(&at);
                self.points[at].is_listed = !scene.expire(self.points[at].id);
                assert!(self.points[at].is_listed || !must_stay, "point {at} has expired");
            }
        }
    }

    fn scan(&mut self, scene: &mut Scene, at: usize, rules: usize, is_unread: bool) {
        let point = &mut self.points[at];
        point.scans.insert(rules, !is_unread);
        if is_unread {
            return scene.world.record_scan(RULE_SETS[rules], scan_without(point.id, ""));
        }

        let mut matches = Vec::new();
        for &tool in point.tools.iter().filter(|tool| [rules, 2].contains(*tool)) {
            let new = || ModelFinding { known_since: self.steps, ..ModelFinding::default() };
            let finding = self.findings.entry(tool).or_insert_with(new);
            finding.sightings.insert(at);
            finding.rule_sets.insert(rules);
            matches.push(file_match(TOOLS[tool], TOOLS[tool]));
        }
        scene.world.record_scan(RULE_SETS[rules], point_scan(point.id, matches));
    }

    fn check_points(&self, scene: &Scene) {
        let state = scene.state();
        let kept_copies = scene.kept_copies();
        let has_cause = self.open_findings().count() + self.suspect_marks().count() > 0;
        assert!(has_cause || kept_copies.is_empty());

        let points_to_keep = self.points_to_keep();
        for (at, point) in self.points.iter().enumerate() {
            let must_stay = points_to_keep.contains(&at);
            assert!(kept_copies.contains_key(&point.id) || !must_stay, "copy {at}");

            let Some(listed) = state.points.get(&point.id) else { continue };
            let is_kept = state.last_clean_reason(listed).is_some();
            assert_eq!(state.is_tainted(listed), self.is_tainted(Some(at)), "point {at}");
            assert!(is_kept || !must_stay, "point {at} is not kept");
            assert!(has_cause || !is_kept, "point {at} is kept for nothing");

            let was_seen = self.open_findings().any(|finding| finding.sightings.contains(&at));
            assert!(state.infection_risk(listed).is_some() || !was_seen, "point {at} is no risk");
        }
        assert_eq!(state.infection_of_disks(&scene.vm).is_some(), self.is_tainted(self.head));
    }

    fn check_last_clean(&self, scene: &Scene) {
        let mut candidates = self.line(self.head);
        candidates.retain(|at| {
            let point = &self.points[*at];
            point.is_listed && !point.is_damaged && !self.is_tainted(Some(*at))
        });
        let is_proven = |at: &usize| {
            self.is_vouched_for(*at)
                || self.points[*at].scans.values().any(|has_read_all| *has_read_all)
                    && self.open_findings().all(|finding| self.has_read_for(*at, finding))
        };
        let required = if self.is_tainted(self.head) {
            candidates.first().filter(|at| is_proven(at))
        } else {
            candidates.iter().find(|at| is_proven(at))
        };

        let Ok(id) = scene.last_clean() else {
            return assert_eq!(required, None, "it is refused, but known");
        };
        let at = self.points.iter().position(|point| point.id == id).expect("a point");
        assert!(candidates.contains(&at), "{at} is not among {candidates:?}");
        assert!(required.is_none_or(|required| at >= *required), "{at} is before {required:?}");

        if !self.is_vouched_for(at) {
            assert!(!self.is_tainted(self.head) || candidates[0] == at, "{at} loses data");
            let has_evidence = self.points[at].scans.values().any(|has_read_all| *has_read_all);
            assert!(has_evidence || self.is_tainted(self.head) || self.suspect_marks().count() > 0);
            for finding in self.findings_before(self.head) {
                assert!(self.has_read_for(at, finding), "{at} was not read for {finding:?}");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 400,
        rng_seed: RngSeed::Fixed(114),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_last_clean_point_and_retention_agree_with_a_model(
        steps in prop::collection::vec(step(), 1..45),
    ) {
        let mut scene = Scene::new();
        let mut model = Model::default();

        for step in &steps {
            model.take(&mut scene, step);
            model.check_points(&scene);
            model.check_last_clean(&scene);
        }
    }
}
