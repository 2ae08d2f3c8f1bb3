//! Shuts one side of a failover down so that it stays off, and starts one.

use std::path::PathBuf;
use std::time::Duration;

use outrider_hypervisor::PowerState;
use outrider_proto::ids::VmGuid;
use outrider_proto::rpc::BootCheck;
use tokio::time::{Instant, sleep};

use super::{Host, support};
use crate::job::{JobError, record_file};
use crate::restore::request;
use crate::restore::start::boot;

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(600);
/// A guest that is still booting ignores the request.
const REQUEST_INTERVAL: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Host<'_> {
    /// Turns its autostart off and remembers its disks, until [`Self::start`].
    pub(super) async fn fence(self, vm: VmGuid) -> Result<(), JobError> {
        let support = support(self.hypervisor)?;
        if let Some(action) = support.autostart(vm).await? {
            record_file::write(self.autostart_file(vm), &action).await?;
        }
        support.set_autostart(self.lease, vm, None).await?;
        self.record_layout(vm).await
    }

    pub(super) async fn shut_down(
        self,
        vm: VmGuid,
        turn_off: bool,
        keeps_autostart: bool,
    ) -> Result<(), JobError> {
        // A last backup follows. A disk that it could not read may have been added since the plan.
        if keeps_autostart && self.hypervisor.local_vm(vm).await?.power != PowerState::Off {
            support(self.hypervisor)?.disks_at_rest(vm).await?;
        }

        // An original that an earlier step has fenced stays fenced if it refuses to shut down.
        let had_autostart = support(self.hypervisor)?.autostart(vm).await?.is_some();
        self.fence(vm).await?;
        let stopped = self.until_off(vm, turn_off).await;
        if stopped.is_ok() {
            // Now this takes its cluster role offline.
            self.fence(vm).await?;
        }
        if stopped.is_err() && had_autostart || keeps_autostart {
            self.restore_autostart(vm).await?;
        }
        stopped
    }

    async fn until_off(self, vm: VmGuid, turn_off: bool) -> Result<(), JobError> {
        if turn_off {
            support(self.hypervisor)?.power_off(self.lease, vm).await?;
        }
        let (began, mut asked) = (Instant::now(), None::<Instant>);
        loop {
            let found = self.hypervisor.local_vm(vm).await?;
            match found.power {
                PowerState::Off => return Ok(()),
                power
                    if began.elapsed() > SHUTDOWN_TIMEOUT
                        || asked.is_none()
                            && matches!(power, PowerState::Saved | PowerState::Paused) =>
                {
                    return Err(JobError::HostUnsuitable(format!(
                        "VM {:?} is still {}, because its guest has not shut down: shut it down \
                         yourself, or add --turn-off",
                        found.name,
                        power.as_str()
                    )));
                }
                PowerState::Running if asked.is_none_or(|it| it.elapsed() > REQUEST_INTERVAL) => {
                    let requested =
                        support(self.hypervisor)?.request_shutdown(self.lease, vm).await;
                    // A guest that is shutting down may refuse further requests.
                    if asked.replace(Instant::now()).is_none() {
                        requested?;
                    }
                }
                _ => sleep(POLL_INTERVAL).await,
            }
            self.lease.check()?;
        }
    }

    /// Removes the VM of a failover from a host that it has moved to. Its disks stay.
    pub(super) async fn unregister_moved(self, vm: VmGuid) -> Result<(), JobError> {
        let found = match self.hypervisor.local_vm(vm).await {
            // The leader goes on only when no host lists the VM.
            Err(error) if error.is_absent() => return Ok(()),
            found => found?,
        };
        if found.power != PowerState::Off {
            return Err(JobError::TargetTaken(format!(
                "VM {:?} is {} again after its last backup: try again, and leave it off",
                found.name,
                found.power.as_str()
            )));
        }
        self.require_no_restart(vm, &found.name).await?;

        // Waits for the merges of its checkpoints.
        self.hypervisor.prepare_replacement(self.lease, vm, &mut Vec::new()).await?;
        self.hypervisor.remove_vm(self.lease, vm).await?;
        self.forget(vm).await;
        Ok(())
    }

    /// Removes all that this host has noted when it shut the VM down.
    pub(super) async fn forget(self, vm: VmGuid) {
        self.forget_autostart(vm).await;
        self.forget_layout(vm).await;
        self.forget_shutdown(vm).await;
    }

    /// Returns what was seen.
    pub(super) async fn start(
        self,
        vm: VmGuid,
        name: &str,
        boot_check: Option<BootCheck>,
    ) -> Result<String, JobError> {
        self.note_restart(vm).await?;
        self.restore_autostart(vm).await?;
        self.forget_layout(vm).await;
        let Some(check) = boot_check.as_ref().map(request::boot_check) else {
            let found = self.hypervisor.local_vm(vm).await;
            let was_running = found.is_ok_and(|vm| vm.power == PowerState::Running);
            self.hypervisor.start_vm(self.lease, vm).await?;

            let result = if was_running { "was running already" } else { "was started" };
            return Ok(format!("VM {name:?} {result}"));
        };
        boot::check_supported(self.hypervisor.as_ref(), &check)?;
        let report =
            boot::boot_test(self.hypervisor.as_ref())?.boot_vm(self.lease, vm, &check).await?;
        let sentence = report.sentence(name);
        if report.evidence.is_some() { Ok(sentence) } else { Err(JobError::NotBooted(sentence)) }
    }

    async fn restore_autostart(self, vm: VmGuid) -> Result<(), JobError> {
        if let Some(action) = record_file::read(self.autostart_file(vm)).await? {
            support(self.hypervisor)?.set_autostart(self.lease, vm, Some(action)).await?;
            self.forget_autostart(vm).await;
        }
        Ok(())
    }

    async fn forget_autostart(self, vm: VmGuid) {
        record_file::remove(self.autostart_file(vm)).await;
    }

    fn autostart_file(self, vm: VmGuid) -> PathBuf {
        self.state_dir.join("autostart").join(format!("{vm}.json"))
    }
}
