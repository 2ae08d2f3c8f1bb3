//! A VM that runs from its recovery point while its disks are written.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{ExportedDisk, Hypervisor, HypervisorError, InstantRecovery, PowerState};
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, VmGuid};
use outrider_proto::manifest::Manifest;
use outrider_proto::model::RUNS_FROM_POINT;
use outrider_proto::record::Record;
use outrider_repository::{BackendError, ReadBackend};

use crate::job::JobError;
use crate::pipeline::JobCounters;
use crate::restore::VmRestore;
use crate::restore::request::RestoreRequest;
use crate::restore::write::disk_files;
use crate::restore::{blocking, remove_file};

/// Memory for chunks that were read lately, in bytes.
const CACHE_BYTES: usize = 64 << 20;
/// Pause before a read is repeated that storage could not answer.
const READ_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Pauses before a failed copy is tried again. They double from the first to the longest.
const FIRST_RETRY_INTERVAL: Duration = Duration::from_millis(500);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Rejects what this host cannot do, before anything is written.
pub(crate) fn check_supported(
    hypervisor: &dyn Hypervisor,
    manifest: &Manifest,
    request: &RestoreRequest,
) -> Result<(), JobError> {
    if !request.is_instant() {
        return Ok(());
    }

    let instant_recovery = supported(hypervisor)?;
    let resumes = manifest.machine.saved_state && !request.discards_saved_state;
    if resumes && !instant_recovery.resumes_saved_state() {
        return Err(JobError::HostUnsuitable(
            "the VM was saved, and this hypervisor cannot resume it with other disks: add \
             --discard-saved-state, or restore it without --instant"
                .into(),
        ));
    }
    Ok(())
}

fn supported(hypervisor: &dyn Hypervisor) -> Result<&dyn InstantRecovery, JobError> {
    hypervisor.instant_recovery().ok_or_else(|| {
        JobError::HostUnsuitable("this host's hypervisor cannot run a VM from its recovery point: restore it without --instant".into())
    })
}

impl VmRestore<'_> {
    /// Creates images that read from the recovery point, and serves it to them. Images of an earlier
    /// attempt stay as they are.
    pub(crate) async fn export(&mut self) -> Result<(), JobError> {
        let (context, reader) = (self.context, self.reader);
        context.lease.wait_to_mutate().await?;
        let source =
            Arc::new(ExportSource { store: reader.store.clone(), lease: context.lease.clone() });
        let disks =
            outrider_files::disks(source, reader.sealer.clone(), self.manifest, CACHE_BYTES);
        let names: Vec<String> = self.files.iter().map(|file| file.name.clone()).collect();
        let lent: Vec<ExportedDisk> = self
            .disk_paths()
            .into_iter()
            .zip(&self.files)
            .zip(disks)
            .map(|((image, file), source)| ExportedDisk {
                image,
                create: (!self.progress.disks.contains(&file.name))
                    .then(|| (file.disk.clone(), self.request.keeps_guid())),
                source: Arc::new(source),
            })
            .collect();
        // An earlier attempt may have died while it created them.
        let begun: Vec<PathBuf> = lent
            .iter()
            .filter(|disk| disk.create.is_some())
            .map(|disk| disk.image.clone())
            .collect();
        blocking(move || begun.iter().all(|image| remove_file(image))).await?;
        let loan = supported(&*context.hypervisor)?
            .export(&context.lease, &self.target.folder, lent)
            .await?;
        self.export = Some(loan);
        self.progress.disks = names;
        self.progress.keep(&self.target.folder).await
    }

    /// Starts a VM whose disks are exported, and completes them.
    pub(crate) async fn run_exported(&mut self, vm: VmGuid) -> Result<(), JobError> {
        let (hypervisor, lease) = (supported(&*self.context.hypervisor)?, &self.context.lease);
        let attached =
            if self.progress.hydrated { Ok(()) } else { hypervisor.attach(lease, vm).await };
        let started = match attached {
            Ok(()) => self.start(vm).await,
            Err(e) => Err(e.into()),
        };
        if !self.progress.hydrated {
            match &started {
                Err(JobError::Hypervisor(e)) if e.is_absent() => {
                    self.context.phase("writing disks");
                }
                Err(e) if e.retry() || e.is_superseded() => return started,
                Ok(()) | Err(JobError::NotBooted(_)) => self.context.phase(RUNS_FROM_POINT),
                Err(_) => self.context.phase("writing disks"),
            }
            // A VM that does not start or boot is kept to be looked at, so it needs its disks.
            self.hydrate(vm).await?;
            self.progress.hydrated = true;
            self.progress.keep(&self.target.folder).await?;
        }
        // It can join its cluster now.
        self.complete_registration(vm).await?;
        self.finish_export().await?;
        match started {
            Ok(()) => self.note_if_off(vm).await,
            // The export, or a crash, may have been the obstacle.
            Err(JobError::Hypervisor(error)) => {
                self.start(vm).await?;
                self.notes.push(format!(
                    "the VM was started only after its disks were complete, because its first start failed: {error}"
                ));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn note_if_off(&mut self, vm: VmGuid) {
        let state = self.context.hypervisor.vm(vm).await;
        if state.map_or_else(|e| e.is_absent(), |state| state.vm.power == PowerState::Off) {
            self.notes.push(format!(
                "VM {:?} stopped running on this host while its disks were copied; they are complete, so it can be started",
                self.target.name
            ));
        }
    }

    /// Ends the export of complete disks, and removes its files.
    async fn finish_export(&mut self) -> Result<(), JobError> {
        self.end_export().await;
        let files = self.export_files().into_iter().map(|file| self.target.folder.join(file));
        let mut files: Vec<PathBuf> = files.collect();
        let stay = move || {
            files.retain(|file| !remove_file(file));
            files
        };
        self.report_remaining(blocking(stay).await?);
        Ok(())
    }

    pub(crate) async fn end_export(&mut self) {
        self.export = None;
        let Some(instant) = self.context.hypervisor.instant_recovery() else { return };
        if let Err(error) = instant.end_export(&self.context.lease).await {
            self.clean = false;
            self.notes.push(format!(
                "the host may still be connected to the disks of the recovery point ({error}): remove the target with `{}` in its \
                 name in the iSCSI initiator",
                self.context.lease.job()
            ));
        }
    }

    /// The files that the export keeps in the VM's folder, relative to it.
    pub(crate) fn export_files(&self) -> Vec<PathBuf> {
        let images = disk_files::paths(&self.files, Path::new(""));
        let instant = self.context.hypervisor.instant_recovery();
        instant.map_or_else(Vec::new, |instant| instant.export_files(&images))
    }

    /// Waits until the disks of the VM are complete. The VM depends on the recovery point until
    /// then, so a copy that fails is repeated and not given up.
    async fn hydrate(&mut self, vm: VmGuid) -> Result<(), JobError> {
        let (hypervisor, lease) = (supported(&*self.context.hypervisor)?, &self.context.lease);
        let mut pause = FIRST_RETRY_INTERVAL;
        let (stats, total) = (&self.reader.stats, self.manifest.disks.iter().map(|d| d.size).sum());
        JobCounters::set(&stats.changed_bytes, total);
        let left = |left: u64| JobCounters::set(&stats.read_bytes, total.saturating_sub(left));
        loop {
            match hypervisor.hydrate(lease, vm, &left).await {
                Ok(()) => break,
                Err(HypervisorError::Lease(lost)) => return Err(lost.into()),
                Err(HypervisorError::NoSuchVm { .. }) => return Err(self.removed()),
                Err(e @ HypervisorError::RemovedWhileExported { .. }) => {
                    self.progress.hydrated = true;
                    self.progress.keep(&self.target.folder).await?;
                    self.finish_export().await?;
                    self.note_replaced_files();
                    return Err(JobError::HostUnsuitable(format!(
                        "{e}. Its disks are complete, with all that it wrote, and stay in {}: make a VM with them, or remove the folder",
                        self.target.folder.display()
                    )));
                }
                Err(e @ HypervisorError::IncompleteDisk { .. }) => {
                    // Not recorded: after a crash, the next attempt has to examine the disk again.
                    self.progress.hydrated = true;
                    self.finish_export().await?;
                    self.note_replaced_files();
                    return Err(JobError::HostUnsuitable(format!(
                        "{e}. The VM stays: save what it has written, and restore the recovery point again"
                    )));
                }
                Err(e) => {
                    tracing::warn!(error = %e, "hydration of a running VM's disks failed; will retry");
                    lease.report_wait(&format!(
                        "{e}; the VM continues reading from the recovery point, and the copy is repeated"
                    ));
                    tokio::time::sleep(pause).await;
                    pause = (2 * pause).min(MAX_RETRY_INTERVAL);
                }
            }
        }
        left(0);
        Ok(())
    }

    fn note_replaced_files(&mut self) {
        if let Some(old) = &self.progress.replaced {
            let files = crate::restore::register::replace::listed(&old.disks);
            self.notes.push(format!("the files of the VM that it replaced stay, too: {files}"));
        }
    }

    /// An operator removed the VM, so its files are removed as after a failed restore.
    fn removed(&mut self) -> JobError {
        self.progress.made = None;
        JobError::Unrestorable(format!(
            "VM {:?} was removed from this host before its disks were complete",
            self.target.name
        ))
    }
}

/// Reads chunks for disks that are in use.
struct ExportSource {
    store: Arc<dyn ReadBackend>,
    lease: Lease,
}

#[async_trait]
impl ReadBackend for ExportSource {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        self.store.have(ids).await
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        loop {
            match self.store.get(ids).await {
                // A guest that waits loses nothing; one that gets an error may.
                Err(BackendError::Unavailable { .. }) if !self.lease.was_ended() => {
                    tokio::time::sleep(READ_RETRY_INTERVAL).await;
                }
                done => return done,
            }
        }
    }
}
