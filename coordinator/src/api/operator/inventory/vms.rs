//! Acts on one VM.

use outrider_api as api;
use outrider_proto::ids::{CleanupTaskId, VmKey};
use outrider_state::Change;
use serde_json::json;
use tonic::Status;

use super::{view, vm_settings};
use crate::api::facts::decide;
use crate::api::operator::names::{self, NameError};
use crate::api::operator::refusals::named;
use crate::api::operator::targets::losses;
use crate::api::operator::{OperatorService, confirmations};
use crate::api::refused;

impl OperatorService {
    /// Has the VM's host start it.
    pub async fn start_vm(&self, wanted: &str) -> Result<api::StartedVm, Status> {
        // Starting a VM does not change the state, so only this lookup applies the caller's scope.
        let vm = self.visible_vm(wanted)?;
        let found = self.read(|state| {
            let found = state.vms.get(&vm)?;
            Some((found.name.clone(), found.host.clone()?))
        });
        let (name, host) = found.ok_or_else(|| named(NameError::UnknownVm(wanted.to_owned())))?;
        if let Some(refusal) = self.read(|state| state.failover_refusal(&vm)) {
            return Err(refused(&refusal));
        }

        self.note("start VM", &name).await?;
        let started = self.leader.start_vm(&host, vm.guid).await;
        started.map_err(|error| Status::failed_precondition(error.of_start(&name, &host)))?;
        Ok(api::StartedVm { name, host })
    }

    pub async fn settle_vm(&self, wanted: &str) -> Result<api::VmAnswer, Status> {
        let vm = self.visible_vm(wanted)?;
        self.as_previewed(|state| confirmations::settlement(state, wanted))?;

        self.propose(Change::SettleVm { vm: vm.clone() }).await?;
        tracing::info!(
            operator = self.caller.name,
            %vm,
            "the cleanup alarm of a deleted VM was dismissed"
        );

        self.vm_answer(&vm)
    }

    pub async fn pause_vm(
        &self,
        wanted: &str,
        request: api::PauseRequest,
    ) -> Result<api::VmAnswer, Status> {
        let vm = self.visible_vm(wanted)?;
        let by = request.paused.then(|| self.caller.name.clone());

        self.change_vm(&vm, Change::PauseVm { vm: vm.clone(), by }).await
    }

    pub async fn release_vm(&self, wanted: &str) -> Result<api::VmAnswer, Status> {
        let vm = self.visible_vm(wanted)?;
        if !vm.profile().has_disks {
            let noun = vm.profile().noun;
            let why = format!("{wanted:?} is a {noun}, and has no change tracking to release");
            return Err(Status::failed_precondition(why));
        }

        let duty = CleanupTaskId::random();
        self.change_vm(&vm, Change::ReleaseTracking { vm: vm.clone(), duty }).await
    }

    pub async fn set_disk_exclusion(
        &self,
        wanted: &str,
        choice: api::DiskChoice,
        excluded: bool,
    ) -> Result<api::VmAnswer, Status> {
        let (vm, change) =
            self.read(|state| vm_settings::exclusion(state, wanted, &choice.disk, excluded))?;
        decide(|facts| {
            let Change::ExcludeDisk { disk, .. } = &change else { return };
            let name = self.read(|state| state.vms.get(&vm).map(|vm| vm.name.clone()));
            let exclusion = json!({ "disk_id": disk.id, "slot": disk.slot, "excluded": excluded });
            let topic = facts.topic(&format!("disks of {vm}"));
            topic.add("disk", &name.unwrap_or_default(), &exclusion);
        })?;

        if choice.dry_run {
            return self.vm_answer(&vm);
        }
        self.change_vm(&vm, change).await
    }

    pub async fn set_guardian_confirmation(
        &self,
        wanted: &str,
        confirmed: bool,
    ) -> Result<api::VmAnswer, Status> {
        let (vm, change) =
            self.read(|state| vm_settings::confirmation(state, wanted, confirmed))?;
        self.as_previewed(|state| confirmations::guardians(state, wanted))?;

        self.change_vm(&vm, change).await
    }

    pub async fn forget_vm(&self, wanted: &str) -> Result<api::ForgottenVm, Status> {
        // A former instance has left the list by itself, and its id must not forget the workload.
        let passed_on = self.read(|state| {
            let (key, vm) = state.vms.get_key_value(names::successor(state, wanted)?)?;
            Some(api::ForgottenVm {
                name: vm.name.clone(),
                successor: key.to_string(),
                ..api::ForgottenVm::default()
            })
        });
        if let Some(answer) = passed_on {
            return Ok(answer);
        }

        let vm = self.read(|state| names::vm_to_forget(state, wanted)).map_err(named)?;
        self.read(|state| state.check_no_clone_follows(&vm)).map_err(|why| refused(&why))?;

        let change = Change::ForgetVm { vm: vm.clone() };
        let copy_loss = self.copy_loss(change.clone()).ok();
        decide(|facts| {
            let loss = copy_loss.clone().unwrap_or_default();
            self.read(|state| losses::state_facts(facts, state, &change, &loss));
        })?;

        let answer = self.read(|state| api::ForgottenVm {
            name: state.vms.get(&vm).map(|vm| vm.name.clone()).unwrap_or_default(),
            points: state.points.totals(&vm).count(),
            successor: state.successor(&vm).map(|key| key.to_string()).unwrap_or_default(),
            copy_loss,
        });

        self.propose(change).await?;
        tracing::info!(
            operator = self.caller.name,
            %vm,
            name = answer.name,
            "a VM that is gone was forgotten"
        );
        Ok(answer)
    }

    /// The VM of this name or id among those that the caller may see.
    fn visible_vm(&self, wanted: &str) -> Result<VmKey, Status> {
        self.read_copy(|state| names::vm(state, wanted)).map_err(named)
    }

    /// Makes a change, and shows the VM as it is then.
    async fn change_vm(&self, vm: &VmKey, change: Change) -> Result<api::VmAnswer, Status> {
        self.propose(change).await?;
        // These decide what is backed up. A state backup that fails has an alarm of its own.
        self.made_durable(api::RetentionEffect::default()).await;

        self.vm_answer(vm)
    }

    fn vm_answer(&self, key: &VmKey) -> Result<api::VmAnswer, Status> {
        let overview = self.leader.protection();
        let vm = self.read(|state| view::vms(state, &overview, vec![key.clone()])).pop();

        Ok(api::VmAnswer { vm: vm.ok_or_else(|| named(NameError::UnknownVm(key.to_string())))? })
    }
}
