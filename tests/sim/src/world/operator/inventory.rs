//! An operator's commands for VMs, groups and hosts.

use outrider_proto::rpc;
use outrider_proto::rpc::groups_client::GroupsClient;
use outrider_proto::rpc::operator_client::OperatorClient;
use outrider_proto::rpc::retention_client::RetentionClient;
use outrider_proto::rpc::revocations_client::RevocationsClient;
use tonic::Status;

use super::DAY_MS;
use crate::world::World;
use crate::world::rpc::method;

impl World {
    pub(in crate::world) async fn back_up(&self, vm: String) -> Result<(), Status> {
        let request = rpc::RunBackupRequest { vm, ..Default::default() };
        self.order(method!(OperatorClient::run_backup), request).await
    }

    pub(super) fn clone_name(&self, vm: u8) -> Result<String, Status> {
        self.vms.clone_name(vm).ok_or_else(|| Status::not_found("the VM has no clone"))
    }

    pub(super) async fn inherit(&self, vm: u8) -> Result<(), Status> {
        let name = self.clone_name(vm)?;
        self.claims.heir_declared(self.vms.clone_identity(vm), vm.into());
        let request = rpc::InheritVmRequest {
            vm: name,
            from: self.vms.key(vm).to_string(),
            reduce_protection: true,
        };
        self.order(method!(GroupsClient::inherit_vm), request).await?;
        let (state, key) = (self.coordinators.state().unwrap_or_default(), self.vms.key(vm));
        let active = state.jobs.active(&key).map(|job| job.id);
        let mut tasks = state.cleanup_tasks.values().filter(|task| task.vm == key);
        if tasks.any(|task| task.attempt > 0 && (Some(task.job) != active || !task.is_open())) {
            self.claims.cleanup_waived();
        }
        self.recorder.reach("a VM inherited a history");
        Ok(())
    }

    /// Nothing tells a forgotten VM from a clone that is not known yet.
    pub(super) async fn forget_vm(&self, vm: u8) -> Result<(), Status> {
        let (clone, state) =
            (self.vms.clone_name(vm), self.coordinators.state().unwrap_or_default());
        let mut running = state.vms.values().filter(|vm| vm.gone_since_ms.is_none());
        if !clone.is_some_and(|name| running.any(|vm| vm.name == name)) {
            self.claims.heir_declared(self.vms.clone_identity(vm), vm.into());
        }
        self.claims.cleanup_waived();
        let request = rpc::ForgetVmRequest { vm: self.vms.key(vm).to_string() };
        self.order(method!(GroupsClient::forget_vm), request).await
    }

    pub(in crate::world) async fn clear_change(&self, vm: String) -> Result<(), Status> {
        let clear = async |expected| {
            let request =
                rpc::ClearUnusualChangeRequest { vm: vm.clone(), expected, dry_run: false };
            self.order(method!(RetentionClient::clear_unusual_change), request).await
        };

        match clear(false).await {
            Err(refusal) if refusal.message().contains("--expected") => clear(true).await,
            result => result,
        }
    }

    async fn group(&self, name: &str) -> Result<Option<rpc::Group>, Status> {
        let reply =
            self.ask(method!(OperatorClient::list_groups), rpc::ListGroupsRequest {}).await?;
        Ok(reply.groups.into_iter().find(|group| group.name == name))
    }

    pub(in crate::world) async fn create_or_edit_group(
        &self,
        name: String,
        changes: rpc::GroupChanges,
    ) -> Result<(), Status> {
        let existing = self.group(&name).await?.unwrap_or_default().name;
        self.edit_group(existing, rpc::GroupChanges { name: Some(name), ..changes }).await
    }

    pub(super) async fn edit_group(
        &self,
        group: String,
        changes: rpc::GroupChanges,
    ) -> Result<(), Status> {
        // The stories move VMs between groups on purpose.
        let changes = rpc::GroupChanges { reduce_protection: true, long_lock: true, ..changes };
        let request =
            rpc::ChangeGroupRequest { group, changes: Some(changes), ..Default::default() };
        self.order(method!(GroupsClient::change_group), request).await
    }

    pub(in crate::world) async fn pause_group(
        &self,
        group: String,
        paused: bool,
    ) -> Result<(), Status> {
        self.edit_group(group, rpc::GroupChanges { paused: Some(paused), ..Default::default() })
            .await
    }

    pub(super) async fn delete_group(
        &self,
        group: String,
        delete_points: bool,
    ) -> Result<(), Status> {
        let members = self.group(&group).await?.unwrap_or_default().vms;
        let request = rpc::ListPointsRequest::default();
        let mut points = self.ask(method!(OperatorClient::list_points), request).await?.points;
        points.retain(|point| point.vm.as_ref().is_some_and(|vm| members.contains(vm)));
        if delete_points && !points.is_empty() {
            let point_ids = points.into_iter().map(|point| point.point_id).collect();
            let request = rpc::PointsRequest { point_ids, last: true, ..Default::default() };
            self.order(method!(RetentionClient::delete_points), request).await?;
        }
        let request = rpc::ChangeGroupRequest { group, delete: true, ..Default::default() };
        self.order(method!(GroupsClient::change_group), request).await
    }

    pub(in crate::world) async fn retire_host(
        &self,
        host: String,
        cancel: bool,
    ) -> Result<(), Status> {
        self.order(method!(OperatorClient::retire_host), rpc::RetireHostRequest { host, cancel })
            .await
    }

    pub(super) async fn forget_host(&self, host: String, force: bool) -> Result<(), Status> {
        self.claims.cleanup_waived();
        let request = rpc::ForgetHostRequest { host: host.clone(), force };
        self.order(method!(OperatorClient::forget_host), request).await?;
        self.stop_agent(&host);
        Ok(())
    }

    pub(super) async fn distrust(&self, host: String) -> Result<(), Status> {
        self.claims.cleanup_waived();
        let since_unix_ms = self.clocks.true_ms() - DAY_MS;
        let request =
            rpc::DistrustHostRequest { host: host.clone(), since_unix_ms, dry_run: false };
        self.order(method!(RevocationsClient::distrust_host), request).await?;
        self.recorder.reach("a distrusted host caused new keys");
        self.stop_agent(&host);
        Ok(())
    }
}
