//! An operator's commands, through the product's gRPC services.

mod inventory;
mod offsite;

use std::rc::Rc;

use outrider_proto::ids::PointId;
use outrider_proto::role::Role;
use outrider_proto::rpc::keys_client::KeysClient;
use outrider_proto::rpc::operator_client::OperatorClient;
use outrider_proto::rpc::retention_client::RetentionClient;
use outrider_proto::rpc::storage_layout_client::StorageLayoutClient;
use outrider_proto::rpc::{self, LayoutAction};
use outrider_proto::time::DAY_MS;
use tonic::Status;

use super::World;
use super::rpc::{Method, method};
use crate::oracle::retention::KeepRule;
use crate::storage::DiskFault;
use crate::story::Command;

const OPERATOR: &str = "operator";

impl World {
    pub(super) async fn ask<Q: Clone + 'static, A: 'static>(
        &self,
        method: Method<Q, A>,
        request: Q,
    ) -> Result<A, Status> {
        self.call((Role::Operator, OPERATOR), method, request).await
    }

    /// Like [`Self::ask`], for a command whose answer tells nothing.
    async fn order<Q: Clone + 'static, A: 'static>(
        &self,
        method: Method<Q, A>,
        request: Q,
    ) -> Result<(), Status> {
        self.ask(method, request).await.map(drop)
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
        let request =
            rpc::PointsRequest { point_ids: vec![point.to_string()], ..Default::default() };
        let hold = |kept: rpc::KeptPoints| {
            // The hold of an unusual change ends without a release.
            if kept.points.iter().any(|point| point.held_by == OPERATOR) {
                self.claims
                    .set_hold(point, kept.effect.map(|effect| effect.not_durable.is_empty()));
            }
        };
        match command {
            Command::Restore { .. } => {
                let point_id = point.to_string();
                let request = rpc::RestoreRequest {
                    point_id,
                    overwrite: true,
                    keep_guid: true,
                    power_on: true,
                    again: true,
                    force: true,
                    ..Default::default()
                };
                self.order(method!(OperatorClient::restore), request).await
            }
            Command::Delete { last, .. } => {
                let request = rpc::PointsRequest { last, ..request };
                let result = self.order(method!(RetentionClient::delete_points), request).await;
                if result.as_ref().is_err_and(|refusal| refusal.message().contains("locked")) {
                    self.recorder.reach("a lock refused a deletion");
                }
                result
            }
            Command::DeleteCopy { .. } => self.delete_copy(point).await,
            Command::Undelete { .. } => {
                self.ask(method!(RetentionClient::undelete_points), request).await.map(hold)
            }
            Command::Hold { .. } => {
                self.ask(method!(RetentionClient::hold_points), request).await.map(hold)
            }
            Command::Release { .. } => {
                self.claims.set_hold(point, None);
                self.images.release(point);
                self.order(method!(RetentionClient::release_points), request).await
            }
            Command::Lock { days, .. } => {
                let until_unix_ms = self.clocks.shown_ms(OPERATOR) + u64::from(days) * DAY_MS;
                // The promise is the time that is left by the leader's clock.
                let clocks =
                    self.coordinators.ids().map(|id| self.clocks.shown_ms(&format!("c{id}")));
                let left_ms = until_unix_ms.saturating_sub(clocks.max().unwrap_or(0));
                let end_ms = self.clocks.true_ms() + left_ms;
                let request = rpc::PointsRequest { until_unix_ms, ..request };
                let kept = self.ask(method!(RetentionClient::lock_points), request).await?;
                if kept.lacking_nodes.is_empty() && !kept.storage_nodes.is_empty() {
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
        self.order(method!(RetentionClient::confirm_clock), rpc::ConfirmClockRequest {}).await?;
        self.claims.clock_confirmed(&state);
        Ok(())
    }

    async fn operate_on_fabric(self: &Rc<Self>, command: Command) -> Result<(), Status> {
        let group_name = |group: u8| format!("g{group}");
        let layout = |action: LayoutAction, node: String| rpc::ChangeLayoutRequest {
            action: action.into(),
            node,
            ..Default::default()
        };
        match command {
            Command::Backup { vm } => self.back_up(self.vms.key(vm).to_string()).await,
            Command::BackupClone { vm } => self.back_up(self.clone_name(vm)?).await,
            Command::CancelJob => {
                let state = self.coordinators.state();
                let job = state.and_then(|state| Some(state.jobs.unfinished().next()?.id));
                let job_id = job.ok_or_else(|| Status::not_found("no job runs"))?.to_string();
                let request = rpc::CancelJobRequest { job_id, ..Default::default() };
                self.order(method!(OperatorClient::cancel_job), request).await
            }
            Command::Group { group, vm, own_keys, lock_days, daily } => {
                let every_ms = if daily { DAY_MS } else { 0 };
                let changes = rpc::GroupChanges {
                    add_vms: vec![self.vms.key(vm).to_string()],
                    take: true,
                    own_keys: Some(own_keys),
                    lock_for_ms: Some(u64::from(lock_days) * DAY_MS),
                    policy: Some(rpc::Policy { every_ms, ..Default::default() }),
                    ..Default::default()
                };
                self.create_or_edit_group(group_name(group), changes).await
            }
            Command::GroupOfAll { group } => {
                let name_patterns = Some(rpc::Texts { texts: vec!["*".to_owned()] });
                let changes = rpc::GroupChanges { name_patterns, ..Default::default() };
                self.create_or_edit_group(group_name(group), changes).await
            }
            Command::LeaveGroup { group, vm } => {
                let remove_vms = vec![self.vms.key(vm).to_string()];
                self.edit_group(
                    group_name(group),
                    rpc::GroupChanges { remove_vms, ..Default::default() },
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
                let rule = rpc::RetentionRule { last, daily, monthly, ..Default::default() };
                let request =
                    rpc::SetRetentionRequest { group: group_name(group), rule: Some(rule) };
                self.order(method!(RetentionClient::set_retention), request).await
            }
            Command::ConfirmClock => self.confirm_clock().await,
            Command::AcceptRetention { group } => {
                let request =
                    rpc::AcceptRetentionRequest { group: group_name(group), vm: String::new() };
                self.order(method!(RetentionClient::accept_retention), request).await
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
                let request = rpc::PauseVmRequest { vm: self.vms.key(vm).to_string(), paused };
                self.order(method!(OperatorClient::pause_vm), request).await
            }
            Command::Inherit { vm } => self.inherit(vm).await,
            Command::ClearChange { vm } => self.clear_change(self.vms.key(vm).to_string()).await,
            Command::RetireHost { host, cancel } => self.retire_host(host, cancel).await,
            Command::ForgetHost { host, force } => self.forget_host(host, force).await,
            Command::Distrust { host } => self.distrust(host).await,
            Command::RotateKey => {
                let kit_keys = self.coordinators.install_new_key();
                let request = rpc::RotateKeyRequest { kit_keys, dry_run: false };
                self.order(method!(KeysClient::rotate_key), request).await?;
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
                self.change_layout(layout(
                    if cancel { LayoutAction::Keep } else { LayoutAction::Drain },
                    node,
                ))
                .await
            }
            Command::Replace { node, by } => {
                self.change_layout(rpc::ChangeLayoutRequest {
                    other: by,
                    ..layout(LayoutAction::Replace, node)
                })
                .await
            }
            Command::AcceptEmpty { node } => self.accept_empty(node).await,
            Command::SetZone { node, zone } => {
                let zone = format!("z{zone}");
                self.change_layout(rpc::ChangeLayoutRequest {
                    zone,
                    ..layout(LayoutAction::SetZone, node)
                })
                .await?;
                self.apply_layout(0, 0).await
            }
            Command::SetCapacity { node, gib } => {
                let capacity_bytes = u64::from(gib) << 30;
                let request = layout(LayoutAction::SetCapacity, node);
                self.change_layout(rpc::ChangeLayoutRequest { capacity_bytes, ..request }).await?;
                self.apply_layout(0, 0).await
            }
            Command::RemoveNode { node, force, lose_data } => {
                self.remove_node(rpc::ChangeLayoutRequest {
                    force,
                    lose_data,
                    ..layout(LayoutAction::Remove, node)
                })
                .await
            }
            Command::Recover => {
                self.recover().await.map_err(|error| Status::aborted(error.to_string()))
            }
            Command::ForceNew { coordinator } => self
                .force_new(coordinator.into())
                .then_some(())
                .ok_or_else(|| Status::aborted("its folder is empty")),
            Command::ConfirmRecovery => {
                self.order(
                    method!(OperatorClient::confirm_recovery),
                    rpc::ConfirmRecoveryRequest {},
                )
                .await
            }
            Command::AddCoordinator { coordinator } => {
                self.add_coordinator(coordinator.into()).await
            }
            Command::RemoveCoordinator { coordinator } => {
                let request = rpc::RemoveCoordinatorRequest { id: coordinator.into() };
                self.order(method!(OperatorClient::remove_coordinator), request).await
            }
            Command::TransferLeader => {
                self.order(
                    method!(OperatorClient::transfer_leader),
                    rpc::TransferLeaderRequest { id: 0 },
                )
                .await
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

    pub(super) async fn gc_status(&self, run: bool) -> Result<rpc::CollectionReply, Status> {
        let request = rpc::CollectionRequest { run, confirm: run, groups: false };
        self.ask(method!(RetentionClient::collection), request).await
    }

    pub(super) async fn verify_storage(&self, id: u64) -> Result<rpc::VerifyStorageReply, Status> {
        let request = rpc::VerifyStorageRequest { id: id.to_string(), ..Default::default() };
        self.ask(method!(RetentionClient::verify_storage), request).await
    }

    async fn change_layout(&self, request: rpc::ChangeLayoutRequest) -> Result<(), Status> {
        self.order(method!(StorageLayoutClient::change_layout), request).await
    }

    async fn apply_layout(&self, replicas: u8, min_durable: u8) -> Result<(), Status> {
        let show =
            || self.ask(method!(StorageLayoutClient::show_layout), rpc::ShowLayoutRequest {});
        let (before, locked) = (show().await?, self.claims.locked_points(true));
        let usable = before
            .nodes
            .iter()
            .filter(|node| node.in_layout && self.storage.is_running(&node.name))
            .count();
        self.change_layout(rpc::ChangeLayoutRequest {
            copies: replicas.into(),
            min_durable: min_durable.into(),
            ..Default::default()
        })
        .await?;
        let is_fewer = replicas > 0 && usize::from(replicas) < usable.min(before.copies as usize);
        if let Some(point) = locked.first().filter(|_| is_fewer && self.network.is_healthy()) {
            let text = format!(
                "{} is locked, and was reduced to {replicas} replicas",
                self.claims.label(*point)
            );
            self.recorder.fail("a locked point keeps its replicas", text);
        }
        Ok(())
    }

    /// The operator then takes the machine away.
    async fn remove_node(&self, request: rpc::ChangeLayoutRequest) -> Result<(), Status> {
        let node = request.node.clone();
        // Nobody may give up a locked point's last copy on a machine that works.
        let works = self.storage.is_running(&node) && self.network.is_healthy();
        let locked = self.claims.locked_points(true).into_iter().filter(|_| works);
        let locked: Vec<_> = locked.map(PointId::to_bytes).collect();
        let accepts_loss = request.lose_data;
        let result = self.change_layout(request).await;
        let has_left = |state: outrider_state::State| {
            state.storage.desired.removed.contains_key(&node)
                || state.storage.desired.of(&node).removing
        };
        // The answer may have been lost.
        let is_removed = result.is_ok() || self.coordinators.state().is_some_and(has_left);
        if is_removed && self.nodes.borrow_mut().remove(&node) {
            self.recorder.reach("a node was removed");
            self.removed.borrow_mut().insert(node.clone());
            self.claims.storage_lost();
            self.oracle.node_removed(&node, accepts_loss, &locked);
            self.storage.crash(&node).await;
        }
        result
    }

    pub(super) async fn add_coordinator(&self, id: u64) -> Result<(), Status> {
        let leader =
            self.coordinators.leader(|_| true).ok_or_else(|| Status::unavailable("no leader"))?;
        let group = |id| self.coordinators.log.database(id).group;
        if group(id) != group(leader.id) {
            self.coordinator_disk_fault(id, DiskFault::Empty);
        }
        self.start_coordinator(id);
        let request = rpc::AddCoordinatorRequest { id, address: format!("c{id}:1") };
        self.order(method!(OperatorClient::add_coordinator), request).await
    }
}
