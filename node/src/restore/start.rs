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

use outrider_proto::ids::VmGuid;

use super::VmRestore;
use super::request::StartMode;
use crate::job::JobError;

impl VmRestore<'_> {
    pub(super) async fn start(&mut self, vm: VmGuid) -> Result<(), JobError> {
        let request = self.request;

        match &request.start {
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
        // Nobody has seen the VM start, so the old disks remain the way back.
        self.progress.deletions = None;
        Ok(())
    }
}
