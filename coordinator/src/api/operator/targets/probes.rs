//! Has storage nodes test targets, on request and before a change.

use std::collections::BTreeSet;

use outrider_api as api;
use outrider_control::offsite::TEST_JOB;
use outrider_proto::ids::TargetId;
use outrider_proto::status::status;
use outrider_proto::{error_code, rpc};
use outrider_settings::target::TargetChanges;
use outrider_state::offsite::{CopyUpdate, Target, TargetChange, TargetFailure, TargetSettings};
use tonic::Status;

use super::settings::{self, given};
use crate::api::operator::OperatorService;

impl OperatorService {
    pub async fn test_target(&self, name: &str) -> Result<api::TargetProbe, Status> {
        let (id, target) = self.target(name)?;
        settings::refuse_reader(&target.settings, "tested")?;
        self.note("test target", &target.settings.name).await?;

        let work = rpc::ProbeWork::default();
        match self.try_probe((id, &target.settings), target.repositories.keys(), work).await {
            Ok((probe, _)) => {
                self.end_test_failure(id).await?;
                self.leader.tell(|controllers, _| controllers.retry_target(id));
                Ok((&probe).into())
            }
            Err(why) => {
                self.record_test_failure(id, &target, &why).await?;
                Err(failed(&target.settings, &why))
            }
        }
    }

    /// A disk that is away and a storage node that is down are no failures of the target.
    async fn record_test_failure(
        &self,
        id: TargetId,
        target: &Target,
        why: &str,
    ) -> Result<(), Status> {
        let activity = self.leader.ask(|controllers, cx| controllers.target_activity(id, cx));
        self.leader.tell(|controllers, _| controllers.target_test_failed(id));

        for (identity, repository) in &target.repositories {
            let is_away = target.settings.has_disks() && !activity.connected.contains(identity);
            let has_job_failed = repository.failure.as_ref().is_some_and(|old| old.job != TEST_JOB);
            if !activity.node.is_empty() && !is_away && !has_job_failed {
                let failure = TargetFailure { job: TEST_JOB.to_owned(), message: why.to_owned() };
                self.set_failure(id, identity, Some(failure)).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn end_test_failure(&self, id: TargetId) -> Result<(), Status> {
        let target = self.read(|state| state.offsite.targets.get(&id).cloned()).unwrap_or_default();

        for (identity, repository) in &target.repositories {
            if repository.failure.as_ref().is_some_and(|failure| failure.job == TEST_JOB) {
                self.set_failure(id, identity, None).await?;
            }
        }
        Ok(())
    }

    async fn set_failure(
        &self,
        id: TargetId,
        identity: &str,
        failure: Option<TargetFailure>,
    ) -> Result<(), Status> {
        let update = CopyUpdate::Failing(failure);
        let change = TargetChange::Update { repository: identity.to_owned(), update };

        self.propose(change.of(id)).await.map(drop)
    }

    /// Tests the target if the change affects how it is reached, and finds its repositories.
    /// The test comes with the identity of its folder or disk.
    pub(super) async fn test_change(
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

    async fn probe(
        &self,
        target: (TargetId, &TargetSettings),
        repositories: impl IntoIterator<Item = &String>,
        work: rpc::ProbeWork,
    ) -> Result<(rpc::TargetProbe, String), Status> {
        self.try_probe(target, repositories, work).await.map_err(|why| failed(target.1, &why))
    }

    /// Also returns the identity of the folder or disk. An error is the reason, as a clause.
    async fn try_probe(
        &self,
        target: (TargetId, &TargetSettings),
        repositories: impl IntoIterator<Item = &String>,
        work: rpc::ProbeWork,
    ) -> Result<(rpc::TargetProbe, String), String> {
        let repositories = repositories.into_iter().cloned().collect();
        let outcome = self.leader.probe_target(target, repositories, work).await;
        let outcome = outcome.map_err(|error| error.to_string())?;

        outcome.probe.map(|probe| (probe, outcome.repository)).ok_or(outcome.failure)
    }
}

fn failed(target: &TargetSettings, why: &str) -> Status {
    status(&error_code::TARGET_FAILED, format!("target {:?} failed its test: {why}", target.name))
}
