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
                Ok(self.context.hypervisor.start_vm(&self.context.lease, vm).await?)
            }
            StartMode::CheckBoot(check) => self.boot(vm, check).await,
        }
    }
}
