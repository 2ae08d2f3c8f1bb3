//! QEMU and KVM under libvirt (docs/operations/libvirt.md). Unix only.
//!
//! | module | job |
//! | --- | --- |
//! | `rpc`, `client` | libvirt's protocol, and the calls that the agent uses |
//! | `xml`, `domain`, `image` | the facts in a domain's XML and in the headers of its images |
//! | `inventory` | the domains of this host, and how they change |
//! | `shared_images` | which domains use an image, and whether a backup may write to it |
//! | `backup` | checkpoints, dirty bitmaps, and how both yield to the administrator |
//! | `definition` | a domain's files in a recovery point, and the XML of a restored domain |
//! | `restore` | defines and replaces domains; instant recovery; boot tests |
//! | `doctor` | problems that would prevent backups |

#![cfg(unix)]

mod backup;
mod client;
mod definition;
mod doctor;
mod domain;
mod error;
mod image;
mod inventory;
mod restore;
mod rpc;
mod shared_images;
mod xml;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_hypervisor::config::QemuConfig;
use outrider_hypervisor::{
    BootTest, DirtyBitmaps, DiskAttachment, DiskEncryption, Hypervisor, InstantRecovery,
    PlannedVms, RollbackHost, StandbyHost,
};
// For all file operations, because a volume may not answer.
use outrider_process::runtime::blocking::run as blocking;
use outrider_process::runtime::tasks::{TaskGroup, TaskSpawner};
use outrider_proto::ids::{FabricId, VmGuid};
use outrider_qemu::BitmapNames;
use outrider_qemu::image::overlay::ExportServers;

pub use backup::hook::PATH as HOOK_PATH;
pub use doctor::examine;

use crate::backup::Checkpoints;
use crate::backup::contention::AdminClient;
use crate::client::Client;
use crate::inventory::DomainTable;
use crate::restore::files::HostReadings;

/// Where libvirt keeps its state.
const STATE_DIR: &str = "/var/lib/libvirt";

/// Whether a system-wide libvirt runs on this machine or starts on demand, and this process may use it.
#[must_use]
pub fn is_available() -> bool {
    rustix::process::geteuid().is_root() && client::find_socket().is_some()
}

/// The domains of this host's libvirt.
#[derive(Clone)]
pub struct Libvirt {
    host: Arc<Host>,
    /// Lets the threads that read disks call libvirt.
    runtime: tokio::runtime::Handle,
    /// Dropping this value ends the tasks.
    _tasks: Arc<TaskGroup>,
    readings: HostReadings,
}

/// What the backend shares with its tasks.
struct Host {
    client: Client,
    admin: tokio::sync::Mutex<Option<AdminClient>>,
    config: QemuConfig,
    /// The agent's folder for records and definitions of domains.
    work_dir: PathBuf,
    bitmaps: BitmapNames,
    domains: DomainTable,
    checkpoints: Checkpoints,
    /// Domains that a task is going to thaw.
    thawing: parking_lot::Mutex<BTreeSet<VmGuid>>,
    exports: ExportServers,
    tasks: TaskSpawner,
}

impl Libvirt {
    /// Starts to follow the domains. libvirt may start later than the agent.
    #[must_use]
    pub fn start(config: QemuConfig, state_dir: &Path, fabric: FabricId, tasks: TaskGroup) -> Self {
        let libvirt = Self::beside_agent(config, state_dir, fabric, tasks);
        let (host, tasks) = (&libvirt.host, &libvirt.host.tasks);
        tasks.spawn("events", host.clone().follow_events());
        tasks.spawn("backup jobs", host.clone().supervise_jobs());
        tasks.spawn("bitmaps", host.clone().guard_bitmaps());
        tasks.spawn("orphans", host.clone().remove_orphans());
        libvirt
    }

    /// Does only what it is called for, and so leaves the backups of a running agent alone.
    #[must_use]
    pub fn beside_agent(
        config: QemuConfig,
        state_dir: &Path,
        fabric: FabricId,
        tasks: TaskGroup,
    ) -> Self {
        let host = Arc::new(Host {
            client: Client::default(),
            admin: tokio::sync::Mutex::default(),
            config,
            work_dir: state_dir.join("libvirt"),
            bitmaps: BitmapNames::of(fabric),
            domains: DomainTable::default(),
            checkpoints: Checkpoints::default(),
            thawing: parking_lot::Mutex::default(),
            exports: ExportServers::default(),
            tasks: tasks.spawner(),
        });

        Self {
            host,
            runtime: tokio::runtime::Handle::current(),
            _tasks: Arc::new(tasks),
            readings: HostReadings::default(),
        }
    }
}

impl Hypervisor for Libvirt {
    fn instant_recovery(&self) -> Option<&dyn InstantRecovery> {
        Some(self)
    }

    fn planned_vms(&self) -> Option<&dyn PlannedVms> {
        Some(self)
    }

    fn disk_encryption(&self) -> Option<&dyn DiskEncryption> {
        Some(self)
    }

    fn disk_attachment(&self) -> Option<&dyn DiskAttachment> {
        Some(self)
    }

    fn standby_host(&self) -> Option<&dyn StandbyHost> {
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

    fn for_plan(&self) -> Option<Arc<dyn Hypervisor>> {
        Some(Arc::new(Self { readings: HostReadings::kept(), ..self.clone() }))
    }
}

impl Host {
    /// The agent's folder for one domain. It exists once the domain was backed up on this host.
    fn domain_dir(&self, vm: VmGuid) -> PathBuf {
        self.work_dir.join(vm.to_string())
    }

    /// Runs `work` until it ends or the agent stops.
    async fn until_stopped(&self, work: impl Future<Output = ()>) {
        self.tasks.token().run_until_cancelled(work).await;
    }
}

/// The folders that VMs may be restored to.
fn restore_roots(config: &QemuConfig) -> Vec<PathBuf> {
    match config.images.as_slice() {
        [] => vec![Path::new(STATE_DIR).join("images")],
        configured => configured.to_vec(),
    }
}
