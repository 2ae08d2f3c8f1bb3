//! Pins the steps of each operation for every combination of facts.
//!
//! The logs up to level 13 carry no steps, so these must never change. Before you change a function
//! of `standby::plans`, copy it to `steps`. `recorded_steps.txt` has them as decision trees, without the facts that make no difference.

use std::fmt::Write;
use std::rc::Rc;
use std::sync::Arc;

use outrider_proto::ids::{JobId, PointId, VmKey};
use outrider_proto::rpc::{StandbyOperation as Kind, StandbyPhase};

use crate::State;
use crate::points::ancestry::{Ancestry, LinePosition};
use crate::standby::{Failover, Operation, Standby, Step};
use crate::testing::{World, backed_up, key};

/// The name of a fact, and its values with the way to establish each.
type Fact = (&'static str, &'static [(&'static str, fn(&mut Case))]);

const LEVEL: Fact = (
    "level",
    &[
        ("10", |case| case.set_level(10, "0.3.0")),
        ("11 with a 0.3 agent", |case| case.set_level(11, "0.3.0")),
        ("11", |case| case.set_level(11, "0.4.0")),
        ("12 with a 0.3 agent", |case| case.set_level(12, "0.3.0")),
        ("12", |case| case.set_level(12, "0.5.0")),
        ("13 with a 0.3 agent", |case| case.set_level(13, "0.3.0")),
        ("13", |case| case.set_level(13, "0.6.0")),
    ],
);
const STANDBY: Fact = (
    "standby",
    &[
        ("idle", |_| ()),
        ("verifying", |case| case.standby().to_verify = Some(case.own_point)),
        ("failed over", |case| _ = case.fail_over()),
        ("unannounced", |case| case.fail_over().is_unannounced = true),
        ("permanent", |case| case.fail_over().is_permanent = true),
    ],
);
const PHASE: Fact = (
    "phase",
    &[
        ("ready", |case| case.standby().report.phase = StandbyPhase::Ready.into()),
        ("empty", |case| case.standby().report.phase = StandbyPhase::Empty.into()),
        ("changed", |case| case.standby().report.phase = StandbyPhase::Changed.into()),
    ],
);
const ORIGINAL: Fact = (
    "original",
    &[
        ("intact", |_| ()),
        ("torn", |case| case.standby().overwritten = Some(case.own_point)),
        ("torn and started", |case| {
            case.standby().overwritten = Some(case.own_point);
            case.standby().has_run_overwritten = true;
        }),
    ],
);
const POINTS: Fact = (
    "points",
    &[
        ("own", |_| ()),
        ("deleted", |case| {
            let id = case.own_point;
            case.state().points.remove(&id);
        }),
        ("latest is foreign", |case| {
            case.state().edit_points(&key(1), |point| point.taken_of = Some(key(2)));
        }),
        ("held one is foreign", Case::hold_foreign_point),
    ],
);
const PLACE: Fact = (
    "place",
    &[("own host", |_| ()), ("moved", |case| case.state().vms[&key(2)].host = Some("hv3".into()))],
);
const HOST: Fact =
    ("own host", &[("present", |_| ()), ("removed", |case| _ = case.state().hosts.remove("hv2"))]);
const REBUILT: Fact =
    ("rebuilt", &[("no", |_| ()), ("yes", |case| case.standby().lost_original = Some(key(9)))]);
const FORCE: Fact =
    ("--force", &[("no", |_| ()), ("yes", |case| case.operation.options.force = true)]);
const POINT: Fact =
    ("--point", &[("no", |_| ()), ("yes", |case| case.operation.point = Some(case.own_point))]);
const TO_HOST: Fact =
    ("--to-host", &[("no", |_| ()), ("yes", |case| case.operation.options.to_host = "hv3".into())]);
const SHARED: Fact =
    ("with others", &[("no", |_| ()), ("yes", |case| case.operation.is_shared = true)]);
const RUNNING: Fact = (
    "running",
    &[
        ("automatic update", |case| case.keep_busy(Kind::Update, true)),
        ("test", |case| case.keep_busy(Kind::Test, false)),
        ("automatic removal", |case| case.keep_busy(Kind::Remove, true)),
        ("planned failover", |case| case.keep_busy(Kind::PlannedFailover, false)),
    ],
);
const AUTOMATIC: Fact =
    ("automatic", &[("no", |_| ()), ("yes", |case| case.operation.is_automatic = true)]);
const FAILED_STEP: Fact = (
    "failed step",
    &[
        ("StopOriginal", |case| case.fail_at(Step::StopOriginal)),
        ("BackUpOriginal", |case| case.fail_at(Step::BackUpOriginal)),
        ("Fence", |case| case.fail_at(Step::Fence)),
        ("StopStandby", |case| case.fail_at(Step::StopStandby)),
        ("BackUpStandby", |case| case.fail_at(Step::BackUpStandby)),
        ("RestoreOriginal", |case| case.fail_at(Step::RestoreOriginal)),
        ("WriteBack", |case| case.fail_at(Step::WriteBack)),
        ("Unregister", |case| case.fail_at(Step::Unregister)),
        ("Deactivate", |case| case.fail_at(Step::Deactivate)),
        ("Verify", |case| case.fail_at(Step::Verify)),
        ("Update", |case| case.fail_at(Step::Update)),
        ("Activate", |case| case.fail_at(Step::Activate)),
        ("StartOriginal", |case| case.fail_at(Step::StartOriginal)),
    ],
);

const SWITCHES: [Kind; 4] =
    [Kind::PlannedFailover, Kind::UnplannedFailover, Kind::Failback, Kind::Undo];
const OTHERS: [Kind; 8] = [
    Kind::Update,
    Kind::Verify,
    Kind::Resync,
    Kind::Test,
    Kind::Commit,
    Kind::Remove,
    Kind::Fencing,
    Kind::Unspecified,
];

#[test]
fn the_steps_of_each_operation_are_the_recorded_ones() {
    let mut text = String::new();
    for kind in SWITCHES {
        let mut facts = vec![STANDBY, LEVEL, PHASE, ORIGINAL, POINTS, PLACE, HOST, FORCE, POINT];
        if kind == Kind::Failback {
            facts.push(TO_HOST);
        }
        record(&mut text, &kind.to_string(), kind, &facts, Case::steps);
    }
    for kind in OTHERS {
        let facts = [STANDBY, PHASE, LEVEL, REBUILT, FORCE, POINT, SHARED];
        record(&mut text, &kind.to_string(), kind, &facts, Case::steps);
    }
    for kind in SWITCHES {
        let title = format!("restart after a failed {kind}");
        record(&mut text, &title, kind, &[LEVEL, STANDBY, FAILED_STEP], Case::restart);
    }
    for kind in [Kind::Update, Kind::UnplannedFailover] {
        let title = format!("{kind} of a busy standby");
        record(&mut text, &title, kind, &[LEVEL, RUNNING, AUTOMATIC], Case::steps);
    }

    if text != include_str!("recorded_steps.txt") {
        let path = std::env::temp_dir().join("recorded_steps.txt");
        std::fs::write(&path, text).expect("a temporary file");
        panic!("the steps of stored logs have changed: compare {}", path.display());
    }
}

fn record(text: &mut String, title: &str, kind: Kind, facts: &[Fact], ask: fn(&Case) -> String) {
    text.push_str(title);
    Decision::explore(&Case::new(kind), facts, ask).print(text, 1);
    text.push('\n');
}

/// VM 1 on `hv1` with its standby on `hv2`, which takes over as VM 2.
#[derive(Clone)]
struct Case {
    state: Rc<State>,
    operation: Operation,
    own_point: PointId,
}

impl Case {
    fn new(kind: Kind) -> Self {
        let mut world = World::new();
        let (original, own_point) = backed_up(&mut world, 1, "hv1");
        world.vm(2, "hv2");

        let mut standby = Standby { host: "hv2".into(), ..Standby::default() };
        standby.report.point_id = own_point.to_string();
        world.state.standbys.vms.insert(original, standby);

        let operation = Operation::new(JobId::random(), kind, None);
        Self { state: Rc::new(world.state), operation, own_point }
    }

    fn state(&mut self) -> &mut State {
        Rc::make_mut(&mut self.state)
    }

    fn standby(&mut self) -> &mut Standby {
        &mut self.state().standbys.vms[&key(1)]
    }

    fn set_level(&mut self, level: u32, agent_version: &str) {
        let state = self.state();
        state.members.level = level;
        state.hosts.get_mut("hv1").expect("attached").version = agent_version.into();
    }

    fn fail_over(&mut self) -> &mut Failover {
        self.standby().failover.insert(Failover {
            active: key(2),
            since_ms: 1,
            was_listed: false,
            last_point: None,
            is_restored: false,
            is_permanent: false,
            is_fenced: false,
            is_unannounced: false,
            stopped_ms: None,
        })
    }

    /// The standby gets a point of its own, which follows the original's last one.
    fn hold_foreign_point(&mut self) {
        let path = vec![LinePosition { line: self.own_point, index: 1 }];
        let mut point = self.state.points.get(&self.own_point).expect("listed").clone();
        point.id = PointId::random();
        point.vm = VmKey { realm: "elsewhere".into(), ..key(2) };
        point.ancestry = Some(Arc::new(Ancestry { parent: None, path }));

        self.standby().report.point_id = point.id.to_string();
        self.state().points.insert(point.id, point);
    }

    fn keep_busy(&mut self, kind: Kind, is_automatic: bool) {
        let running = Operation { is_automatic, ..Operation::new(JobId::random(), kind, None) };
        self.standby().report.phase = StandbyPhase::Ready.into();
        self.standby().operation = Some(running);
    }

    fn fail_at(&mut self, step: Step) {
        self.operation.steps = [step].into();
        self.operation.log.stopped_ms = 1;
    }

    fn steps(&self) -> String {
        let mut operation = self.operation.clone();
        match super::plan(&self.state, &key(1), &mut operation) {
            Ok(()) => format!("{:?}", operation.steps),
            Err(crate::Refusal::Standby { why, .. }) => {
                why.split([':', ';', '(']).next().unwrap_or_default().trim().to_owned()
            }
            Err(other) => panic!("{other}"),
        }
    }

    fn restart(&self) -> String {
        let mut case = self.clone();
        case.standby().operation = Some(self.operation.clone());
        case.state().fail_step(&key(1), "it failed", 2);

        let restart = case.standby().operation.take();
        restart.map_or("ends".to_owned(), |operation| format!("{:?}", operation.steps))
    }
}

#[derive(PartialEq)]
enum Decision {
    Answer(String),
    /// A fact, and those of its values that lead to the same answers.
    Question(&'static str, Vec<(Vec<&'static str>, Decision)>),
}

impl Decision {
    fn explore(case: &Case, facts: &[Fact], ask: fn(&Case) -> String) -> Self {
        let Some(((name, values), other_facts)) = facts.split_first() else {
            return Self::Answer(ask(case));
        };

        let mut branches: Vec<(Vec<&str>, Self)> = Vec::new();
        for (value, establish) in *values {
            let mut case = case.clone();
            establish(&mut case);

            let decision = Self::explore(&case, other_facts, ask);
            match branches.iter_mut().find(|(_, known)| *known == decision) {
                Some((same_values, _)) => same_values.push(value),
                None => branches.push((vec![value], decision)),
            }
        }
        if branches.len() == 1 { branches.remove(0).1 } else { Self::Question(name, branches) }
    }

    fn print(&self, text: &mut String, depth: usize) {
        match self {
            Self::Answer(answer) => writeln!(text, " => {answer}").expect("in memory"),
            Self::Question(name, branches) => {
                text.push('\n');
                for (values, decision) in branches {
                    let indent = "  ".repeat(depth);
                    write!(text, "{indent}{name}: {}", values.join(" | ")).expect("in memory");
                    decision.print(text, depth + 1);
                }
            }
        }
    }
}
