//! An operator's commands, through the product's operations.

mod inventory;
mod layout;
mod lists;
pub(super) mod offsite;

use std::rc::Rc;

use outrider_api as api;
use outrider_coordinator::api::operator::OperatorService;
use outrider_proto::ids::PointId;
use outrider_proto::time::DAY_MS;
use outrider_settings::group::GroupSettings;
use outrider_settings::retention::RetentionRule;
use outrider_settings::schedule::ScheduleChanges;
use tonic::Status;

use super::World;
use crate::oracle::retention::KeepRule;
use crate::storage::DiskFault;
use crate::story::Command;

pub(super) const OPERATOR: &str = "operator";

impl World {
    /// Like [`Self::ask`], for a command whose answer tells nothing.
    pub(super) async fn order<A: 'static>(
        &self,
        operation: impl AsyncFnOnce(OperatorService) -> Result<A, Status> + 'static,
    ) -> Result<(), Status> {
        self.ask(operation).await.map(drop)
    }

    pub(super) async fn operate(self: &Rc<Self>, command: Command) {
        let target = match command {
            Command::Restore { point }
            | Command::Delete { point, .. }
            | Command::Undelete { point }
            | Command::DeleteCopy { point }
            | Command::Hold { point }
            | Command::Release { point }
            | Command::Lock { point, .. } => self.claims.point(point),
            _ => None,
        };
        let label = target.map(|point| format!(", that is {}", self.claims.label(point)));
        self.recorder.tell(format!("operator: {command:?}{}", label.unwrap_or_default()));
        let result = match target {
            Some(point) => self.operate_on_point(point, command).await,
            None => Box::pin(self.operate_on_fabric(command)).await,
        };
        if let Err(refusal) = result {
            self.recorder.tell(format!("  refused: {}", refusal.message()));
        }
    }

    pub(super) async fn operate_on_point(
        &self,
        point: PointId,
        command: Command,
    ) -> Result<(), Status> {
        let point_ids = vec![point.to_string()];
        let hold = |kept: api::RetainedPoints| {
            // The hold of an unusual change ends without a release.
            if kept.points.iter().any(|point| point.held_by == OPERATOR) {
                self.claims.set_hold(
                    point,
                    Some(kept.effect.not_durable.is_none_or(|why| why.is_empty())),
                );
            }
        };
        match command {
            Command::Restore { .. } => {
                let point_id = point.to_string();
                let request = api::RestoreRequest {
                    point_id,
                    overwrite: true,
                    keep_guid: true,
                    power_on: true,
                    again: true,
                    force: true,
                    ..Default::default()
                };
                self.order(async move |it| it.restore(request).await).await
            }
            Command::Delete { last, .. } => {
                let request = api::DeletePointsRequest { point_ids, last, ..Default::default() };
                let result = self.order(async move |it| it.delete_points(request).await).await;
                if result.as_ref().is_err_and(|refusal| refusal.message().contains("locked")) {
                    self.recorder.reach("a lock refused a deletion");
                }
                result
            }
            Command::DeleteCopy { .. } => self.delete_copy(point).await,
            Command::Undelete { .. } => self
                .ask(async move |it| it.undelete_points(api::PointIds { point_ids }).await)
                .await
                .map(hold),
            Command::Hold { .. } => {
                let request = api::HoldRequest { point_ids, ..Default::default() };
                self.ask(async move |it| it.hold_points(request).await).await.map(hold)
            }
            Command::Release { .. } => {
                self.claims.set_hold(point, None);
                self.images.release(point);
                self.order(async move |it| it.release_points(api::PointIds { point_ids }).await)
                    .await
            }
            Command::Lock { days, .. } => {
                let until_unix_ms = self.clocks.shown_ms(OPERATOR) + u64::from(days) * DAY_MS;
                // The promise is the time that is left by the leader's clock.
                let clocks =
                    self.coordinators.ids().map(|id| self.clocks.shown_ms(&format!("c{id}")));
                let left_ms = until_unix_ms.saturating_sub(clocks.max().unwrap_or(0));
                let end_ms = self.clocks.true_ms() + left_ms;
                let request = api::LockRequest { point_ids, until_unix_ms, long_lock: false };
                let kept = self.ask(async move |it| it.lock_points(request).await).await?;
                if kept.not_yet_enforced_by.is_empty() && !kept.enforced_by.is_empty() {
                    self.claims.locked(point, end_ms);
                }
                Ok(())
            }
            _ => unreachable!("{command:?} names no point"),
        }
    }

    async fn confirm_clock(&self) -> Result<(), Status> {
        let is_clear = self.clocks.are_right() && self.coordinators.log.leaders().len() == 1;
        let state = self.coordinators.state().filter(|_| is_clear);
        let state = state
            .ok_or_else(|| Status::aborted("a clock is wrong, or there is no single leader"))?;
        self.order(async move |it| it.confirm_clock().await).await?;
        self.claims.clock_confirmed(&state);
        Ok(())
    }

    async fn operate_on_fabric(self: &Rc<Self>, command: Command) -> Result<(), Status> {
        let group_name = |group: u8| format!("g{group}");
        match command {
            Command::Backup { vm } => self.back_up(self.vms.key(vm).to_string()).await,
            Command::BackupClone { vm } => self.back_up(self.clone_name(vm)?).await,
            Command::CancelJob => {
                let state = self.coordinators.state();
                let job = state.and_then(|state| Some(state.jobs.unfinished().next()?.id));
                let job_id = job.ok_or_else(|| Status::not_found("no job runs"))?.to_string();
                self.order(async move |it| it.cancel_job(&job_id).await).await
            }
            Command::Group { group, vm, own_keys, lock_days, daily } => {
                let rules = Some(Vec::from_iter(daily.then(|| "every 1d".to_owned())));
                let changes = GroupSettings {
                    add_vms: vec![self.vms.key(vm).to_string()],
                    take_vms: true,
                    own_keys: Some(own_keys),
                    lock_for_ms: Some(u64::from(lock_days) * DAY_MS),
                    schedule: ScheduleChanges { rules, ..Default::default() },
                    ..Default::default()
                };
                self.create_or_edit_group(group_name(group), changes).await
            }
            Command::GroupOfAll { group } => {
                let name_patterns = Some(vec!["*".to_owned()]);
                let changes = GroupSettings { name_patterns, ..Default::default() };
                self.create_or_edit_group(group_name(group), changes).await
            }
            Command::LeaveGroup { group, vm } => {
                let remove_vms = vec![self.vms.key(vm).to_string()];
                self.edit_group(
                    group_name(group),
                    GroupSettings { remove_vms, ..Default::default() },
                )
                .await
            }
            Command::PauseGroup { group, paused } => {
                self.pause_group(group_name(group), paused).await
            }
            Command::DeleteGroup { group, delete_points } => {
                self.delete_group(group_name(group), delete_points).await
            }
            Command::Keep { group, last, daily, monthly } => {
                let (last, daily, monthly) = (last.into(), daily.into(), monthly.into());
                self.claims
                    .retention_rule_set(group_name(group), KeepRule { last, daily, monthly });
                let rule = RetentionRule { last, daily, monthly, ..Default::default() };
                self.set_retention(group_name(group), rule).await
            }
            Command::ConfirmClock => self.confirm_clock().await,
            Command::AcceptRetention { group } => {
                let request = api::AcceptRetentionRequest::default();
                self.order(async move |it| it.accept_retention(&group_name(group), request).await)
                    .await
            }
            Command::CopyPolicy(rules) => {
                self.set_copy_policy(group_name(rules.group), rules).await
            }
            Command::RemoveCopyPolicy { group, second } => {
                self.remove_copy_policy(&group_name(group), second).await
            }
            Command::ConfirmCopyStop => self.confirm_copy_stop().await,
            Command::RemoveTarget => self.remove_target().await,
            Command::CheckTarget { verify } => self.check_target(verify).await,
            Command::LockTarget { days } => self.lock_target(days).await,
            Command::MaintainTarget => self.maintain_target().await,
            Command::ForgetVm { vm } => self.forget_vm(vm).await,
            Command::PauseVm { vm, paused } => {
                self.pause_vm(self.vms.key(vm).to_string(), paused).await
            }
            Command::Inherit { vm } => self.inherit(vm).await,
            Command::ClearChange { vm } => self.clear_change(self.vms.key(vm).to_string()).await,
            Command::RetireHost { host, cancel } => self.retire_host(host, cancel).await,
            Command::ForgetHost { host, force } => self.forget_host(host, force).await,
            Command::Distrust { host } => self.distrust(host).await,
            Command::RotateKey => {
                let kit_keys = self.coordinators.install_new_key();
                let request = api::RotateKeyRequest { kit_keys, dry_run: false };
                self.order(async move |it| it.rotate_key(request).await).await?;
                self.recorder.reach("a key was rotated");
                Ok(())
            }
            Command::Import { measure } => {
                self.start_import(measure).await;
                Ok(())
            }
            Command::CollectGarbage => self.gc_status(true).await.map(drop),
            Command::VerifyStorage => self.verify_storage(rand::random()).await.map(drop),
            Command::ApplyLayout { replicas, min_durable } => {
                self.apply_layout(replicas, min_durable).await
            }
            Command::Drain { node, cancel } => {
                let request = api::DrainRequest { cancel, dry_run: false };
                self.order(async move |it| it.drain_node(&node, request).await).await
            }
            Command::Replace { node, by } => {
                let request = api::ReplaceNodeRequest { new: by, dry_run: false };
                self.order(async move |it| it.replace_node(&node, request).await).await
            }
            Command::AcceptEmpty { node } => self.accept_empty(node).await,
            Command::SetZone { node, zone } => {
                let request = api::NodeZoneRequest { zone: format!("z{zone}") };
                self.order(async move |it| it.set_node_zone(&node, request).await).await?;
                self.apply_layout(0, 0).await
            }
            Command::SetCapacity { node, gib } => {
                let request = api::NodeCapacityRequest { capacity_bytes: u64::from(gib) << 30 };
                self.order(async move |it| it.set_node_capacity(&node, request).await).await?;
                self.apply_layout(0, 0).await
            }
            Command::RemoveNode { node, force, lose_data } => {
                let request = api::RemoveNodeRequest {
                    force,
                    lose_data,
                    reduce_protection: true,
                    dry_run: false,
                };
                self.remove_node(node, request).await
            }
            Command::Recover => {
                self.recover().await.map_err(|error| Status::aborted(error.to_string()))
            }
            Command::ForceNew { coordinator } => self
                .force_new(coordinator.into())
                .then_some(())
                .ok_or_else(|| Status::aborted("its folder is empty")),
            Command::ConfirmRecovery => {
                self.order(async move |it| it.confirm_recovery().await).await
            }
            Command::AddCoordinator { coordinator } => {
                self.add_coordinator(coordinator.into()).await
            }
            Command::RemoveCoordinator { coordinator } => {
                self.order(async move |it| it.remove_coordinator(&coordinator.to_string()).await)
                    .await
            }
            Command::TransferLeader => {
                let request = api::TransferLeaderRequest::default();
                self.order(async move |it| it.transfer_leader(request).await).await
            }
            Command::Restore { .. }
            | Command::Delete { .. }
            | Command::Undelete { .. }
            | Command::DeleteCopy { .. }
            | Command::Hold { .. }
            | Command::Release { .. }
            | Command::Lock { .. } => Err(Status::not_found("there is no point yet")),
        }
    }

    pub(super) async fn add_coordinator(&self, id: u64) -> Result<(), Status> {
        let leader =
            self.coordinators.leader(|_| true).ok_or_else(|| Status::unavailable("no leader"))?;
        let group = |id| self.coordinators.log.database(id).group;
        if group(id) != group(leader.id) {
            self.coordinator_disk_fault(id, DiskFault::Empty);
        }
        self.start_coordinator(id);
        let request = api::AddCoordinatorRequest { id, address: format!("c{id}:1") };
        self.order(async move |it| it.add_coordinator(request).await).await
    }
}
