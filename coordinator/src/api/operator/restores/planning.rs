//! Asks the hosts for the facts that a plan needs, and runs the planner.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use outrider_control::restores::{
    self, HostFacts, PlanInputs, PlannedVm, RestorePlan, room_questions,
};
use outrider_control::schedule::LeaderFacts;
use outrider_process::runtime::blocking;
use outrider_state::State;
use outrider_state::jobs::RestorePurpose;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;
use tonic::Status;

use super::request::{ResolvedRequest, RestoreCall};
use crate::access::actor;
use crate::api::operator::OperatorService;
use crate::leader::RandomIds;
use crate::leader::restore_previews::PlanNumber;

/// How long a plan waits for the next answer of a host.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// For each host. Its agent works on 16 at a time, and jobs have questions, too.
const MAX_OPEN_QUESTIONS: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PlanUse {
    Preview,
    /// Its jobs are created before the plan is dropped.
    Start,
}

/// A request and its plan.
pub(super) struct Planned {
    pub(super) request: ResolvedRequest,
    pub(super) plan: RestorePlan,
    pub(super) number: PlanNumber,
    /// Makes the next request that adds a VM wait, so that its plan sees the jobs of this one.
    turn: Option<OwnedMutexGuard<()>>,
}

impl Planned {
    pub(super) fn only_vm(&self) -> Result<&PlannedVm, Status> {
        self.plan.vms.first().ok_or_else(|| Status::internal("the plan has lost its VM"))
    }
}

impl OperatorService {
    /// A host that has not answered in time leaves a gap in the facts, which the plan mentions.
    pub(super) async fn plan(
        &self,
        call: RestoreCall,
        plan_use: PlanUse,
        deadline: Instant,
    ) -> Result<Planned, Status> {
        let call = Arc::new(call);
        let number = self.leader.begin_plan();
        let mut facts = HostFacts::default();
        if matches!(*call, RestoreCall::Lookup(_)) {
            return self.plan_with(call, plan_use, facts, number).await;
        }

        let request = call.clone();
        let now_ms = self.now();
        let questions = self.off_thread(move |state, live| {
            Ok(room_questions(state, live, &request.resolve(state, live, now_ms)?.intents))
        });
        let mut questions = questions.await?;
        number.mark(&mut questions);
        facts.rooms = self.leader.free_space(questions, halfway_to(deadline)).await;

        let mut draft = self.plan_with(call.clone(), plan_use, facts.clone(), number).await?;
        if draft.plan.vms.iter().all(|vm| vm.question.is_none()) {
            return Ok(draft);
        }

        // No other request waits for these hosts.
        drop(draft.turn.take());
        self.ask_about_points(&draft, &mut facts, halfway_to(deadline)).await;
        self.plan_with(call, plan_use, facts, number).await
    }

    /// The request is resolved again, because a VM may have returned while the hosts were asked.
    async fn plan_with(
        &self,
        call: Arc<RestoreCall>,
        plan_use: PlanUse,
        facts: HostFacts,
        number: PlanNumber,
    ) -> Result<Planned, Status> {
        let turn = match plan_use {
            PlanUse::Preview => None,
            PlanUse::Start => Some(Arc::clone(&self.leader.starting_restores).lock_owned().await),
        };
        let scope = actor::scope();
        let now_ms = self.leader.member().clock().unix_millis();

        self.off_thread(move |state, live| {
            let request = call.resolve(state, live, now_ms)?;
            let inputs = PlanInputs { state, live, facts: &facts, scope: &scope.0, now_ms };
            let plan = restores::plan(inputs, &request.intents, request.unresolved.len());

            // The state itself refuses a second job that replaces a VM.
            let replaces = |vm: &PlannedVm| matches!(vm.intent.purpose, RestorePurpose::Replace(_));
            let turn = turn.filter(|_| !plan.vms.iter().all(replaces));
            Ok(Planned { request, plan, number, turn })
        })
        .await
    }

    /// All hosts are asked at once.
    async fn ask_about_points(&self, draft: &Planned, facts: &mut HostFacts, deadline: Instant) {
        let mut by_host: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for vm in &draft.plan.vms {
            let Some(question) = vm.question else { continue };

            by_host.entry(&vm.host).or_default().push(async move {
                let job = vm.job(None, &RandomIds)?;
                let answer = self.leader.ask_about_point(&job, question, draft.number, deadline);
                Some(((vm.intent.point.id, vm.intent.name.clone()), answer.await))
            });
        }

        let mut conversations = Vec::new();
        for questions in by_host.into_values() {
            conversations.push(ask_host(questions));
        }
        let answers = futures::future::join_all(conversations).await;
        facts.points.extend(answers.into_iter().flatten().flatten());
    }

    /// A large plan takes seconds, in which it must hold neither the state nor a worker thread.
    async fn off_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&State, &LeaderFacts) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let live = self.leader.live();
        let state = self.read(State::clone);

        let result = blocking::spawn(move || work(&state, &live)).await;
        result.map_err(|error| Status::internal(format!("planning the restore failed: {error}")))?
    }
}

/// Asks one host several questions at a time, until it has answered all of them or has fallen silent.
pub(super) async fn ask_host<T>(questions: Vec<impl Future<Output = T>>) -> Vec<T> {
    let mut open_questions = stream::iter(questions).buffer_unordered(MAX_OPEN_QUESTIONS);
    let mut answers = Vec::new();

    while let Ok(Some(answer)) = tokio::time::timeout(ANSWER_TIMEOUT, open_questions.next()).await {
        answers.push(answer);
    }
    answers
}

/// Each round of questions leaves half of the time to the later ones.
pub(super) fn halfway_to(deadline: Instant) -> Instant {
    let now = Instant::now();

    now + deadline.saturating_duration_since(now) / 2
}
