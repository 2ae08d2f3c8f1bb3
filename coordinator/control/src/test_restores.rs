//! Starts the test restores that show that VMs can be restored.
//!
//! `due` chooses the VMs and their hosts. Each host is then asked for its free space, and the planner
//! of [`crate::restores`] makes the job, as it does for an operator.

pub mod due;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_postgres::RecoveryPlan;
use outrider_proto::model::HostFeature;
use outrider_proto::rpc::{self, agent_down};
use outrider_proto::workload::WorkloadAction;
use outrider_state::jobs::{BootCheck, NewJob, RestoreKind, RestoreOptions};
use outrider_state::points::Point;
use outrider_state::points::test_restores::TestRestore;
use outrider_state::{Change, State};

use self::due::DueTestRestore;
use crate::action::Action;
use crate::context::Context;
use crate::protection::ProtectionOverview;
use crate::restores::{self, HostFacts, PlanInputs, RestoreIntent, RestoreSpec};
use crate::schedule::LeaderFacts;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// After this time, a test is planned without the free space of its host. The agent checks that, too.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The runner numbers the questions of operators from 1.
const QUESTION_NUMBER: u64 = 0;
/// How long a VM may take to boot. The result is not urgent, and the host may be busy.
const BOOT_TIMEOUT_MS: u64 = 10 * 60 * 1000;

#[derive(Debug, Default)]
pub(crate) struct TestRestoreController {
    last_check: Option<Duration>,
    /// By host, for the tests that are due.
    inquiries: BTreeMap<String, SpaceInquiry>,
}

/// A question for the free space of a host.
#[derive(Debug)]
struct SpaceInquiry {
    asked: Duration,
    answer: Option<rpc::RoomAnswer>,
}

impl TestRestoreController {
    /// Asks for the protection of all VMs at intervals, if some group has test restores.
    pub(crate) fn check(&mut self, cx: &Context<'_>) -> Vec<Action> {
        if self.last_check.is_some_and(|last| cx.now.since(last) < CHECK_INTERVAL) {
            return Vec::new();
        }
        self.last_check = Some(cx.now.monotonic);
        let is_enabled = cx.state.groups.values().any(|group| group.policy.test_restore.is_some());
        if is_enabled { vec![Action::JudgeProtection] } else { Vec::new() }
    }

    /// Creates the jobs of the test restores that are due, once their hosts have answered.
    pub(crate) fn start(
        &mut self,
        overview: &ProtectionOverview,
        live: &LeaderFacts,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        let mut earlier_inquiries = std::mem::take(&mut self.inquiries);
        let mut actions = Vec::new();

        for test in due::due(cx.state, overview, live, cx.now.unix_ms) {
            let Some(intent) = intent_of(&test, cx.state, live) else { continue };
            let needs_space = !only_reads(cx.state, &intent.point, &test.host);

            match earlier_inquiries.remove(&test.host) {
                None if needs_space => actions.push(self.ask(&test, cx)),
                Some(inquiry)
                    if inquiry.answer.is_none() && cx.now.since(inquiry.asked) < ANSWER_TIMEOUT =>
                {
                    self.inquiries.insert(test.host, inquiry);
                }
                inquiry => {
                    let answer = inquiry.and_then(|inquiry| inquiry.answer);
                    actions.extend(plan_job(&test, intent, answer, live, cx).map(Action::propose));
                }
            }
        }
        actions
    }

    fn ask(&mut self, test: &DueTestRestore, cx: &Context<'_>) -> Action {
        let mut question = rpc::RoomQuestion { number: QUESTION_NUMBER, ..Default::default() };
        if !test.folder.is_empty() {
            question.folders.push(test.folder.clone());
        }

        let inquiry = SpaceInquiry { asked: cx.now.monotonic, answer: None };
        self.inquiries.insert(test.host.clone(), inquiry);
        Action::to_agent(&test.host, agent_down::What::Room(question))
    }

    /// Takes a host's answer. The next round then starts its test.
    pub(crate) fn answered(&mut self, host: &str, answer: rpc::RoomAnswer) -> Vec<Action> {
        let inquiry = self.inquiries.get_mut(host).filter(|_| answer.number == QUESTION_NUMBER);
        let Some(inquiry) = inquiry else { return Vec::new() };

        inquiry.answer = Some(answer);
        self.last_check = None;
        vec![Action::Wake]
    }
}

fn intent_of(test: &DueTestRestore, state: &State, live: &LeaderFacts) -> Option<RestoreIntent> {
    // The VM's own host is the planner's default, and does not count as an operator's choice.
    let is_own_host = state.vms.get(&test.vm)?.host.as_ref() == Some(&test.host);
    let spec = RestoreSpec {
        kind: RestoreKind::Test(TestRestore::default()),
        hosts: if is_own_host { Vec::new() } else { vec![test.host.clone()] },
        folder: test.folder.clone(),
        options: test_options(test.boot),
        ..RestoreSpec::plain()
    };

    Some(RestoreIntent::new(state, live, state.points.get(&test.point)?, spec))
}

/// Nobody reads this plan, so a test with an obstacle gets its job, too. That fails on the host, and
/// raises the alarm.
fn plan_job(
    test: &DueTestRestore,
    intent: RestoreIntent,
    answer: Option<rpc::RoomAnswer>,
    live: &LeaderFacts,
    cx: &Context<'_>,
) -> Option<Change> {
    let state = cx.state;
    let rooms = BTreeMap::from_iter(answer.map(|answer| (test.host.clone(), answer)));
    let facts = &HostFacts { rooms, ..HostFacts::default() };
    let inputs = PlanInputs { state, live, facts, scope: &BTreeSet::new(), now_ms: cx.now.unix_ms };

    let planned = restores::plan(inputs, &[intent], 0).vms.pop()?;
    let job = NewJob { group: Some(test.group), ..planned.job(None, cx.ids)? };

    tracing::info!(vm = %test.vm, point = %test.point, host = test.host, "test restore started");
    Some(Change::CreateJob(Box::new(job)))
}

/// Whether a test restore on this host only reads the point, because the host makes no VM of it.
pub fn only_reads(state: &State, point: &Point, host: &str) -> bool {
    let assembles =
        state.hosts.get(host).is_some_and(|host| host.supports(HostFeature::MachineRestore));
    let makes_vm = point.workload_kind().supports(WorkloadAction::BootTest)
        || assembles && point.vm_obstacle().is_none();
    !makes_vm
}

/// What PostgreSQL recovers in a test restore, if the point is a base backup of a database.
pub fn recovery_plan(state: &State, point: &Point) -> Option<RecoveryPlan> {
    state.database_of(&state.log_key(&point.vm)?, |_| true).plan_test(point.id)
}

/// A test VM has no network, and is started only if it has to boot.
pub fn test_options(has_to_boot: bool) -> RestoreOptions {
    let check = BootCheck { timeout_ms: BOOT_TIMEOUT_MS, ..BootCheck::default() };

    RestoreOptions {
        disconnect: true,
        discard_saved_state: true,
        boot_check: has_to_boot.then_some(check),
        ..RestoreOptions::default()
    }
}
