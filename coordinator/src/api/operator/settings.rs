//! Applies a document of settings, one object after the other, by the operations that change single ones.
//! So their checks, approvals and audit entries apply. Nothing is removed.

pub(super) mod difference;
mod groups;
mod inventory;

use outrider_api as api;
use outrider_api::{
    AppliedObject, AppliedSettings, ApplySettingsRequest, CopyPolicyDefinition, FabricSettings,
    ReceiverDefinition, SetReceiverRequest, SettingsAction, TargetDefinition, check_losses,
    describe_losses, protection_warning,
};
use outrider_control::protection;
use outrider_proto::ids::VmKey;
use outrider_proto::shell::quote;
use outrider_settings::target::CopyPolicyChanges;
use outrider_state::State;
use serde::Serialize;
use tonic::Status;

use super::OperatorService;
use super::retention::effects;
use crate::settings::export;
use crate::spellings;

/// One application of a document.
struct Application<'s> {
    service: &'s OperatorService,
    dry_run: bool,
    /// A dry run that only looks for losses, and so tests no target.
    is_survey: bool,
    long_lock: bool,
    /// Whether a group has changed in a way that concerns retention.
    needs_state_backup: bool,
    /// What the document takes away, as sentences.
    losses: Vec<String>,
    /// The copies that stop, unless a policy of the document continues them.
    stopped_copies: Vec<api::StoppedCopy>,
    /// The settings before it.
    current: FabricSettings,
    /// In a dry run, the state with the groups that were previewed so far.
    planned: State,
    done: Vec<AppliedObject>,
}

impl OperatorService {
    /// The settings, without secrets.
    pub fn export_settings(&self) -> FabricSettings {
        self.read_copy(export)
    }

    /// Creates and changes what differs from the document.
    pub async fn apply_settings(
        &self,
        request: ApplySettingsRequest,
    ) -> Result<AppliedSettings, Status> {
        let ApplySettingsRequest { mut settings, dry_run, reduce_protection, long_lock } = request;
        spellings::convert_settings(&mut settings);
        let initial = self.read(State::clone);
        let current = export(&initial);
        adopt_target_names(&mut settings, &current);

        let application = |is_survey| Application {
            service: self,
            dry_run: dry_run || is_survey,
            is_survey,
            long_lock,
            needs_state_backup: false,
            losses: Vec::new(),
            stopped_copies: Vec::new(),
            current: current.clone(),
            planned: initial.clone(),
            done: Vec::new(),
        };
        if !dry_run && !reduce_protection {
            let survey = Box::pin(application(true).run(settings.clone(), &initial)).await;
            check_losses(&survey.losses, false)?;
        }

        let run = Box::pin(application(false).run(settings, &initial)).await;

        // One state backup serves all groups.
        let mut not_durable = None;
        if run.needs_state_backup && !dry_run {
            not_durable = effects::durability_warning(&self.leader.await_durability().await);
        }

        Ok(AppliedSettings {
            reduces_protection: !run.losses.is_empty(),
            dry_run,
            objects: run.done,
            not_durable,
        })
    }
}

/// After the loss of a fabric, the operator may have added a target again under another name.
fn adopt_target_names(document: &mut FabricSettings, current: &FabricSettings) {
    let has_name = |settings: &FabricSettings, name: &str| {
        settings.targets.iter().any(|target| target.name == name)
    };
    for existing in &current.targets {
        if has_name(document, &existing.name) {
            continue;
        }
        let mut targets = document.targets.iter_mut();
        let same =
            targets.find(|target| target.url == existing.url && !has_name(current, &target.name));
        let Some(target) = same else { continue };

        let former_name = std::mem::replace(&mut target.name, existing.name.clone());
        for policy in
            document.copy_policies.iter_mut().filter(|policy| policy.target == former_name)
        {
            policy.target.clone_from(&existing.name);
        }
    }
}

impl Application<'_> {
    async fn run(mut self, settings: FabricSettings, initial: &State) -> Self {
        for group in settings.groups {
            // A dry run waits for nothing, and the connection has to answer its pings meanwhile.
            tokio::task::yield_now().await;
            let result = Box::pin(self.group(group)).await;
            self.end(result);
        }
        for target in settings.targets {
            let result = self.target(target).await;
            self.end(result);
        }
        for policy in settings.copy_policies.clone() {
            let result = self.copy_policy(policy).await;
            self.end(result);
        }
        for receiver in settings.receivers {
            let result = self.receiver(receiver).await;
            self.end(result);
        }
        for (group, policy) in settings.standby_policies {
            let result = self.standby_policy(&group, policy).await;
            self.end(result);
        }
        for (name, host) in settings.hosts {
            let result = self.host(name, host).await;
            self.end(result);
        }
        for (name, vm) in settings.vms {
            let result = self.vm(&name, vm).await;
            self.end(result);
        }

        self.warn_of_lost_protection(initial);
        self.count_stopped_copies(&settings.copy_policies);
        self
    }

    async fn target(
        &mut self,
        TargetDefinition { name, url, mut settings }: TargetDefinition,
    ) -> Result<(), Status> {
        let old = self.current.targets.iter().find(|it| it.name == name).cloned();

        // The storage nodes of a new fabric may have other names.
        let is_unknown =
            |node: &mut String| !node.is_empty() && !self.planned.storage.nodes.contains_key(node);
        let mut unknown_node = None;
        if let Some(old) = &old
            && let Some(node) = settings.node.take_if(is_unknown)
        {
            settings.node.clone_from(&old.settings.node);
            unknown_node = Some(node);
        }

        let action = self.begin("target", &name, old.as_ref().map(|it| &it.settings), &settings)?;
        if let Some(node) = unknown_node {
            self.warn(inventory::left_out("storage node", &node));
        }
        let old_period = old.as_ref().and_then(|old| old.settings.immutable_for_ms);
        if settings.immutable_for_ms.is_some_and(|period| Some(period) < old_period) {
            self.lose("new copies get shorter locks".to_owned());
        }
        if let Some(old) = old.filter(|old| old.url != url) {
            self.warn(format!("it stays at {}", old.url));
        }
        let add = format!("outrider target add {} {}", quote(&name), quote(&url));
        let url = match action {
            _ if self.is_survey => return Ok(()),
            SettingsAction::Keep => return Ok(()),
            SettingsAction::Change => String::new(),
            SettingsAction::Create => url,
        };
        // The document comes from other machines, on which the folder was mounted.
        let allow_local = Some(settings.allow_local);
        let request = api::NewTarget { name, url, settings, dry_run: self.dry_run };
        match self.service.set_target(request, allow_local).await {
            Err(error) if action == SettingsAction::Create => Err(Status::failed_precondition(
                format!("add it with `{add}`, and apply the settings again: {}", error.message()),
            )),
            result => {
                let warnings = result?.probe.unwrap_or_default().warnings;
                warnings.into_iter().for_each(|warning| self.warn(warning));
                Ok(())
            }
        }
    }

    async fn copy_policy(
        &mut self,
        CopyPolicyDefinition { name, target, settings }: CopyPolicyDefinition,
    ) -> Result<(), Status> {
        let old = self.current.copy_policies.iter().find(|it| it.name == name).cloned();
        let action =
            self.begin("copy policy", &name, old.as_ref().map(|it| &it.settings), &settings)?;
        if let Some(old) = old.filter(|old| old.target != target) {
            return Err(Status::failed_precondition(format!(
                "it copies to target {:?}; give the new policy another name",
                old.target
            )));
        }
        if action == SettingsAction::Keep {
            return Ok(());
        }
        let group = settings.group.clone().unwrap_or_default();
        let (has_target, has_group) = (
            self.planned.offsite.find(&target).is_some(),
            super::group_named(&self.planned, &group),
        );
        // The operation cannot preview a policy whose target or group does not exist yet.
        if self.is_only_planned("target", &target)
            || has_target && self.is_only_planned("group", &group)
        {
            if action == SettingsAction::Change {
                self.lose(
                    "the VMs that stay in its former group are no longer copied by it".to_owned(),
                );
            }
            return if group.is_empty() { Ok(()) } else { has_group.map(drop) };
        }

        // The losses of the whole document have been accepted.
        let settings = CopyPolicyChanges { reduce_protection: true, ..settings };
        let dry_run = self.dry_run;
        let reply = if action == SettingsAction::Create {
            let request = api::NewCopyPolicy { name, target, group, settings, dry_run };
            self.service.add_copy_policy(request).await?
        } else {
            self.service.edit_copy_policy(&name, settings, dry_run).await?
        };
        self.warn_of_losses(
            (reply.expiring, "off-site copies"),
            reply.copy_loss.unwrap_or_default(),
        );
        Ok(())
    }

    async fn receiver(
        &mut self,
        ReceiverDefinition { name, settings, secrets }: ReceiverDefinition,
    ) -> Result<(), Status> {
        let old =
            self.current.receivers.iter().find(|it| it.name == name).map(|it| it.settings.clone());
        let action = self.begin("receiver", &name, old.as_ref(), &settings)?;
        if action == SettingsAction::Keep {
            return Ok(());
        }
        let hint = if secrets.is_none() {
            "; an export has no passwords and URLs, so add them under `secrets`"
        } else {
            ""
        };
        let request = SetReceiverRequest {
            name,
            settings,
            secrets: secrets.unwrap_or_default(),
            replace: true,
        };
        let checked = self.service.check_alert_receiver(request.clone());
        checked.map_err(|error| Status::invalid_argument(format!("{}{hint}", error.message())))?;
        if !self.dry_run {
            self.service.set_alert_receiver(request).await?;
        }
        Ok(())
    }

    /// Adds the result of the next object.
    fn begin<T: Serialize>(
        &mut self,
        kind: &str,
        name: &str,
        old: Option<&T>,
        new: &T,
    ) -> Result<SettingsAction, Status> {
        let is_repeated = self.done.iter().any(|it| it.kind == kind && it.name == name);
        let changes = difference::describe(old, new, matches!(kind, "receiver" | "standby policy"));
        let action = match old {
            None => SettingsAction::Create,
            Some(_) if changes.is_empty() => SettingsAction::Keep,
            Some(_) => SettingsAction::Change,
        };
        self.done.push(AppliedObject {
            kind: kind.to_owned(),
            name: name.to_owned(),
            action,
            changes,
            warnings: Vec::new(),
            error: None,
            option: None,
        });
        if is_repeated {
            Err(Status::invalid_argument("the settings have it twice; remove one"))
        } else {
            Ok(action)
        }
    }

    fn end(&mut self, result: Result<(), Status>) {
        if let Some(object) = self.done.last_mut() {
            object.option = result.as_ref().err().and_then(api::settling_key);
            object.error = result.err().map(|error| error.message().to_owned());
        }
    }

    fn warn(&mut self, warning: String) {
        if let Some(object) = self.done.last_mut() {
            object.warnings.push(warning);
        }
    }

    /// Records a loss that the present object causes.
    fn lose(&mut self, loss: String) {
        if let Some(object) = self.done.last_mut() {
            self.losses.push(format!("{} {:?}: {loss}", object.kind, object.name));
            object.warnings.push(loss);
        }
    }

    fn warn_of_losses(&mut self, (expiring, what): (u64, &str), loss: api::CopyLoss) {
        if expiring > 0 {
            self.lose(format!("{expiring} {what} expire"));
        }
        for vm in loss.vms {
            self.warn(format!(
                "VM {:?} is no longer copied to target {:?}, unless a later policy covers it",
                vm.name, vm.target
            ));
            self.stopped_copies.push(vm);
        }
    }

    fn count_stopped_copies(&mut self, policies: &[CopyPolicyDefinition]) {
        let mut vms = std::mem::take(&mut self.stopped_copies);
        vms.retain(|copy| {
            let key = copy.vm.parse::<VmKey>().ok();
            let group = key.and_then(|key| self.planned.group_of(&key)).map(|(_, it)| &it.name);

            !policies.iter().any(|policy| {
                policy.target == copy.target
                    && group.is_some()
                    && policy.settings.group.as_ref() == group
            })
        });

        self.losses.extend(describe_losses(&api::CopyLoss { vms, ..Default::default() }));
    }

    /// Compares the whole document, because a later object may give back what an earlier one took.
    fn warn_of_lost_protection(&mut self, initial: &State) {
        for loss in protection::losses::between(initial, &self.planned) {
            let changed_objects =
                self.done.iter_mut().filter(|object| object.action != SettingsAction::Keep);
            let cause = changed_objects.min_by_key(|object| {
                (
                    object.kind != "group",
                    object.name != loss.to_group,
                    object.name != loss.from_group,
                )
            });

            if let Some(object) = cause {
                self.losses.push(protection_warning(&loss));
                object.warnings.push(protection_warning(&loss));
            }
        }
    }

    fn is_only_planned(&self, kind: &str, name: &str) -> bool {
        let is_created =
            |it: &AppliedObject| it.action == SettingsAction::Create && it.error.is_none();
        self.dry_run
            && self.done.iter().any(|it| it.kind == kind && it.name == name && is_created(it))
    }
}
