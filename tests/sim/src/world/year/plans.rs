//! The dry run of a restore or a rollback: what the operator types, and what the plan shows.

use std::path::PathBuf;

use outrider_api as api;
use outrider_footprint::{self as footprint, FileAction, Intent, PlannedDisk, RolePlan};
use tonic::Status;

use super::Staff;
use crate::year::oracle::Wish;
use crate::year::story::{Course, PointChoice, Purpose, Restore};

/// What the operator types.
#[derive(Clone)]
pub(super) struct RestoreCommand {
    pub(super) request: api::BulkRestoreRequest,
    pub(super) is_rollback: bool,
    pub(super) is_quick: bool,
}

impl RestoreCommand {
    /// The newest point of one VM, or one point, is requested by a call of its own. Both calls lead
    /// to the same planner.
    pub(super) fn single_request(&self) -> Option<api::RestoreRequest> {
        let request = &self.request;
        let [wanted] = &request.vms[..] else { return None };

        (request.before_unix_ms == 0 && !request.before_change).then(|| api::RestoreRequest {
            vm: wanted.vm.clone(),
            point_id: wanted.point_id.clone(),
            to_host: request.hosts.first().cloned().unwrap_or_default(),
            ..request.options.clone()
        })
    }

    /// `None` for a restore.
    pub(super) fn rollback(&self, options: &api::RestoreRequest) -> Option<api::RollbackRequest> {
        self.is_rollback.then(|| api::RollbackRequest {
            vm: options.vm.clone(),
            point_id: options.point_id.clone(),
            quick: self.is_quick,
            again: options.again,
            force: options.force,
            keep_replaced: options.keep_replaced,
            power_on: options.power_on,
            boot_check_seconds: options.boot_check_seconds,
            ..Default::default()
        })
    }

    /// `None` for a restore.
    pub(super) fn bulk_rollback(&self) -> Option<api::BulkRollbackRequest> {
        let request = self.request.clone();
        let (named, chosen): (Vec<_>, Vec<_>) =
            request.vms.into_iter().partition(|wanted| wanted.point_id.is_empty());

        Some(api::BulkRollbackRequest {
            options: self.rollback(&request.options)?,
            group: request.group,
            vms: named.into_iter().map(|wanted| wanted.vm).collect(),
            point_ids: chosen.into_iter().map(|wanted| wanted.point_id).collect(),
            before_unix_ms: request.before_unix_ms,
            before_change: request.before_change,
            last_clean: request.last_clean,
            will_confirm: request.will_confirm,
        })
    }
}

/// What the operator reads in a dry run.
#[derive(Default)]
pub(super) struct Plan {
    pub(super) obstacles: Vec<String>,
    /// The VMs that get a job.
    pub(super) vms: Vec<VmPlan>,
}

/// What a plan says about one VM.
#[derive(Clone)]
pub(super) struct VmPlan {
    pub(super) point: api::RecoveryPoint,
    pub(super) host: String,
    pub(super) name: String,
    pub(super) outline: api::RestoreOutline,
    effects: api::RestoreEffects,
    warnings: Vec<String>,
}

impl Plan {
    /// The operator wants the VM itself back, and stops at the warning that announces a mere copy.
    pub(super) fn refusal(&self) -> Option<String> {
        let reasons = [self.obstacles.clone(), self.mere_copies()].concat();
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }

    pub(super) fn mere_copies(&self) -> Vec<String> {
        self.warnings().into_iter().filter(|text| text.contains("is in a failover")).collect()
    }

    /// Whether other VMs get a job, and none of this name.
    pub(super) fn leaves_alone(&self, name: &str) -> bool {
        !self.vms.is_empty() && self.vms.iter().all(|vm| vm.name != name)
    }

    pub(super) fn point_ids(&self) -> Vec<String> {
        self.vms.iter().map(|vm| vm.point.point_id.clone()).collect()
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        self.vms.iter().flat_map(|vm| vm.warnings.clone()).collect()
    }

    /// A restore in place follows its VM to another host.
    pub(super) fn follow_migration(&mut self, id: &str, host: &str) {
        let is_of_vm = |guid: &str| !guid.is_empty() && id.ends_with(guid);
        for vm in self.vms.iter_mut().filter(|vm| is_of_vm(&vm.outline.replaces)) {
            host.clone_into(&mut vm.host);
        }
    }

    /// Whether a restored VM continues the history of its original.
    pub(super) fn passes_history(&self) -> bool {
        self.vms.iter().any(|vm| !vm.outline.continues.is_empty())
    }
}

impl VmPlan {
    /// GUIDs become the ids of the VMs in this cluster.
    pub(super) fn lines(&self, cluster: &str) -> footprint::Plan {
        let Self { outline, effects, .. } = self;
        let id = |guid: &String| (!guid.is_empty()).then(|| format!("{cluster}/{guid}"));

        let intent = match id(&outline.replaces) {
            Some(old_vm) => Intent::Replace(old_vm),
            None if outline.intent == "recover" => Intent::Recover,
            None if outline.intent == "rollback" => {
                Intent::RollBack(format!("{cluster}/{}", outline.guid))
            }
            None => Intent::Copy,
        };
        let role = match outline.cluster_role.as_str() {
            "keep" => RolePlan::Keep,
            "create" => RolePlan::Create,
            _ => RolePlan::None,
        };
        let disks = outline
            .disks
            .iter()
            .map(|disk| PlannedDisk { path: disk.path.clone().into(), ..PlannedDisk::default() });
        let files = effects.files.iter().map(|file| {
            let action = match file.action.as_str() {
                "delete" => FileAction::Delete,
                "replace" => FileAction::Replace,
                "overwrite" => FileAction::Overwrite,
                _ => FileAction::Keep,
            };
            (PathBuf::from(&file.path), action)
        });

        footprint::Plan {
            intent,
            name: self.name.clone(),
            guid: id(&outline.guid),
            host: self.host.clone(),
            folder: (!outline.folder.is_empty()).then(|| outline.folder.clone().into()),
            disks: disks.collect(),
            role,
            starts: outline.starts,
            files: files.collect(),
            warnings: self.warnings.clone(),
            ..footprint::Plan::default()
        }
    }
}

impl Staff {
    /// A refusal is the plan's only obstacle.
    pub(super) async fn dry_run(&self, command: &RestoreCommand) -> Plan {
        self.tell(format!("operator: {}", describe(command)));
        let plan = self.plan(command).await.unwrap_or_else(|refusal| Plan {
            obstacles: vec![refusal.message().to_owned()],
            vms: Vec::new(),
        });

        if let Some(refusal) = plan.refusal() {
            self.tell(format!("  refused: {refusal}"));
        }
        for disk in plan.vms.iter().flat_map(|vm| &vm.outline.disks) {
            self.tell(format!("  disk: {}", disk.path));
        }
        for warning in plan.warnings() {
            self.tell(format!("  warning: {warning}"));
        }
        plan
    }

    async fn plan(&self, command: &RestoreCommand) -> Result<Plan, Status> {
        let all = self.plan_all(command.clone()).await;
        if let Some(request) = command.single_request() {
            let vm = self.plan_one(command, request, false).await?;
            // This answer does not tell its warnings from its remarks, which explain no change.
            let warnings = all?.restores.into_iter().flat_map(|row| row.warnings);
            let vm_plan = VmPlan {
                point: vm.point.unwrap_or_default(),
                host: vm.host,
                name: vm.name,
                outline: vm.outline.unwrap_or_default(),
                effects: vm.effects.unwrap_or_default(),
                warnings: warnings.filter(|text| vm.remarks.contains(text)).collect(),
            };
            return Ok(Plan { obstacles: vm.obstacles, vms: vec![vm_plan] });
        }

        let mut plan = Plan::default();
        for vm in all?.restores {
            plan.obstacles.extend(vm.obstacles);
            if vm.state == api::PlannedState::Restore {
                plan.vms.push(VmPlan {
                    point: vm.point.unwrap_or_default(),
                    host: vm.host,
                    name: vm.name,
                    outline: vm.outline.unwrap_or_default(),
                    effects: vm.effects.unwrap_or_default(),
                    warnings: vm.warnings,
                });
            }
        }
        Ok(plan)
    }

    async fn plan_all(&self, command: RestoreCommand) -> Result<api::BulkRestorePlan, Status> {
        let answer = self.world.ask(async move |it| match command.bulk_rollback() {
            Some(rollback) => it.plan_rollbacks(rollback, false).await,
            None => it.plan_restores(command.request, false).await,
        });

        Ok(answer.await?.plan)
    }

    pub(super) async fn plan_one(
        &self,
        command: &RestoreCommand,
        request: api::RestoreRequest,
        skip_preview: bool,
    ) -> Result<api::RestorePlan, Status> {
        let rollback = command.rollback(&request);
        let answer = self.world.ask(async move |it| match rollback {
            Some(rollback) => it.plan_rollback(rollback, skip_preview).await,
            None => it.plan_restore(request, skip_preview).await,
        });

        Ok(answer.await?.plan)
    }
}

/// The shortest command for the purpose. `arguments` has a name or an id for each wish.
pub(super) fn command_line(
    restore: &Restore,
    wishes: &[Wish],
    arguments: Vec<String>,
    is_lost: bool,
) -> RestoreCommand {
    let is_copy = matches!(restore.purpose, Purpose::Copy(_));
    let options = api::RestoreRequest {
        name: restore.name.clone().unwrap_or_default(),
        overwrite: restore.purpose == Purpose::Overwrite,
        new_guid: restore.new_guid,
        keep_replaced: restore.keep_replaced,
        power_on: !is_copy,
        disconnect: is_copy && is_lost,
        instant: restore.course.is_instant(),
        boot_check_seconds: (restore.course == Course::SlowBoot).into(),
        ..Default::default()
    };
    let is_rollback = restore.purpose == Purpose::RollBack;
    let mut request = api::BulkRestoreRequest {
        hosts: restore.host.iter().cloned().collect(),
        before_change: restore.point == PointChoice::BeforeChange,
        will_confirm: options.overwrite || is_rollback,
        options,
        ..Default::default()
    };

    let point = &wishes[0].point;
    if let Some(group) = &restore.group {
        request.group.clone_from(group);
    } else if let PointChoice::Id(_) = restore.point {
        request.vms.push(api::BulkRestoreVm { point_id: point.id.clone(), ..Default::default() });
    } else {
        let wanted =
            arguments.into_iter().map(|vm| api::BulkRestoreVm { vm, ..Default::default() });
        request.vms.extend(wanted);
    }
    if let PointChoice::Before(_) = restore.point {
        request.before_unix_ms = point.taken_ms + 1;
    }
    RestoreCommand { request, is_rollback, is_quick: restore.quick }
}

fn describe(command: &RestoreCommand) -> String {
    let request = &command.request;
    let options = &request.options;
    let mut values = vec![("--group", &request.group)];
    for wanted in &request.vms {
        values.extend([("--vm", &wanted.vm), ("--point", &wanted.point_id)]);
    }
    values.extend(request.hosts.iter().map(|host| ("--to-host", host)));
    values.push(("--name", &options.name));
    let flags = [
        ("--before TIME", request.before_unix_ms > 0),
        ("--before-change", request.before_change),
        ("--instant", options.instant),
        ("--overwrite", options.overwrite),
        ("--quick", command.is_quick),
        ("--new-guid", options.new_guid),
        ("--again", options.again),
        ("--force", options.force),
        ("--keep-replaced", options.keep_replaced),
        ("--power-on", options.power_on),
        ("--boot-check", options.boot_check_seconds > 0),
        ("--disconnect", options.disconnect),
    ];

    let mut words = vec![if command.is_rollback { "rollback" } else { "restore" }];
    for (flag, value) in values.into_iter().filter(|(_, value)| !value.is_empty()) {
        words.extend([flag, value]);
    }
    words.extend(flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag));
    words.join(" ")
}
