//! An operator's commands for VMs, groups and hosts.

use outrider_api as api;
use outrider_settings::group::GroupSettings;
use outrider_settings::retention::RetentionRule;
use tonic::Status;

use super::DAY_MS;
use crate::world::World;

impl World {
    pub(in crate::world) async fn back_up(&self, vm: String) -> Result<(), Status> {
        self.start_backup(vm).await.map(drop)
    }

    pub(in crate::world) async fn start_backup(&self, vm: String) -> Result<Vec<api::Job>, Status> {
        let request = api::BackupRequest { vm, ..Default::default() };

        Ok(self.ask(async move |it| it.back_up(request).await).await?.jobs)
    }

    pub(in crate::world) async fn pause_vm(&self, vm: String, paused: bool) -> Result<(), Status> {
        self.order(async move |it| it.pause_vm(&vm, api::PauseRequest { paused }).await).await
    }

    pub(in crate::world) async fn continue_history(
        &self,
        vm: String,
        from: String,
    ) -> Result<(), Status> {
        let request = api::InheritRequest { from, reduce_protection: true };

        self.order(async move |it| it.inherit_vm(&vm, request).await).await
    }

    pub(in crate::world) async fn set_retention(
        &self,
        group: String,
        rule: RetentionRule,
    ) -> Result<(), Status> {
        self.order(async move |it| it.change_retention(&group, rule.into()).await).await
    }

    pub(super) fn clone_name(&self, vm: u8) -> Result<String, Status> {
        self.vms.clone_name(vm).ok_or_else(|| Status::not_found("the VM has no clone"))
    }

    pub(super) async fn inherit(&self, vm: u8) -> Result<(), Status> {
        let name = self.clone_name(vm)?;
        self.claims.heir_declared(self.vms.clone_identity(vm), vm.into());
        self.continue_history(name, self.vms.key(vm).to_string()).await?;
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
        let key = self.vms.key(vm).to_string();
        self.order(async move |it| it.forget_vm(&key).await).await
    }

    pub(in crate::world) async fn clear_change(&self, vm: String) -> Result<(), Status> {
        let clear = async |expected| {
            let vm = vm.clone();
            let request = api::ClearChangeRequest { expected, dry_run: false };
            self.order(async move |it| it.clear_unusual_change(&vm, request).await).await
        };

        match clear(false).await {
            Err(refusal) if refusal.message().contains("--expected") => clear(true).await,
            result => result,
        }
    }

    pub(in crate::world) async fn create_or_edit_group(
        &self,
        name: String,
        changes: GroupSettings,
    ) -> Result<(), Status> {
        let groups = self.ask(async move |it| Ok(it.list_groups())).await?;
        if groups.iter().any(|listed| listed.group.name == name) {
            return self.edit_group(name, changes).await;
        }

        let settings = GroupSettings { name: Some(name), ..on_purpose(changes) };
        self.order(async move |it| it.create_group(settings).await).await
    }

    pub(super) async fn edit_group(
        &self,
        group: String,
        changes: GroupSettings,
    ) -> Result<(), Status> {
        self.order(async move |it| it.edit_group(&group, on_purpose(changes)).await).await
    }

    pub(in crate::world) async fn pause_group(
        &self,
        group: String,
        paused: bool,
    ) -> Result<(), Status> {
        self.order(async move |it| it.pause_group(&group, api::PauseRequest { paused }).await).await
    }

    pub(super) async fn delete_group(
        &self,
        group: String,
        delete_points: bool,
    ) -> Result<(), Status> {
        let points =
            if delete_points { api::PointDisposal::Delete } else { api::PointDisposal::Keep };
        let request = api::DeleteGroupRequest { points, dry_run: false };

        self.order(async move |it| it.delete_group(&group, request).await).await
    }

    pub(in crate::world) async fn retire_host(
        &self,
        host: String,
        cancel: bool,
    ) -> Result<(), Status> {
        let request = api::RetireHostRequest { cancel, dry_run: false };
        self.order(async move |it| it.retire_host(&host, request).await).await
    }

    pub(super) async fn forget_host(&self, host: String, force: bool) -> Result<(), Status> {
        self.claims.cleanup_waived();
        let name = host.clone();
        let request = api::ForgetHostRequest { force, dry_run: false };
        self.order(async move |it| it.forget_host(&name, request).await).await?;
        self.stop_agent(&host);
        Ok(())
    }

    pub(super) async fn distrust(&self, host: String) -> Result<(), Status> {
        self.claims.cleanup_waived();
        let since_unix_ms = self.clocks.true_ms() - DAY_MS;
        let name = host.clone();
        let request = api::DistrustRequest { since_unix_ms, plan: false };
        self.order(async move |it| it.distrust_host(&name, request).await).await?;
        self.recorder.reach("a distrusted host caused new keys");
        self.stop_agent(&host);
        Ok(())
    }
}

/// The stories move VMs between groups on purpose.
fn on_purpose(changes: GroupSettings) -> GroupSettings {
    GroupSettings { reduce_protection: true, long_lock: true, ..changes }
}
