//! Shows and changes off-site targets, their policies and their copies, for operators.

mod condition;
mod copies;
pub(super) mod listing;
pub(super) mod losses;
pub(super) mod policies;
mod probes;
mod pulls;
mod search;
mod settings;
mod shown;
pub(super) mod view;

use std::time::Duration;

use outrider_api as api;
use outrider_proto::ids::TargetId;
use outrider_settings::target::TargetChanges;
use outrider_state::offsite::{CopyUpdate, OffsiteRefusal, Target, TargetChange};
use outrider_state::{Change, Command, Outcome, Refusal, State};
use tonic::Status;

use self::settings::given;
use super::access::approvals::ApprovalRole;
use super::refusals::named;
use super::{OperatorService, names};
use crate::api::{facts, refused};

/// A new or changed target that has passed its test.
pub(super) struct PlannedTarget {
    pub(super) id: TargetId,
    pub(super) change: TargetChange,
    /// The identity of the request, if it needs a second operator.
    pub(super) approval: Option<String>,
    enrolment: Option<Change>,
    pub(super) probe: Option<api::TargetProbe>,
}

impl OperatorService {
    pub fn list_targets(&self) -> api::TargetList {
        let ids = self.read(|state| Vec::from_iter(state.offsite.targets.keys().copied()));
        let mut targets =
            Vec::from_iter(ids.into_iter().filter_map(|id| self.target_view(None, id)));

        targets.sort_by(|a, b| a.name.cmp(&b.name));
        api::TargetList { targets }
    }

    pub fn show_target(&self, name: &str) -> Result<api::Target, Status> {
        let (id, _) = self.target(name)?;

        // The facts are read first. If the answer is newer, a confirmation is refused.
        let state = self.read(State::clone);
        facts::decide(|facts| {
            let Some(target) = state.offsite.targets.get(&id) else { return };
            shown::stored_target(facts, id, target);
            for policy in target.policies.keys() {
                shown::stored_policy(facts, &state, target, policy);
            }
        })?;

        self.target_view(None, id)
            .ok_or_else(|| refusal(OffsiteRefusal::UnknownTarget(name.to_owned())))
    }

    pub async fn add_target(&self, request: api::NewTarget) -> Result<api::TargetChange, Status> {
        if request.url.is_empty() {
            return Err(settings::invalid("a new target needs its `url`"));
        }

        let allow_local = request.settings.allow_local.then_some(true);
        self.set_target(request, allow_local).await
    }

    pub async fn edit_target(
        &self,
        name: &str,
        settings: TargetChanges,
        dry_run: bool,
    ) -> Result<api::TargetChange, Status> {
        let allow_local = settings.allow_local.then_some(true);
        let request =
            api::NewTarget { name: name.to_owned(), url: String::new(), settings, dry_run };

        self.set_target(request, allow_local).await
    }

    /// Adds a target, or changes one if `url` is empty. `allow_local` says whether a new folder may
    /// be on a file system of the storage node itself. `None`: unless it looks like a mount point.
    /// `Some(false)`: only if it has content.
    pub(super) async fn set_target(
        &self,
        request: api::NewTarget,
        allow_local: Option<bool>,
    ) -> Result<api::TargetChange, Status> {
        let dry_run = request.dry_run;
        let PlannedTarget { id, change, approval, enrolment, probe } =
            self.plan_target(request, allow_local).await?;

        let mut state = self.preview(id, &change)?;
        if !dry_run {
            self.change(id, change, approval.as_deref()).await?;
        }
        if let Some(change) = enrolment {
            let _ = state.apply(Command { at_ms: self.now(), change: change.clone() });
            if !dry_run {
                self.propose(change).await?;
            }
        }

        if probe.is_some() && !dry_run {
            self.end_test_failure(id).await?;
        }

        let target = self.target_view(dry_run.then_some(state), id);
        let needs_approval = dry_run && self.awaits_approval(approval.as_deref());
        Ok(api::TargetChange { target, probe, needs_approval, copy_loss: None })
    }

    /// Checks and tests what [`Self::set_target`] then stores.
    pub(super) async fn plan_target(
        &self,
        request: api::NewTarget,
        allow_local: Option<bool>,
    ) -> Result<PlannedTarget, Status> {
        let api::NewTarget { name, url, settings: mut changes, dry_run } = request;
        if let Some(node) = &mut changes.node {
            *node = self.read(|state| names::storage_spelling(state, node)).map_err(named)?;
        }

        let (id, old, base) = if url.is_empty() {
            let (id, old) = self.target(&name)?;
            let base = old.settings.clone();
            (id, old, base)
        } else if self.read(|state| state.offsite.find(&name).is_some()) {
            return Err(refusal(OffsiteRefusal::TargetExists(name)));
        } else {
            (TargetId::random(), Target::default(), settings::new(name, &url, &changes)?)
        };
        let mut settings = settings::changed(&self.leader, id, base, &changes)?;
        facts::decide(|facts| {
            if url.is_empty() {
                shown::stored_target(facts, id, &old);
            }
            shown::planned_target(facts, &settings, &changes);
        })?;

        let (tested, repositories) =
            self.test_change((id, &mut settings), &old, &changes, allow_local, dry_run).await?;

        let mut enrolment = None;
        if let Some((probe, identity)) = &tested
            && (probe.is_local || !given(changes.add_disk.as_ref()).is_empty())
        {
            let label = settings::disk_label(&old, &repositories, identity, &changes)?;
            let update = CopyUpdate::Enrolled { label, is_local: probe.is_local };
            enrolment = Some(TargetChange::Update { repository: identity.clone(), update }.of(id));
        }

        let approval = settings::weakening(id, &old, &settings, &changes);
        let change = TargetChange::Set { settings: Box::new(settings), repositories };
        let probe = tested.map(|(probe, _)| (&probe).into());
        Ok(PlannedTarget { id, change, approval, enrolment, probe })
    }

    pub async fn remove_target(
        &self,
        name: &str,
        dry_run: bool,
    ) -> Result<api::TargetChange, Status> {
        let (id, stored) = self.target(name)?;
        let target = self.target_view(None, id);
        let removal = TargetChange::Remove.of(id);
        let copy_loss = self.copy_loss(removal.clone())?;
        facts::decide(|facts| {
            let name = &stored.settings.name;
            let removed = serde_json::json!({ "policies": Vec::from_iter(stored.policies.keys()) });
            facts.topic(&format!("removal of target {name}")).add(&id.to_string(), name, &removed);
            self.read(|state| losses::state_facts(facts, state, &removal, &copy_loss));
        })?;

        let approval = format!("remove target {id}");
        if !dry_run {
            self.change(id, TargetChange::Remove, Some(&approval)).await?;
        }

        let needs_approval = dry_run && self.awaits_approval(Some(&approval));
        Ok(api::TargetChange { target, probe: None, needs_approval, copy_loss: Some(copy_loss) })
    }

    pub async fn run_target(
        &self,
        name: &str,
        request: api::RunTargetRequest,
    ) -> Result<api::Target, Status> {
        let api::RunTargetRequest { copy, maintain, verify_percent } = request;
        let (id, target) = self.target(name)?;

        if maintain || verify_percent.is_some() {
            settings::refuse_reader(&target.settings, "maintained or verified")?;
            let usual =
                |percent| if percent == 0 { target.settings.verify_percent } else { percent };
            let verify_percent = verify_percent.map(usual).map(settings::percent).transpose()?;
            self.propose(TargetChange::Request { maintenance: maintain, verify_percent }.of(id))
                .await?;
        }
        if copy {
            self.run_policies(id, &target).await?;
        }

        self.leader.tell(|controllers, _| {
            controllers.retry_target(id);
            if copy {
                controllers.check_target(id);
            }
        });
        self.target_view(None, id)
            .ok_or_else(|| refusal(OffsiteRefusal::UnknownTarget(name.to_owned())))
    }

    fn target(&self, name: &str) -> Result<(TargetId, Target), Status> {
        let name = self.read(|state| names::target_spelling(state, name)).map_err(named)?;
        let found = self.read(|state| state.offsite.find(&name).map(|(id, t)| (id, t.clone())));
        found.ok_or_else(|| refusal(OffsiteRefusal::UnknownTarget(name)))
    }

    /// The state is read last, so that it has the findings of all jobs that are shown as ended.
    fn target_view(&self, planned: Option<State>, id: TargetId) -> Option<api::Target> {
        let activity = self.leader.ask(|controllers, cx| controllers.target_activity(id, cx));
        let state = planned.unwrap_or_else(|| self.read(State::clone));
        let target = state.offsite.targets.get(&id)?;

        let view = view::target(&state, id, target, activity);
        Some(condition::with_condition(view, target, self.now()))
    }

    /// The state as it would be after a change.
    fn preview(&self, id: TargetId, change: &TargetChange) -> Result<State, Status> {
        applied(self.read(State::clone), change.clone().of(id), self.now())
    }

    /// Whether [`Self::change`] would only ask a second operator.
    fn awaits_approval(&self, approval: Option<&str>) -> bool {
        approval.is_some_and(|identity| {
            !matches!(self.approval_role(identity), Ok(None | Some(ApprovalRole::Approves { .. })))
        })
    }

    /// Makes a change. `approval` identifies a request that weakens protection.
    pub(super) async fn change(
        &self,
        id: TargetId,
        change: TargetChange,
        approval: Option<&str>,
    ) -> Result<(), Status> {
        match approval {
            Some(identity) => self.propose_approved(change.of(id), identity).await?,
            None => drop(self.propose(change.of(id)).await?),
        }
        self.leader.tell(|controllers, _| controllers.retry_target(id));
        // A recovery of the coordinators must not bring back older settings.
        let _ = self.leader.back_up_state(Duration::ZERO).await;
        Ok(())
    }
}

fn applied(mut state: State, change: Change, at_ms: u64) -> Result<State, Status> {
    match state.apply(Command { at_ms, change }) {
        Outcome::Refused(refusal) => Err(refused(&refusal)),
        _ => Ok(state),
    }
}

fn refusal(refusal: OffsiteRefusal) -> Status {
    refused(&Refusal::Offsite(refusal))
}
