//! An operator's commands for the off-site target.

use outrider_proto::ids::PointId;
use outrider_proto::rpc;
use outrider_proto::rpc::targets_client::TargetsClient;
use tonic::Status;

use crate::story::{BUCKET, CopyRules};
use crate::world::World;
use crate::world::rpc::method;

impl World {
    /// Adds the target and the group's policy, as far as they are missing.
    pub(super) async fn set_copy_policy(
        &self,
        group: String,
        CopyRules { second, last, daily, latest, nightly, .. }: CopyRules,
    ) -> Result<(), Status> {
        let request = rpc::ListTargetsRequest::default();
        let targets = self.ask(method!(TargetsClient::list_targets), request).await?.targets;
        if targets.is_empty() {
            self.add_target().await?;
        }
        let policy = policy_name(&group, second);
        let exists = targets.iter().flat_map(|target| &target.policies).any(|p| p.name == policy);
        let changes = rpc::CopyPolicyChanges {
            group: Some(group),
            schedule: Some(rpc::Texts {
                texts: Vec::from_iter(nightly.then(|| "daily at 01:00".to_owned())),
            }),
            select: Some(if latest { "latest" } else { "all" }.to_owned()),
            keep: Some(rpc::RetentionRule {
                last: last.into(),
                daily: daily.into(),
                ..Default::default()
            }),
            reduce_protection: true,
            ..Default::default()
        };
        let request = rpc::ChangeCopyPolicyRequest {
            policy,
            target: if exists { "" } else { BUCKET }.to_owned(),
            changes: Some(changes),
            ..Default::default()
        };
        self.order(method!(TargetsClient::change_copy_policy), request).await
    }

    async fn add_target(&self) -> Result<(), Status> {
        let credentials = rpc::TargetCredentials {
            key_id: "id".into(),
            secret: "secret".into(),
            ..Default::default()
        };
        let request = rpc::ChangeTargetRequest {
            target: BUCKET.to_owned(),
            url: format!("s3://{BUCKET}/backups"),
            changes: Some(rpc::TargetChanges {
                credentials: Some(credentials),
                ..Default::default()
            }),
            ..Default::default()
        };
        self.order(method!(TargetsClient::change_target), request).await
    }

    pub(super) async fn remove_copy_policy(&self, group: &str, second: bool) -> Result<(), Status> {
        let policy = policy_name(group, second);
        let request = rpc::ChangeCopyPolicyRequest { policy, remove: true, ..Default::default() };
        self.order(method!(TargetsClient::change_copy_policy), request).await
    }

    pub(super) async fn confirm_copy_stop(&self) -> Result<(), Status> {
        let request = rpc::ConfirmCopyStopRequest { target: BUCKET.to_owned(), vms: Vec::new() };
        self.order(method!(TargetsClient::confirm_copy_stop), request).await
    }

    pub(super) async fn remove_target(&self) -> Result<(), Status> {
        let request = rpc::ChangeTargetRequest {
            target: BUCKET.to_owned(),
            remove: true,
            ..Default::default()
        };
        self.order(method!(TargetsClient::change_target), request).await
    }

    pub(super) async fn maintain_target(&self) -> Result<(), Status> {
        let request = rpc::RunTargetRequest {
            target: BUCKET.to_owned(),
            maintain: true,
            ..Default::default()
        };
        self.order(method!(TargetsClient::run_target), request).await
    }

    pub(super) async fn delete_copy(&self, point: PointId) -> Result<(), Status> {
        let request = rpc::DeleteCopiesRequest {
            force: true,
            target: BUCKET.to_owned(),
            point_ids: vec![point.to_string()],
        };
        self.order(method!(TargetsClient::delete_copies), request).await
    }
}

fn policy_name(group: &str, second: bool) -> String {
    format!("{group}-{}", if second { "b" } else { "a" })
}
