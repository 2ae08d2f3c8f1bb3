//! An operator's commands for the off-site target.

use outrider_api as api;
use outrider_proto::ids::PointId;
use outrider_settings::retention::RetentionRule;
use outrider_settings::target::{
    CopyPolicyChanges, CopySelection, TargetChanges, TargetCredentials,
};
use tonic::Status;

use crate::story::{BUCKET, CopyRules};
use crate::world::World;

impl World {
    /// Adds the target and the group's policy, as far as they are missing.
    pub(super) async fn set_copy_policy(
        &self,
        group: String,
        CopyRules { second, last, daily, latest, nightly, .. }: CopyRules,
    ) -> Result<(), Status> {
        let targets = self.listed_targets().await?;
        if targets.is_empty() {
            self.add_target().await?;
        }
        let policy = policy_name(&group, second);
        let exists = targets.iter().flat_map(|target| &target.policies).any(|p| p.name == policy);
        let keep = RetentionRule { last: last.into(), daily: daily.into(), ..Default::default() };
        let settings = CopyPolicyChanges {
            group: Some(group.clone()),
            schedule: Some(Vec::from_iter(nightly.then(|| "daily at 01:00".to_owned()))),
            select: Some(if latest { CopySelection::Latest } else { CopySelection::All }),
            keep: Some(keep.into()),
            reduce_protection: true,
            ..Default::default()
        };
        if exists {
            return self
                .order(async move |it| it.edit_copy_policy(&policy, settings, false).await)
                .await;
        }

        let target = BUCKET.to_owned();
        let request = api::NewCopyPolicy { name: policy, target, group, settings, dry_run: false };
        self.order(async move |it| it.add_copy_policy(request).await).await
    }

    async fn add_target(&self) -> Result<(), Status> {
        let request = api::NewTarget {
            name: BUCKET.to_owned(),
            url: format!("s3://{BUCKET}/backups"),
            settings: TargetChanges { credentials: Some(credentials()), ..Default::default() },
            dry_run: false,
        };
        self.order(async move |it| it.add_target(request).await).await
    }

    pub(super) async fn remove_copy_policy(&self, group: &str, second: bool) -> Result<(), Status> {
        let policy = policy_name(group, second);
        self.order(async move |it| it.remove_copy_policy(&policy, false).await).await
    }

    pub(super) async fn confirm_copy_stop(&self) -> Result<(), Status> {
        let request = api::ConfirmCopyStopRequest { vms: Vec::new() };
        self.order(async move |it| it.confirm_copy_stop(BUCKET, request).await).await
    }

    pub(super) async fn remove_target(&self) -> Result<(), Status> {
        self.order(async move |it| it.remove_target(BUCKET, false).await).await
    }

    pub(super) async fn maintain_target(&self) -> Result<(), Status> {
        let request = api::RunTargetRequest { maintain: true, ..Default::default() };
        self.order(async move |it| it.run_target(BUCKET, request).await).await
    }

    pub(super) async fn delete_copy(&self, point: PointId) -> Result<(), Status> {
        let point_ids = vec![point.to_string()];
        let request = api::DeleteCopiesRequest { point_ids, force: true, dry_run: false };
        self.order(async move |it| it.delete_copies(BUCKET, request).await).await
    }
}

pub(in crate::world) fn credentials() -> TargetCredentials {
    TargetCredentials {
        key_id: "id".into(),
        secret: "secret".into(),
        session_token: None,
        identity: String::new(),
    }
}

fn policy_name(group: &str, second: bool) -> String {
    format!("{group}-{}", if second { "b" } else { "a" })
}
