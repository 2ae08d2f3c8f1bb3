//! The fourth phase: starts the restored VM, if the operator asked for that.
//!
//! | file | job |
//! | --- | --- |
//! | `boot` | checks whether the VM boots |
//! | `screenshots` | keeps the screen of a test restore's VM, and gives it to the leader |
//! | `instant_recovery` | runs the VM from its recovery point while its disks are hydrated |

pub(crate) mod boot;
pub(crate) mod instant_recovery;
pub(crate) mod screenshots;

use outrider_hypervisor::PowerState;
use outrider_proto::ids::VmGuid;
use outrider_proto::rpc::SwitchChoice;

use super::VmRestore;
use super::request::StartMode;
use super::write::takeover;
use crate::job::JobError;

impl VmRestore<'_> {
    /// Looks whether the VM would start on the network of its running original. The plan knew only
    /// whether that ran before the disks were written.
    ///
    /// A VM that was taken for lost then stays off. A copy is on that network only on request.
    pub(super) async fn check_for_twin(&mut self, vm: VmGuid) -> Result<(), JobError> {
        let Some(twin) = self.running_twin(vm).await? else { return Ok(()) };

        let consequence = if self.request.is_recovery {
            self.has_left_unstarted = true;
            self.new.stays_off = true;
            "the restored VM was not started: delete the one that you do not need"
        } else {
            "the two conflict on one network; --disconnect avoids this"
        };
        self.warnings.push(format!(
            "VM {twin:?} is running with the same computer name and static IP addresses, so \
             {consequence}"
        ));
        Ok(())
    }

    /// The name of the original or of its stand-in, if that runs on a network that `vm` would join.
    async fn running_twin(&self, vm: VmGuid) -> Result<Option<String>, JobError> {
        let networks = &self.request.networks;
        let choices = networks
            .choices
            .iter()
            .map(|(from, to)| SwitchChoice { from: from.clone(), to: to.clone() });
        let keeps_a_switch = self.manifest.machine.keeps_a_switch(&Vec::from_iter(choices));

        let joins_network =
            self.request.starts_vm() && !networks.disconnect && keeps_a_switch != Some(false);
        if !joins_network || self.target.replaces.is_some() {
            return Ok(None);
        }

        // The coordinators learn of a start on this host only a moment later.
        if let Some(original) = self.new.original.filter(|original| original.guid != vm)
            && let Ok(state) = self.context.hypervisor.vm(original.guid).await
            && state.vm.power == PowerState::Running
            && !self.request.is_test()
        {
            return Ok(Some(state.vm.name));
        }

        let name = takeover::status(self.context).await?.running_original;
        Ok((!name.is_empty()).then_some(name))
    }

    pub(super) async fn start(&mut self, vm: VmGuid) -> Result<(), JobError> {
        let request = self.request;

        match &request.start {
            _ if self.has_left_unstarted => Ok(()),
            StartMode::LeaveOff => Ok(()),
            StartMode::PowerOn => {
                self.context.phase("starting the VM");
                match self.context.hypervisor.start_vm(&self.context.lease, vm).await {
                    Ok(()) => Ok(()),
                    Err(error) => self.leave_to_new_owner(vm, error.into()).await,
                }
            }
            StartMode::CheckBoot(check) => self.boot(vm, check).await,
        }
    }

    /// Returns `error`, unless the VM was not started because it has migrated. The job follows only a
    /// VM whose GUID the coordinators know.
    async fn leave_to_new_owner(&mut self, vm: VmGuid, error: JobError) -> Result<(), JobError> {
        if error.is_superseded() || self.request.keeps_guid() {
            return Err(error);
        }
        let Ok(inventory) = self.context.hypervisor.inventory().await else { return Err(error) };
        let Ok(Some(owner)) = self.inputs().other_owner(vm, &inventory).await else {
            return Err(error);
        };

        self.warnings.push(format!(
            "VM {:?} moved to the cluster node {owner} before the restore could start it: start \
             it there if it is off",
            self.target.name
        ));
        self.has_left_unstarted = true;
        Ok(())
    }
}
