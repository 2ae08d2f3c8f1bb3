//! One running QEMU: its identity, its state and its disks.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use outrider_hypervisor::facts::DiskFileFormat;
use outrider_hypervisor::history::{BlockJobs, ImageFile};
use outrider_hypervisor::truncate_notes;
use outrider_hypervisor::{BackupBlocker, PowerState, VmDisk, VmImages, VmSummary};
use outrider_process::runtime::tasks::TaskSpawner;
use outrider_proto::ids::VmGuid;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::checkpoint::reverts::is_libvirt_domain;
use crate::error::QemuError;
use crate::inventory::mounts;
use crate::monitor::blocks::{self, BlockDisk};
use crate::monitor::commands;
use crate::monitor::qmp::{Qmp, QmpError, QmpEvent};
use crate::monitor::replies::{BlockNode, MigrationCapability, StatusInfo};
use crate::names;
use crate::restore::process::started_with;

const SAME_UUID: &str = "the VM was started with the UUID of another one";

/// A QEMU process with an open monitor.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) qmp: Qmp,
    pub(crate) vm: VmGuid,
    /// The UUID that the VM was started with.
    pub(crate) uuid: VmGuid,
    pub(crate) name: String,
    pub(crate) is_libvirt_domain: bool,
    /// Held during changes of the block graph, so that there is only one at a time.
    pub(crate) graph: tokio::sync::Mutex<()>,
    /// Held while the VM is stopped for a short time, until it runs again.
    pub(crate) pause: Arc<tokio::sync::Mutex<()>>,
    /// Whether an outgoing migration is in progress.
    migrating: AtomicBool,
    /// Whether a checkpoint of Outrider may be open.
    has_checkpoint: AtomicBool,
    /// Set if the VM has the UUID of another one. `vm` is then an id that only Outrider uses.
    held_back: Option<BackupBlocker>,
    /// As [`VmImages::process`].
    process: String,
    /// As [`VmImages::arrived`].
    arrived: AtomicBool,
    /// As [`VmImages::previous_missing`].
    pub(crate) previous_missing: bool,
    last: Mutex<Option<VmSummary>>,
    /// The identities of its images, by node and file name.
    pub(crate) identities: tokio::sync::Mutex<HashMap<(String, String), ImageFile>>,
    jobs: Mutex<BlockJobs>,
}

impl Machine {
    /// Connects to a monitor, identifies the VM, and enables migration events.
    ///
    /// # Errors
    /// [`QemuError`].
    pub(crate) async fn open(
        socket: &Path,
        tasks: &TaskSpawner,
    ) -> Result<(Self, mpsc::Receiver<QmpEvent>), QemuError> {
        let (machine, events) = Self::inspect(socket, tasks).await?;
        machine.enable_migration_events().await;
        Ok((machine, events))
    }

    /// Like [`Self::open`], but changes nothing in QEMU.
    ///
    /// # Errors
    /// [`QemuError`].
    pub(crate) async fn inspect(
        socket: &Path,
        tasks: &TaskSpawner,
    ) -> Result<(Self, mpsc::Receiver<QmpEvent>), QemuError> {
        let (qmp, events) = Qmp::connect(socket, tasks).await?;
        let uuid = qmp.execute(commands::query_uuid()).await?.uuid;
        let vm = Uuid::try_parse(&uuid).ok().filter(|u| !u.is_nil());
        let Some(vm) = vm else {
            return Err(QemuError::NoUuid { vm: stem(socket) });
        };
        let name = qmp.execute(commands::query_name()).await?.name;
        let name = if name.is_empty() { stem(socket) } else { name };
        let machine = Self {
            process: qmp.peer().and_then(process_id).unwrap_or_default(),
            is_libvirt_domain: is_libvirt_domain(&started_with(qmp.peer()).0),
            qmp,
            vm: VmGuid(vm),
            uuid: VmGuid(vm),
            name,
            graph: tokio::sync::Mutex::new(()),
            pause: Arc::default(),
            migrating: AtomicBool::new(false),
            has_checkpoint: AtomicBool::new(false),
            held_back: None,
            arrived: AtomicBool::new(false),
            previous_missing: false,
            last: Mutex::new(None),
            identities: tokio::sync::Mutex::default(),
            jobs: Mutex::new(BlockJobs { connection: Uuid::new_v4(), ..BlockJobs::default() }),
        };
        Ok((machine, events))
    }

    /// Enables MIGRATION events, which are off by default. They cannot be enabled during a
    /// migration; the agent then relies on RESUME and STOP.
    async fn enable_migration_events(&self) {
        let wanted = [MigrationCapability { capability: "events".into(), state: true }];
        if let Err(e) = self.qmp.execute(commands::migrate_set_capabilities(&wanted)).await {
            tracing::debug!(vm = self.name, error = %e, "cannot enable migration events");
        }
        self.query_migration().await;
    }

    /// Queries QEMU for an outgoing migration, because events may have been missed.
    pub(crate) async fn query_migration(&self) {
        let arriving = self.run_state().await.is_ok_and(|s| s == "inmigrate");
        match self.qmp.execute(commands::query_migrate()).await {
            Ok(StatusInfo { status }) => {
                self.set_migrating(is_leaving(&status) && !arriving);
                self.arrived.fetch_or(arriving || status == "completed", Ordering::AcqRel);
            }
            Err(e) => {
                tracing::debug!(vm = self.name, error = %e, "cannot query the migration state");
            }
        }
    }

    /// Shows the VM under an id of its own, and as one that cannot be backed up.
    pub(crate) fn hold_back(&mut self, id: VmGuid, why: BackupBlocker) {
        self.vm = id;
        self.held_back = Some(why);
    }

    /// Whether the VM runs here, and not only its migration.
    pub(crate) async fn is_here(&self) -> bool {
        self.summary().await.is_ok_and(|seen| seen.realized)
    }

    /// The guest agent's socket, if it exists.
    pub(crate) fn agent_socket(&self) -> Option<PathBuf> {
        let socket = self.qmp.socket().with_extension("qga");
        socket.exists().then_some(socket)
    }

    pub(crate) fn is_migrating(&self) -> bool {
        self.migrating.load(Ordering::Acquire)
    }

    pub(crate) fn set_migrating(&self, migrating: bool) {
        self.migrating.store(migrating, Ordering::Release);
    }

    pub(crate) fn has_checkpoint(&self) -> bool {
        self.has_checkpoint.load(Ordering::Acquire)
    }

    pub(crate) fn set_has_checkpoint(&self, has: bool) {
        self.has_checkpoint.store(has, Ordering::Release);
    }

    /// The block jobs that have ended since the monitor was opened.
    pub(crate) fn block_jobs(&self) -> BlockJobs {
        *self.jobs.lock()
    }

    /// Counts a block job of this type that has ended.
    pub(crate) fn block_job_ended(&self, kind: &str) {
        let mut jobs = self.jobs.lock();
        jobs.commits += u64::from(kind == "commit");
        jobs.streams += u64::from(kind == "stream");
    }

    /// The run state, such as "running".
    pub(crate) async fn run_state(&self) -> Result<String, QmpError> {
        Ok(self.qmp.execute(commands::query_status()).await?.status)
    }

    /// The current disks.
    pub(crate) async fn disks(&self) -> Result<Vec<BlockDisk>, QmpError> {
        let devices = self.qmp.execute(commands::query_block()).await?;
        let nodes = self.nodes().await?;
        // Only filters of Outrider require the block graph, to find the images below them.
        let ours = |root: &BlockNode| names::parse_node(&root.node_name).is_some();
        let filtered = devices.iter().any(|device| device.inserted.as_ref().is_some_and(ours));
        let below = if filtered {
            self.qmp.execute(commands::query_block_graph()).await?.pairs("file")
        } else {
            Vec::new()
        };
        let mut disks = blocks::disks(&devices, &nodes, &below);
        if self.held_back.is_some() {
            disks.iter_mut().for_each(|disk| disk.uncapturable = Some(SAME_UUID));
        }
        if self.qmp.version() < crate::MIN_IOTHREAD_VERSION && self.has_iothreads().await? {
            for disk in &mut disks {
                disk.uncapturable.get_or_insert(crate::IN_IOTHREAD);
            }
        }
        Ok(disks)
    }

    async fn has_iothreads(&self) -> Result<bool, QmpError> {
        Ok(!self.qmp.execute(commands::query_iothreads()).await?.is_empty())
    }

    /// Whether a migration transfers dirty bitmaps that no image stores.
    pub(crate) async fn migrates_bitmaps(&self) -> Result<bool, QmpError> {
        let all = self.qmp.execute(commands::query_migrate_capabilities()).await?;
        Ok(all.iter().any(|c| c.capability == "dirty-bitmaps" && c.state))
    }

    /// All named block nodes.
    pub(crate) async fn nodes(&self) -> Result<Vec<BlockNode>, QmpError> {
        self.qmp.execute(commands::query_named_block_nodes()).await
    }

    /// The VM's facts for the coordinators.
    pub(crate) async fn summary(&self) -> Result<VmSummary, QmpError> {
        Ok(self.summary_and_export().await?.0)
    }

    /// [`Self::summary`], and whether a disk still reads data from a recovery point.
    pub(crate) async fn summary_and_export(&self) -> Result<(VmSummary, bool), QmpError> {
        let state = self.run_state().await?;
        let disks = self.disks().await?;
        let is_lent = disks.iter().any(|disk| disk.lent);
        let images = self.images(&disks, &state).await?;
        let version = self.qmp.version();
        let too_old = version < crate::MIN_VERSION;
        // Until the VM is resumed here, it may still resume at the source.
        let holds_disks = disks.iter().all(|d| d.active);
        let volumes = mounts::volumes(disks.iter().map(|disk| disk.image.as_path()));
        let disks = disks.into_iter().filter(BlockDisk::is_guest_disk).map(|d| VmDisk {
            disk_id: Some(d.id(self.vm)),
            size: d.size,
            path: d.image.display().to_string(),
            uncapturable: d.uncapturable.or(too_old.then_some(crate::TOO_OLD)),
            slot: d.slot,
            format: DiskFileFormat::Image,
        });
        let seen = VmSummary {
            power: power(&state),
            realized: is_realized(&state) && holds_disks,
            disks: disks.collect(),
            volumes,
            notes: self.notes(),
            blocker: self.held_back.clone(),
            images: Some(images),
            ..VmSummary::running(self.vm, self.name.clone())
        };
        Ok((seen, is_lent))
    }

    /// The identities of the disks' images. `state` is the run state.
    async fn images(&self, disks: &[BlockDisk], state: &str) -> Result<VmImages, QmpError> {
        let mut images = VmImages {
            process: self.process.clone(),
            clone_of: (self.uuid != self.vm).then_some(self.uuid),
            arrived: self.arrived.load(Ordering::Acquire),
            leaving: self.is_migrating() || matches!(state, "finish-migrate" | "postmigrate"),
            previous_missing: self.previous_missing,
            ..VmImages::default()
        };
        let graph = self.block_graph().await?;
        for disk in disks.iter().filter(|disk| disk.is_own()) {
            for (depth, link) in graph.chain(disk).iter().enumerate() {
                let list = if depth == 0 { &mut images.top } else { &mut images.backing };
                list.push(self.identify(link).await);
            }
        }
        Ok(images)
    }

    /// The text of `NAME.notes` beside the VM's socket. QEMU has no place for notes.
    fn notes(&self) -> String {
        let file = self.qmp.socket().with_extension("notes");
        let bytes = std::fs::read(file).unwrap_or_default();
        let text = outrider_process::io::text::decode(bytes.clone());
        truncate_notes(&text.unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned()))
    }

    /// Whether the notes differ from those last reported.
    pub(crate) fn has_new_notes(&self) -> bool {
        self.last().is_some_and(|last| last.notes != self.notes())
    }

    /// [`Self::summary`], if it differs from the last reported state.
    pub(crate) async fn changed_summary(&self) -> Result<Option<VmSummary>, QmpError> {
        let seen = self.summary().await?;
        let mut last = self.last.lock();
        if last.as_ref() == Some(&seen) {
            return Ok(None);
        }
        *last = Some(seen.clone());
        Ok(Some(seen))
    }

    /// The last reported state.
    pub(crate) fn last(&self) -> Option<VmSummary> {
        self.last.lock().clone()
    }
}

/// A process id with the start time of the process, because ids are reused.
fn process_id(pid: i32) -> Option<String> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The start time is field 22. Field 2, the name, may contain spaces and ends with `)`.
    let started = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?;
    Some(format!("{pid}@{started}"))
}

/// The paths of the images that a VM writes to.
pub(crate) fn top_images(seen: &VmSummary) -> Vec<PathBuf> {
    seen.images
        .iter()
        .flat_map(|images| &images.top)
        .map(|image| PathBuf::from(&image.path))
        .collect()
}

/// The name of a socket without its extension.
pub(crate) fn stem(socket: &Path) -> String {
    socket.file_stem().map(|s| s.to_string_lossy().into_owned()).unwrap_or_default()
}

/// Whether an outgoing migration with this status is in progress.
pub(crate) fn is_leaving(status: &str) -> bool {
    matches!(
        status,
        "setup" | "active" | "pre-switchover" | "device" | "wait-unplug" | "postcopy-active"
    )
}

/// Whether the VM is on this host: neither still arriving nor already gone.
fn is_realized(run_state: &str) -> bool {
    !matches!(run_state, "inmigrate" | "postmigrate")
}

fn power(run_state: &str) -> PowerState {
    match run_state {
        "running" => PowerState::Running,
        "shutdown" => PowerState::Off,
        "paused" | "prelaunch" | "debug" | "io-error" | "watchdog" | "guest-panicked"
        | "internal-error" | "suspended" => PowerState::Paused,
        _ => PowerState::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vm_on_its_way_is_not_here_and_one_that_has_left_neither() {
        for here in [
            "running",
            "paused",
            "shutdown",
            "prelaunch",
            "finish-migrate",
            "io-error",
            "suspended",
        ] {
            assert!(is_realized(here), "{here}");
        }
        assert!(!is_realized("inmigrate") && !is_realized("postmigrate"));
        assert_eq!(power("shutdown"), PowerState::Off);
        assert!(
            is_leaving("setup") && is_leaving("active") && !is_leaving("failed") && !is_leaving("")
        );
    }
}
