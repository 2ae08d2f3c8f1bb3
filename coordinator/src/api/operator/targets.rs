//! Shows and changes off-site targets, their policies and their copies, for operators.

mod copies;
pub(super) mod listing;
pub(super) mod losses;
mod policies;
mod pulls;
mod settings;
pub(super) mod view;

use std::collections::BTreeSet;
use std::time::Duration;

use outrider_api as api;
use outrider_proto::ids::TargetId;
use outrider_proto::status::status;
use outrider_proto::{error_code, rpc};
use outrider_settings::target::TargetChanges;
use outrider_state::offsite::{CopyUpdate, OffsiteRefusal, Target, TargetChange, TargetSettings};
use outrider_state::{Command, Outcome, Refusal, State};
use tonic::Status;

use self::settings::given;
use super::refusals::named;
use super::{OperatorService, names};
use crate::api::refused;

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

        let what = settings::weakening(id, &old, &settings, &changes);
        let change = TargetChange::Set { settings: Box::new(settings), repositories };
        let mut state = self.preview(id, &change)?;
        if !dry_run {
            self.change(id, change, what.as_deref()).await?;
        }
        if let Some(change) = enrolment {
            let _ = state.apply(Command { at_ms: self.now(), change: change.clone() });
            if !dry_run {
                self.propose(change).await?;
            }
        }

        let probe = tested.map(|(probe, _)| (&probe).into());
        Ok(api::TargetChange { target: self.target_view(Some(state), id), probe, copy_loss: None })
    }

    pub async fn remove_target(
        &self,
        name: &str,
        dry_run: bool,
    ) -> Result<api::TargetChange, Status> {
        let (id, _) = self.target(name)?;
        let target = self.target_view(None, id);
        let copy_loss = Some(self.copy_loss(TargetChange::Remove.of(id))?);

        if !dry_run {
            self.change(id, TargetChange::Remove, Some(&format!("remove target {id}"))).await?;
        }
        Ok(api::TargetChange { target, probe: None, copy_loss })
    }

    pub async fn test_target(&self, name: &str) -> Result<api::TargetProbe, Status> {
        let (id, target) = self.target(name)?;
        settings::refuse_reader(&target.settings, "tested")?;
        self.note("test target", &target.settings.name).await?;

        let (probe, _) = self
            .probe((id, &target.settings), target.repositories.keys(), rpc::ProbeWork::default())
            .await?;
        self.leader.tell(|controllers, _| controllers.retry_target(id));
        Ok((&probe).into())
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
        Some(view::target(&state, id, state.offsite.targets.get(&id)?, activity))
    }

    /// The state as it would be after a change.
    fn preview(&self, id: TargetId, change: &TargetChange) -> Result<State, Status> {
        let mut state = self.read(State::clone);
        match state.apply(Command { at_ms: self.now(), change: change.clone().of(id) }) {
            Outcome::Refused(refusal) => Err(refused(&refusal)),
            _ => Ok(state),
        }
    }

    /// Makes a change. `approval` identifies a request that weakens protection.
    async fn change(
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

    /// Has a storage node test a target. Also returns the identity of the folder or disk.
    async fn probe(
        &self,
        target: (TargetId, &TargetSettings),
        repositories: impl IntoIterator<Item = &String>,
        work: rpc::ProbeWork,
    ) -> Result<(rpc::TargetProbe, String), Status> {
        let name = &target.1.name;
        let failed = |why: String| {
            status(&error_code::TARGET_FAILED, format!("target {name:?} failed its test: {why}"))
        };
        let outcome = self
            .leader
            .probe_target(target, repositories.into_iter().cloned().collect(), work)
            .await;
        let outcome = outcome.map_err(|error| failed(error.to_string()))?;
        match outcome.probe {
            Some(probe) => Ok((probe, outcome.repository)),
            None => Err(failed(outcome.failure)),
        }
    }

    /// Tests the target if the change affects how it is reached, and finds its repositories.
    /// The test comes with the identity of its folder or disk.
    async fn test_change(
        &self,
        (id, settings): (TargetId, &mut TargetSettings),
        old: &Target,
        changes: &TargetChanges,
        allow_local: Option<bool>,
        dry_run: bool,
    ) -> Result<(Option<(rpc::TargetProbe, String)>, BTreeSet<String>), Status> {
        // A folder that was a target before is empty only while it is not mounted.
        let was_target =
            self.read(|state| state.offsite.histories.values().any(|it| it.url == settings.url));
        let allow_local = allow_local.or(was_target.then_some(false));
        let known_points = settings::expected_points(old, settings);
        let work = rpc::ProbeWork { dry_run, allow_local, disks: String::new(), known_points };
        let mut repositories =
            settings::remaining_repositories(old, given(changes.forget_disk.as_ref()))?;
        let added_disk = given(changes.add_disk.as_ref());
        let tested = if settings.reader().is_some() {
            return Ok((None, [String::new()].into()));
        } else if !added_disk.is_empty() {
            let folder = TargetSettings { url: added_disk.to_owned(), ..settings.clone() };
            let work = rpc::ProbeWork { disks: settings.url.clone(), ..work };
            let (probe, identity) = self.probe((id, &folder), [], work).await?;
            // It has to be found again, on the same node.
            settings.node.clone_from(&probe.node);
            if !identity.is_empty() {
                self.probe((id, settings), [&identity], rpc::ProbeWork::default()).await?;
            }
            (probe, identity)
        } else if (!settings.has_disks() || settings.url != old.settings.url)
            && settings::affects_access(&old.settings, settings)
        {
            self.probe((id, settings), &repositories, work).await?
        } else {
            return Ok((None, repositories));
        };
        let (probe, identity) = tested;
        // Another node would find another folder, or none.
        if !identity.is_empty() || settings.pulls() {
            settings.node.clone_from(&probe.node);
        }
        repositories.insert(identity.clone());
        Ok((Some((probe, identity)), repositories))
    }
}

fn refusal(refusal: OffsiteRefusal) -> Status {
    refused(&Refusal::Offsite(refusal))
}
