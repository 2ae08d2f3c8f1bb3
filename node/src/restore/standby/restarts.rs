//! Notices that a standby has run again after the shutdown for its last backup. The coordinators miss
//! that while they cannot reach this host, and would end the failover without those writes.

use std::path::{Path, PathBuf};

use outrider_hypervisor::PowerState;
use outrider_proto::ids::VmGuid;
use serde::{Deserialize, Serialize};

use super::Host;
use crate::job::{JobError, record_file};

/// What has happened to a standby since Outrider last shut it down.
#[derive(Serialize, Deserialize, PartialEq, Eq)]
enum SinceShutdown {
    StillOff,
    Restarted,
}

impl Host<'_> {
    pub(super) async fn watch_for_restart(self, vm: VmGuid) -> Result<(), JobError> {
        record_file::write(self.shutdown_file(vm), &SinceShutdown::StillOff).await
    }

    /// Does nothing for a VM that is not watched.
    pub(super) async fn note_restart(self, vm: VmGuid) -> Result<(), JobError> {
        if self.since_shutdown(vm).await? != Some(SinceShutdown::StillOff) {
            return Ok(());
        }
        record_file::write(self.shutdown_file(vm), &SinceShutdown::Restarted).await
    }

    /// Finds the standbys that an administrator has started with the hypervisor's own tools.
    pub(super) async fn find_restarts(self) -> Result<(), JobError> {
        for file in record_file::list(shutdown_folder(self.state_dir)).await? {
            let Some(vm) = file.file_stem().and_then(|stem| stem.to_str()?.parse().ok()) else {
                continue;
            };

            // In this order, because the VM may still be running before the shutdown is recorded.
            if self.since_shutdown(vm).await? == Some(SinceShutdown::StillOff)
                && let Ok(found) = self.hypervisor.local_vm(vm).await
                && matches!(
                    found.power,
                    PowerState::Running | PowerState::Paused | PowerState::Saved
                )
            {
                self.note_restart(vm).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn require_no_restart(self, vm: VmGuid, name: &str) -> Result<(), JobError> {
        if self.since_shutdown(vm).await? != Some(SinceShutdown::Restarted) {
            return Ok(());
        }

        Err(JobError::TargetTaken(format!(
            "VM {name:?} has run again after its last backup, and no recovery point has what it \
             wrote then: repeat the command, which backs it up again"
        )))
    }

    pub(super) async fn forget_shutdown(self, vm: VmGuid) {
        record_file::remove(self.shutdown_file(vm)).await;
    }

    async fn since_shutdown(self, vm: VmGuid) -> Result<Option<SinceShutdown>, JobError> {
        record_file::read(self.shutdown_file(vm)).await
    }

    fn shutdown_file(self, vm: VmGuid) -> PathBuf {
        shutdown_folder(self.state_dir).join(format!("{vm}.json"))
    }
}

fn shutdown_folder(state_dir: &Path) -> PathBuf {
    state_dir.join("shutdowns")
}
