//! A VM that runs from its recovery point while its disks are written.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{ExportedDisk, Hypervisor, HypervisorError, InstantRecovery, PowerState};
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, VmGuid};
use outrider_proto::manifest::Manifest;
use outrider_proto::record::Record;
use outrider_proto::restore_space::SpaceShortage;
use outrider_repository::{BackendError, ReadBackend};

use crate::job::{JobError, RUNS_FROM_POINT};
use crate::pipeline::JobCounters;
use crate::restore::VmRestore;
use crate::restore::request::RestoreRequest;
use crate::restore::space::reserve;
use crate::restore::{blocking, remove_file};

/// Memory for chunks that were read lately, in bytes.
const CACHE_BYTES: usize = 64 << 20;
/// Pause before a read is repeated that storage could not answer.
const READ_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Pauses before a failed copy is tried again. They double from the first to the longest.
const FIRST_RETRY_INTERVAL: Duration = Duration::from_millis(500);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(10);
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);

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
        let context = self.context;
        context.lease.wait_to_mutate().await?;
        let disks = self.exported_disks();

        // An earlier attempt may have died while it created the images.
        let new_disks = disks.iter().filter(|disk| disk.create.is_some());
        let new_images: Vec<PathBuf> = new_disks.map(|disk| disk.image.clone()).collect();
        blocking(move || new_images.iter().all(|image| remove_file(image))).await?;

        let instant_recovery = supported(&*context.hypervisor)?;
        self.export =
            Some(instant_recovery.export(&context.lease, &self.target.folder, disks).await?);

        self.progress.disks = self.files.iter().map(|file| file.name.clone()).collect();
        self.save_progress().await
    }

    fn exported_disks(&self) -> Vec<ExportedDisk> {
        let store =
            ExportSource { store: self.reader.store.clone(), lease: self.context.lease.clone() };
        let sealer = self.reader.sealer.clone();
        let sources = outrider_files::disks(Arc::new(store), sealer, self.manifest, CACHE_BYTES);

        let mut disks = Vec::new();
        for ((file, image), source) in self.files.iter().zip(self.disk_paths()).zip(sources) {
            let is_new = !self.progress.disks.contains(&file.name);
            let create = is_new.then(|| (file.disk.clone(), self.request.keeps_guid()));
            let key = self.new.disk_keys.get(&file.slot).cloned();
            disks.push(ExportedDisk { image, create, key, source: Arc::new(source) });
        }
        disks
    }

    /// Starts a VM whose disks are exported, and hydrates them.
    pub(crate) async fn run_exported(&mut self, vm: VmGuid) -> Result<(), JobError> {
        let context = self.context;
        let instant_recovery = supported(&*context.hypervisor)?;

        self.report_instant_vm(vm).await?;
        let first_start = self.attach_and_start(instant_recovery, vm).await;

        if !self.progress.hydrated {
            match &first_start {
                Err(JobError::Hypervisor(error)) if error.is_absent() => {
                    context.phase("writing disks");
                }
                Err(error) if error.retry() || error.is_superseded() => return first_start,
                Ok(()) | Err(JobError::NotBooted(_)) => context.phase(RUNS_FROM_POINT),
                Err(_) => context.phase("writing disks"),
            }

            // A VM that does not start or boot is kept to be looked at, so it needs its disks.
            let space = self.space.clone();
            space.report_while(context, Box::pin(self.hydrate(vm))).await?;
            self.progress.hydrated = true;
            self.save_progress().await?;
        }

        // It can join its cluster now.
        self.complete_registration(vm).await?;
        self.finish_export().await?;

        match first_start {
            Ok(()) => self.note_if_off(vm).await,
            // The export, or a crash, may have been the obstacle.
            Err(JobError::Hypervisor(error)) => {
                self.start(vm).await?;
                self.warnings.push(format!(
                    "the VM was started only after its disks were complete, because its first \
                     start failed: {error}"
                ));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn attach_and_start(
        &mut self,
        instant_recovery: &dyn InstantRecovery,
        vm: VmGuid,
    ) -> Result<(), JobError> {
        if !self.progress.hydrated {
            instant_recovery.attach(&self.context.lease, vm).await?;

            if instant_recovery.awaits_restart(&self.context.lease, vm).await?
                && self.running_twin(vm).await?.is_some()
            {
                return Ok(());
            }
        }
        self.start(vm).await
    }

    async fn note_if_off(&mut self, vm: VmGuid) {
        let is_off = match self.context.hypervisor.vm(vm).await {
            Ok(state) => state.vm.power == PowerState::Off,
            Err(error) => error.is_absent(),
        };

        if is_off && !self.has_left_unstarted {
            self.warnings.push(format!(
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
        let remaining_files = blocking(move || {
            files.retain(|file| !remove_file(file));
            files
        });

        self.report_remaining(remaining_files.await?);
        Ok(())
    }

    pub(crate) async fn end_export(&mut self) {
        self.export = None;
        let Some(instant) = self.context.hypervisor.instant_recovery() else { return };
        if let Err(error) = instant.end_export(&self.context.lease).await {
            self.clean = false;
            self.warnings.push(format!(
                "the host may still be connected to the disks of the recovery point ({error}): remove the target with `{}` in its \
                 name in the iSCSI initiator",
                self.context.lease.job()
            ));
        }
    }

    /// The files that the export keeps beside its images, as the progress file lists them.
    pub(crate) fn export_files(&self) -> Vec<PathBuf> {
        let images = self.listed_disk_paths();
        let instant = self.context.hypervisor.instant_recovery();
        instant.map_or_else(Vec::new, |instant| instant.export_files(&images))
    }

    /// Waits until the disks of the VM are complete. The VM depends on the recovery point until
    /// then, so a copy that fails is repeated and not given up.
    async fn hydrate(&mut self, vm: VmGuid) -> Result<(), JobError> {
        let context = self.context;
        let lease = &context.lease;
        let instant_recovery = supported(&*context.hypervisor)?;
        let volumes = self.space.volume_paths();

        let reader = self.reader;
        let total_bytes: u64 = self.manifest.disks.iter().map(|disk| disk.size).sum();
        let remaining_bytes = AtomicU64::new(total_bytes);
        JobCounters::set(&reader.stats.changed_bytes, total_bytes);
        let report_remaining = |bytes: u64| {
            remaining_bytes.store(bytes, Ordering::Relaxed);
            JobCounters::set(&reader.stats.read_bytes, total_bytes.saturating_sub(bytes));
        };

        let mut retry_interval = FIRST_RETRY_INTERVAL;
        loop {
            if remaining_bytes.load(Ordering::Relaxed) > 0
                && let Some(shortage) = reserve::shortage(&volumes).await
            {
                if let Err(error) = instant_recovery.pause_hydration(lease, vm).await {
                    tracing::warn!(%error, "cannot pause the hydration of a VM's disks");
                }
                wait_for_space(lease, &volumes, shortage).await?;
            }

            let copied = tokio::select! {
                biased;
                copied = instant_recovery.hydrate(lease, vm, &report_remaining) => copied,
                () = reserve_reached_while_copying(&volumes, &remaining_bytes) => continue,
            };

            let error = match copied {
                Ok(()) => match self.restart(instant_recovery, vm).await {
                    Ok(()) => break,
                    // Its disks are complete, and hold what it has written.
                    Err(JobError::Hypervisor(HypervisorError::NoSuchVm { .. })) => {
                        HypervisorError::RemovedWhileExported { vm }
                    }
                    Err(JobError::Hypervisor(error)) => error,
                    Err(error) => return Err(error),
                },
                Err(error) => error,
            };

            self.check_retryable(error).await?;
            tokio::time::sleep(retry_interval).await;
            retry_interval = (2 * retry_interval).min(MAX_RETRY_INTERVAL);
        }

        report_remaining(0);
        Ok(())
    }

    /// Starts a VM that was shut down to get its disk files, unless it has made way for its original.
    async fn restart(
        &mut self,
        instant_recovery: &dyn InstantRecovery,
        vm: VmGuid,
    ) -> Result<(), JobError> {
        let context = self.context;
        if !instant_recovery.awaits_restart(&context.lease, vm).await? {
            return Ok(());
        }

        let Some(twin) = self.running_twin(vm).await? else {
            return Ok(context.hypervisor.start_vm(&context.lease, vm).await?);
        };

        self.has_left_unstarted = true;
        self.new.stays_off = true;
        self.warnings.push(format!(
            "VM {:?} was not started again, because VM {twin:?} is running with the same computer \
             name and static IP addresses: disconnect one of them before you start it",
            self.target.name
        ));
        Ok(())
    }

    /// Returns if the hydration can be repeated after this error.
    async fn check_retryable(&mut self, error: HypervisorError) -> Result<(), JobError> {
        match error {
            HypervisorError::Lease(lost) => Err(lost.into()),
            HypervisorError::NoSuchVm { .. } => Err(self.removed()),
            HypervisorError::RemovedWhileExported { .. } => {
                self.progress.hydrated = true;
                self.save_progress().await?;
                self.finish_export().await?;

                let folders = self.target.folders();
                let folders: Vec<_> =
                    folders.iter().map(|folder| folder.to_string_lossy()).collect();
                Err(JobError::HostUnsuitable(format!(
                    "{error}. Its disks are complete, with all that it wrote, and stay in {}: \
                     make a VM with them, or remove the folder",
                    folders.join(" and ")
                )))
            }
            HypervisorError::IncompleteDisk { .. } => {
                // Not recorded: after a crash, the next attempt has to examine the disk again.
                self.progress.hydrated = true;
                self.finish_export().await?;

                Err(JobError::HostUnsuitable(format!(
                    "{error}. The VM stays: save what it has written, and restore the recovery \
                     point again"
                )))
            }
            _ => {
                tracing::warn!(%error, "hydration of a running VM's disks failed; will retry");
                self.context.lease.report_wait(&format!(
                    "{error}; the VM continues reading from the recovery point, and the copy is \
                     repeated"
                ));
                Ok(())
            }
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

/// Returns when a volume is at its reserve, and there is still data to copy.
async fn reserve_reached_while_copying(volumes: &[PathBuf], remaining_bytes: &AtomicU64) {
    loop {
        reserve::reached(volumes).await;
        if remaining_bytes.load(Ordering::Relaxed) > 0 {
            return;
        }
    }
}

/// Unlike other restores, this one waits at the reserve: a failure would discard the running VM with
/// all that it has written.
async fn wait_for_space(
    lease: &Lease,
    volumes: &[PathBuf],
    shortage: SpaceShortage,
) -> Result<(), JobError> {
    lease.report_wait(&format!(
        "{}; the VM continues reading from the recovery point, and its disks are copied when you \
         free space there",
        reserve::describe(&shortage)
    ));

    while reserve::shortage(volumes).await.is_some() {
        lease.check()?;
        tokio::time::sleep(SPACE_POLL_INTERVAL).await;
    }

    lease.report_wait("");
    Ok(())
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
