//! QEMU and KVM, over QMP (docs/operations/qemu.md). Unix only.
//!
//! | module | job |
//! | --- | --- |
//! | `backend` | the implementations of the hypervisor traits |
//! | `monitor` | clients of the monitor and of the guest agent |
//! | `inventory` | the QEMU processes of this host: identity, state, disks and changes |
//! | `checkpoint` | a consistent moment of all disks, and the dirty bitmaps that track changes since |
//! | [`image`] | reads and writes disk images through NBD |
//! | `definition` | a VM's command line, and how a restore rewrites it (pure) |
//! | `restore` | defines and starts restored VMs; instant recovery |
//! | `boot` | detects whether a restored VM boots |
//! | `gateway` | the disks of a recovery point as writable NBD exports |
//! | `names` | the names of Outrider's nodes and bitmaps (pure) |
//! | [`doctor`] | problems that would prevent backups of this host's VMs |

#![cfg(unix)]

mod backend;
mod boot;
mod checkpoint;
mod definition;
pub mod doctor;
mod error;
mod gateway;
pub mod image;
mod inventory;
mod monitor;
mod names;
mod restore;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::ids::{CheckpointId, FabricId, VmGuid};
use parking_lot::Mutex;

pub use boot::console::ConsoleTranscript;
pub use boot::read_console_file;
pub use boot::screen::{Screenshot, SettleDetector};
pub use checkpoint::scratch::{free_bytes, scratch_problem};
pub use error::QemuError;
pub use gateway::Gateway;
pub use inventory::chain::{identify_image, modified_ns};
pub use inventory::mounts::volumes;
pub use monitor::blocks::{DirtyBitmap, bitmap_granularity, disk_id};
pub use monitor::qmp::{QmpError, Version};
pub use monitor::{commands, replies, wire};
pub use names::{BitmapNames, OwnBitmap};

use outrider_hypervisor::config::QemuConfig;
use outrider_hypervisor::{
    BootTest, DirtyBitmaps, Hypervisor, HypervisorError, InstantRecovery, RollbackHost,
};

use crate::checkpoint::freeze::GuestFreezer;
use crate::checkpoint::{BrokenCheckpoints, Checkpoints};
use crate::image::nbd_disk::{ExportInfo, ReadLimits};
use crate::image::overlay::ExportServers;
use crate::inventory::fleet::Fleet;
use crate::inventory::machine::Machine;

/// The oldest version that is tested. Since 7.1, copy-before-write can abandon a checkpoint instead
/// of failing a guest's write.
pub const MIN_VERSION: Version = Version(7, 2, 0);
/// Before this version, QEMU's NBD server crashes the whole VM when a client disconnects from an
/// export whose disk is in an iothread (seen with 7.2: an assertion in
/// `nbd_blockdev_client_closed`). Such VMs are not backed up.
const MIN_IOTHREAD_VERSION: Version = Version(9, 0, 0);
const IN_IOTHREAD: &str = "the VM uses iothreads and its QEMU is older than 9.0, which crashes when a reader of such a disk leaves; \
                           update QEMU, or start the VM without iothreads";
const TOO_OLD: &str = "its QEMU is older than 7.2; update QEMU and restart the VM";

/// The QEMU processes of one host.
pub struct Qemu {
    config: QemuConfig,
    scratch: PathBuf,
    fleet: Fleet,
    /// Dropping this value ends the tasks.
    _tasks: TaskGroup,
    /// Open exports, by the path under which jobs read them.
    exports: Mutex<HashMap<PathBuf, OpenExport>>,
    /// Limits of the read rate, by VM.
    rates: Mutex<HashMap<VmGuid, ReadLimits>>,
    export_servers: ExportServers,
}

#[derive(Clone)]
struct OpenExport {
    vm: VmGuid,
    checkpoint: CheckpointId,
    index: usize,
    export: ExportInfo,
}

impl Qemu {
    /// Starts to look for the QEMU processes of this host.
    ///
    /// # Errors
    /// [`QemuError::Scratch`]: the folder for scratch files cannot be used.
    pub async fn start(
        config: QemuConfig,
        agent_scratch: &Path,
        state_dir: &Path,
        fabric: FabricId,
        tasks: TaskGroup,
    ) -> Result<Self, QemuError> {
        let scratch = config.scratch.clone().unwrap_or_else(|| agent_scratch.to_owned());
        // Tested at the start, so that a wrong setting is reported now and not during the first
        // backup.
        drop(checkpoint::scratch::file(&scratch, &[], 512)?);
        if let Err(error) = std::fs::create_dir_all(&config.sockets) {
            let folder = config.sockets.display();
            tracing::warn!(%folder, %error, "cannot create the folder for the VMs' sockets");
        }
        let held = GuestFreezer {
            folder: state_dir.join("held"),
            freeze: config.freeze,
            agent_timeout: config.guest_agent,
            tasks: tasks.spawner(),
        };
        let checkpoints = Checkpoints {
            bitmaps: BitmapNames::of(fabric),
            scratch: scratch.clone(),
            state_dir: state_dir.to_owned(),
            scratch_limit: config.scratch_limit.0,
            freezer: held,
            broken: BrokenCheckpoints::default(),
        };
        let fleet = Fleet::start(config.sockets.clone(), checkpoints, &tasks).await;
        let (exports, rates, loans) =
            (Mutex::default(), Mutex::default(), ExportServers::default());
        Ok(Self { config, scratch, fleet, _tasks: tasks, exports, rates, export_servers: loans })
    }

    fn machine(&self, vm: VmGuid) -> Result<Arc<Machine>, HypervisorError> {
        match self.fleet.find(vm) {
            Some(machine) => Ok(machine),
            None if self.definition(vm).is_some() => Err(QemuError::NotRunning { vm }.into()),
            None => Err(HypervisorError::NoSuchVm { vm }),
        }
    }

    fn checkpoints_of(&self) -> &Checkpoints {
        self.fleet.checkpoints()
    }
}

impl Hypervisor for Qemu {
    fn instant_recovery(&self) -> Option<&dyn InstantRecovery> {
        Some(self)
    }

    fn rollback_host(&self) -> Option<&dyn RollbackHost> {
        Some(self)
    }

    fn boot_test(&self) -> Option<&dyn BootTest> {
        Some(self)
    }

    fn dirty_bitmaps(&self) -> Option<&dyn DirtyBitmaps> {
        Some(self)
    }
}
