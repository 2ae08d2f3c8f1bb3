//! Creates and ends checkpoints.
//!
//! For a running domain, a checkpoint is a backup job of libvirt in pull mode: QEMU copies old data
//! to a scratch file before the guest overwrites it, and exports the disks as they were. For a domain
//! that is off, it is the images themselves, which are read without a lock so that the domain can
//! start at any time. A dirty bitmap begins just before either, and outlives it.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{Checkpoint, HypervisorError};
use outrider_proto::ids::{CheckpointId, VmGuid};
use outrider_qemu::commands;
use outrider_qemu::image::nbd_disk::ReadLimits;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::chain::Chain;
use super::contention::Contention;
use super::scratch::ScratchFiles;
use crate::client::{NO_DOMAIN, OPERATION_INVALID};
use crate::domain::Domain;
use crate::error::LibvirtError;
use crate::image::FileStamp;
use crate::xml::escape;
use crate::{Host, STATE_DIR, blocking};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long libvirt may take to end an aborted job.
const ABORT_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause after an administrator has aborted a job, so that the next command finds the domain free.
const PAUSE_AFTER_ABORT: Duration = Duration::from_secs(15);
/// The first major version of QEMU whose NBD server works with I/O threads.
const QEMU_WITH_IOTHREADS: u32 = 9;

/// The open checkpoints of this host; a domain has at most one.
#[derive(Default)]
pub(crate) struct Checkpoints {
    open: Mutex<HashMap<VmGuid, Arc<OpenCheckpoint>>>,
    locks: Mutex<HashMap<VmGuid, Arc<tokio::sync::Mutex<()>>>>,
    /// Until when a domain gets no new checkpoint.
    paused: Mutex<HashMap<VmGuid, Instant>>,
}

pub(crate) struct OpenCheckpoint {
    pub(crate) vm: VmGuid,
    pub(crate) handle: Checkpoint,
    pub(crate) chains: Vec<Chain>,
    /// For each chain, why it got no bitmap.
    pub(crate) untracked: Vec<Option<String>>,
    /// The domain's definition at the checkpoint.
    pub(crate) files: Vec<PathBuf>,
    pub(crate) limits: ReadLimits,
    /// `None` for a domain that is off.
    pub(crate) job: Option<BackupJob>,
    /// The images of a domain that is off, at the checkpoint.
    stamps: Vec<(String, FileStamp)>,
    lost: AtomicBool,
}

pub(crate) struct BackupJob {
    /// The NBD server. Each export has the name of its disk.
    pub(crate) socket: PathBuf,
    pub(crate) scratch_files: Arc<ScratchFiles>,
    pub(crate) began: Instant,
    pub(crate) contention: Mutex<Contention>,
}

impl Checkpoints {
    pub(crate) fn of(&self, vm: VmGuid) -> Option<Arc<OpenCheckpoint>> {
        self.open.lock().get(&vm).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<OpenCheckpoint>> {
        self.open.lock().values().cloned().collect()
    }

    /// Held while a domain's checkpoint or bitmaps are created or removed.
    pub(crate) fn lock_of(&self, vm: VmGuid) -> Arc<tokio::sync::Mutex<()>> {
        self.locks.lock().entry(vm).or_default().clone()
    }

    pub(crate) fn pause(&self, vm: VmGuid, duration: Duration) {
        self.paused.lock().insert(vm, Instant::now() + duration);
    }

    pub(crate) fn is_paused(&self, vm: VmGuid) -> bool {
        self.paused.lock().get(&vm).is_some_and(|until| Instant::now() < *until)
    }
}

impl OpenCheckpoint {
    pub(crate) fn is_lost(&self) -> bool {
        self.lost.load(Ordering::SeqCst)
    }

    /// Returns whether it was not lost before.
    pub(crate) fn mark_lost(&self) -> bool {
        !self.lost.swap(true, Ordering::SeqCst)
    }
}

impl Host {
    pub(super) async fn create_checkpoint(
        self: &Arc<Self>,
        lease: &Lease,
        vm: VmGuid,
        name: &str,
        quiesce: bool,
    ) -> Result<Checkpoint, HypervisorError> {
        let _lock = self.checkpoints.lock_of(vm).lock_owned().await;
        if let Some(open) = self.checkpoints.of(vm).filter(|open| !open.is_lost()) {
            return Err(HypervisorError::ForeignCheckpoint { vm, name: open.handle.name.clone() });
        }
        self.close(vm).await?;
        let status = self.present(vm).await?;
        if self.operation(&status).await?.is_some() {
            return Err(busy(&status.domain, "libvirt is working on it").into());
        }
        self.check_supported(&status.domain).await?;
        lease.may_mutate()?;
        let id = CheckpointId::random();
        let handle = Checkpoint { id, name: name.to_owned(), path: format!("libvirt:{vm}/{id}") };
        match self.open(&status.domain, handle.clone(), quiesce).await {
            Ok(open) => {
                self.checkpoints.open.lock().insert(vm, Arc::new(open));
                Ok(handle)
            }
            Err(error) => {
                // The next backup removes a bitmap that stays here.
                let undo = async {
                    self.close(vm).await?;
                    match self.may_change_images(vm).await? {
                        true => {
                            let name = self.bitmaps.since(id);
                            self.remove_bitmaps(vm, |_, bitmap| bitmap.name == name).await
                        }
                        false => Ok(()),
                    }
                };
                if let Err(error) = undo.await {
                    tracing::warn!(%vm, %error, "cannot clean up after a failed checkpoint yet");
                }
                Err(error.into())
            }
        }
    }

    async fn check_supported(&self, domain: &Domain) -> Result<(), LibvirtError> {
        let name = domain.name.clone();
        if domain.captured_disks().next().is_none() {
            let reason = domain.disks.first().and_then(|disk| disk.uncapturable);
            return Err(LibvirtError::NoDisk {
                name,
                reason: reason.unwrap_or("it has no hard disk"),
            });
        }
        if domain.uses_iothreads && domain.run_id.is_some() {
            let version = self.client.qmp(domain.vm, commands::query_version()).await?;
            if version.qemu.major < Some(QEMU_WITH_IOTHREADS) {
                return Err(LibvirtError::IoThreads { name });
            }
        }
        Ok(())
    }

    async fn open(
        self: &Arc<Self>,
        before: &Domain,
        handle: Checkpoint,
        quiesce: bool,
    ) -> Result<OpenCheckpoint, LibvirtError> {
        let vm = before.vm;
        self.create_domain_dir(vm)?;
        let chains = self.chains(before).await?;
        if before.run_id.is_none() {
            stamps(before, &chains).await?;
        }
        let (users, mut untracked) = (self.image_users().await?, Vec::new());
        for chain in &chains {
            untracked.push(self.add_bitmap(vm, &chain.top, handle.id, &users).await);
        }
        let (job, stamps) = match before.run_id {
            Some(_) => {
                (Some(self.begin_job(before, &chains, handle.id, quiesce).await?), Vec::new())
            }
            None => (None, stamps(before, &chains).await?),
        };
        // From here on, whatever changes the chains also ends the checkpoint.
        let domain = self.read_domain(vm).await?;
        let tops = |domain: &Domain| -> Vec<_> {
            domain.captured_disks().map(|disk| (disk.target.clone(), disk.top.clone())).collect()
        };
        if domain.run_id != before.run_id || tops(&domain) != tops(before) {
            return Err(busy(before, "it changed while its checkpoint was made"));
        }
        Ok(OpenCheckpoint {
            vm,
            handle,
            chains: self.chains(&domain).await?,
            untracked,
            files: self.save_definition(&domain).await?,
            limits: ReadLimits::of(&self.config),
            job,
            stamps,
            lost: AtomicBool::new(false),
        })
    }

    async fn begin_job(
        self: &Arc<Self>,
        domain: &Domain,
        chains: &[Chain],
        id: CheckpointId,
        quiesce: bool,
    ) -> Result<BackupJob, LibvirtError> {
        let private_dir = self.private_dir(domain.vm).await?;
        let socket = private_dir.join(self.socket_name());
        let scratch_dir = self.config.scratch.as_ref().unwrap_or(&private_dir);
        let scratch_files =
            Arc::new(self.prepare_scratch(domain.vm, id, scratch_dir, chains).await?);

        let mut disks = String::new();
        for (index, chain) in chains.iter().enumerate() {
            let (target, scratch) = (escape(&chain.disk.target), scratch_files.xml(index));
            disks += &format!(
                "<disk name='{target}' backup='yes' type='file' exportname='{target}'>\
                 {scratch}</disk>"
            );
        }
        let server = format!("<server transport='unix' socket='{}'/>", escape(socket.display()));
        let xml =
            format!("<domainbackup mode='pull'>{server}<disks>{disks}</disks></domainbackup>");
        let workers = self.sample_workers().await;
        if workers.is_none() {
            tracing::warn!(
                "libvirt's admin socket does not answer: migrations and snapshots fail during this backup"
            );
        }
        let contention = Mutex::new(Contention::new(workers));
        let frozen = if quiesce { Some(self.freeze(domain).await?) } else { None };
        // The call would wait for a migration that began meanwhile, and the guest would arrive frozen.
        if self.client.has_job(domain.vm).await? {
            return Err(busy(domain, "libvirt is working on it"));
        }
        self.begin_with_scratch(domain.vm, &xml, &scratch_files).await?;
        if let Some(frozen) = frozen {
            frozen.thaw().await?;
        }
        Ok(BackupJob { socket, scratch_files, began: Instant::now(), contention })
    }

    /// Whether the checkpoint has shown the disks as they were, up to now. An export of libvirt
    /// outlives its job for a moment, and then shows the guest's later writes.
    pub(crate) async fn is_intact(&self, open: &Arc<OpenCheckpoint>) -> Result<bool, LibvirtError> {
        let intact = if open.job.is_some() {
            match self.client.qmp(open.vm, commands::query_block_jobs()).await {
                Ok(jobs) => open.chains.iter().all(|chain| {
                    let name = format!(
                        "backup-{}-{}",
                        chain.disk.target,
                        chain.top.node.as_deref().unwrap_or_default()
                    );
                    jobs.iter().any(|job| {
                        job.device == name && matches!(job.status.as_str(), "running" | "paused")
                    })
                }),
                Err(error) if matches!(error.code(), Some(NO_DOMAIN | OPERATION_INVALID)) => {
                    open.mark_lost();
                    false
                }
                Err(error) => return Err(error),
            }
        } else {
            let open = open.clone();
            blocking(move || {
                open.stamps
                    .iter()
                    .all(|(path, then)| FileStamp::read(path).is_ok_and(|now| now == *then))
            })
            .await
        };
        if !intact && open.mark_lost() && open.job.is_some() {
            self.checkpoints.pause(open.vm, PAUSE_AFTER_ABORT);
        }
        Ok(!open.is_lost())
    }

    /// Ends the domain's checkpoint, and any backup job of this fabric. Its bitmap stays. The caller
    /// holds the domain's lock.
    pub(crate) async fn close(&self, vm: VmGuid) -> Result<(), LibvirtError> {
        if let Some(open) = self.checkpoints.open.lock().remove(&vm) {
            open.mark_lost();
        }
        if !self.has_own_job(vm).await? {
            return Ok(());
        }
        // Asked only once: a later request could hit the job of a caller that waited for this one.
        let aborted = self.client.abort_job(vm).await;
        let deadline = Instant::now() + ABORT_TIMEOUT;
        while self.has_own_job(vm).await? {
            if aborted.is_err() || Instant::now() > deadline {
                return aborted.and(Err(LibvirtError::Busy {
                    name: vm.to_string(),
                    reason: "its last backup job has not ended",
                }));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(crate) async fn has_own_job(&self, vm: VmGuid) -> Result<bool, LibvirtError> {
        Ok(self.client.backup_xml(vm).await?.is_some_and(|xml| xml.contains(&self.socket_name())))
    }

    /// Also marks a backup job as this fabric's.
    fn socket_name(&self) -> String {
        format!("{}nbd", self.bitmaps.prefix())
    }

    /// The folder that libvirt keeps for a running domain: its QEMU may create files there, also under
    /// AppArmor and SELinux.
    pub(crate) async fn private_dir(&self, vm: VmGuid) -> Result<PathBuf, LibvirtError> {
        let query = commands::query_chardev();
        let (command, devices) = (query.name, self.client.qmp(vm, query).await?);
        let monitor = devices.iter().find(|device| device.label == "charmonitor");
        let address = monitor.and_then(|monitor| monitor.filename.split_once("unix:"));
        let folder = address.and_then(|(_, path)| path.rsplit_once("/monitor.sock"));
        let unknown = || LibvirtError::Monitor {
            vm,
            command,
            reason: "libvirt's monitor is not listed".into(),
        };
        folder.map(|(folder, _)| folder.into()).ok_or_else(unknown)
    }

    /// A folder on the volume that holds the scratch files.
    pub(crate) fn scratch_volume(&self) -> PathBuf {
        self.config.scratch.clone().unwrap_or_else(|| Path::new(STATE_DIR).join("qemu"))
    }
}

/// Stamps the images of a domain that is off. Fails if a program has one open for writing.
async fn stamps(
    domain: &Domain,
    chains: &[Chain],
) -> Result<Vec<(String, FileStamp)>, LibvirtError> {
    let mut stamps = Vec::new();
    for layer in chains.iter().flat_map(Chain::layers) {
        let path = layer.path.clone();
        let stamp = blocking(move || FileStamp::read(&path))
            .await
            .map_err(LibvirtError::file("open", &layer.path))?;
        if stamp.has_writer {
            return Err(busy(
                domain,
                "it is off here, but another host or program is writing to its disks",
            ));
        }
        stamps.push((layer.path.clone(), stamp));
    }
    Ok(stamps)
}

fn busy(domain: &Domain, reason: &'static str) -> LibvirtError {
    LibvirtError::Busy { name: domain.name.clone(), reason }
}
