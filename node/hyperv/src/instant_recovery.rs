//! VMs that run from their recovery point. Hyper-V cannot read a disk file from another program, so the
//! agent serves each disk over iSCSI on loopback, and the VM gets it as a pass-through disk.
//!
//! ```text
//! VM -> pass-through disk -> initiator of Windows -> iSCSI target -> hydration -> disk file, or recovery point
//! ```
//!
//! The VM's writes go into its future disk files from the start. When those are complete and the VM is
//! off, they replace the pass-through disks.

mod initiator;

use self::initiator::Initiator;
use outrider_export::hydration::HydrationSource;
use outrider_process::runtime::blocking;
use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::{StreamExt, TryStreamExt};
use outrider_disk::{DiskError, ReadDisk};
use outrider_export::hydration::{HydratingDisk, map_path};
use outrider_export::iscsi::{self, IscsiServer, IscsiTarget};
use outrider_hypervisor::facts::DiskFileFormat;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    ExportGuard, ExportedDisk, HypervisorError, InstantRecovery, PowerState, VmDisk,
    image_extension, new_image,
};
use outrider_proto::ids::{JobId, VmGuid};
use outrider_proto::manifest::DiskManifest;
use outrider_wmi::Object;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::HyperV;
use crate::vm::drives::{DriveLocation, DriveMedium};

/// The name of the [`ExportRecord`] in the VM's folder.
const RECORD_FILE: &str = "outrider-loan.json";
const PORT: u16 = 13260;
/// A value of AutomaticStartupAction.
const DO_NOT_START: u16 = 2;
/// Parts of a disk that are copied at the same time.
const MAX_CONCURRENT_COPIES: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What a later attempt needs to know about an export.
#[derive(Clone, Serialize, Deserialize)]
struct ExportRecord {
    /// The initiator logs in with it again after the agent has restarted.
    secret: String,
    /// Where the VM had each image. Recorded before the images are taken out.
    places: Vec<DriveLocation>,
    /// The VM's own action at the start of its host. Recorded before that is turned off.
    start_action: Option<u16>,
    /// The images are complete and closed, and the VM may have them.
    returned: bool,
    /// The operator was asked to shut the VM down, so it is started again.
    restarts: bool,
}

/// An [`ExportedDisk`] with any source.
pub(crate) struct DiskToServe {
    pub(crate) image: PathBuf,
    pub(crate) create: Option<(DiskManifest, bool)>,
    pub(crate) source: Arc<dyn HydrationSource>,
}

/// An export of this agent. It outlasts an attempt, because the VM loses its disks without it.
#[derive(Clone)]
struct ActiveExport {
    folder: PathBuf,
    images: Vec<PathBuf>,
    /// Empty if they were returned before this agent started.
    disks: Vec<Arc<HydratingDisk>>,
    _server: Option<Arc<IscsiServer>>,
}

impl ActiveExport {
    /// Closes all images, also after a failure.
    async fn close(&self) -> Result<(), HypervisorError> {
        let disks = self.disks.clone();
        blocking(move || disks.iter().map(|disk| disk.close()).fold(Ok(()), Result::and)).await
    }
}

/// The exports by job.
#[derive(Default)]
pub(crate) struct Exports(Mutex<HashMap<JobId, ActiveExport>>);

/// Whether a VM has exported disks, or is in the middle of their exchange. A backup would lack them,
/// so a volume that does not answer counts as a yes.
pub(crate) async fn is_exported(settings: &Object, disks: &[VmDisk]) -> bool {
    let Some(folder) = settings.str("ConfigurationDataRoot") else { return false };
    // The VM's volume is asked only in these rare cases: it may be paused.
    (disks.is_empty() || disks.iter().any(|disk| disk.format == DiskFileFormat::Device))
        && tokio::fs::try_exists(Path::new(folder).join(RECORD_FILE)).await.unwrap_or(true)
}

/// Each job has an address of its own, which is the same after a restart of the agent.
fn address(job: JobId) -> SocketAddr {
    let [a, b, c, ..] = job.0.as_u128().to_le_bytes();
    (Ipv4Addr::new(127, a.clamp(1, 254), b, c.clamp(1, 254)), PORT).into()
}

#[async_trait]
impl InstantRecovery for HyperV {
    fn resumes_saved_state(&self) -> bool {
        // The VM starts with other disks than those of its saved state.
        false
    }

    fn export_extension(&self, disk: &DiskManifest) -> &'static str {
        image_extension(disk)
    }

    fn export_files(&self, images: &[PathBuf]) -> Vec<PathBuf> {
        images.iter().map(|image| map_path(image)).chain([RECORD_FILE.into()]).collect()
    }

    async fn export(
        &self,
        lease: &Lease,
        folder: &Path,
        disks: Vec<ExportedDisk>,
    ) -> Result<ExportGuard, HypervisorError> {
        let disks = disks.into_iter().map(|disk| DiskToServe {
            image: disk.image,
            create: disk.create,
            source: disk.source,
        });
        self.serve(lease, folder, disks.collect()).await?;
        Ok(ExportGuard::new(()))
    }

    async fn attach(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        let export = self.active_export(lease).await?;
        let mut record = read(&export.folder).await?;
        if self.power(vm).await? != PowerState::Off {
            return Ok(());
        }
        if record.places.is_empty() {
            record.places = self.places_of(vm, &export.images).await?;
            record.start_action = self.start_action(vm).await?;
            write(&export.folder, &record).await?;
        }
        if record.returned {
            return self.attach_files(lease, vm, &export).await;
        }
        // Windows numbers the disks anew when the host starts. A VM that started by itself then
        // might get the disks of another one.
        self.set_start_action(lease, vm, DO_NOT_START).await?;
        let drives = self.initiator(lease).connect(&record.secret, export.images.len()).await?;
        for (place, drive) in record.places.iter().zip(drives) {
            self.put_into(lease, vm, place, Some(DriveMedium::Drive(&drive))).await?;
        }
        Ok(())
    }

    async fn hydrate(
        &self,
        lease: &Lease,
        vm: VmGuid,
        left: &(dyn Fn(u64) + Sync),
    ) -> Result<(), HypervisorError> {
        let export = self.active_export(lease).await?;
        if !read(&export.folder).await?.returned {
            copy(lease, &export, left).await?;
            left(0);
        }
        match self.exchange_at_shutdown(lease, vm, &export).await {
            // Removing a VM in Hyper-V never removes its disks.
            Err(HypervisorError::NoSuchVm { .. }) => {
                export.close().await?;
                Err(HypervisorError::RemovedWhileExported { vm })
            }
            done => done,
        }
    }

    async fn awaits_restart(&self, lease: &Lease, vm: VmGuid) -> Result<bool, HypervisorError> {
        let export = self.active_export(lease).await?;
        Ok(read(&export.folder).await?.restarts && self.power(vm).await? == PowerState::Off)
    }

    async fn end_export(&self, lease: &Lease) -> Result<(), HypervisorError> {
        // The initiator logs out first, so that it does not try to reconnect.
        let disconnected = self.initiator(lease).disconnect().await;
        let export = self.exports.0.lock().await.remove(&lease.job());
        if let Some(export) = export {
            // The files were closed before, or they are about to be removed.
            let _ = export.close().await;
        }
        disconnected
    }
}

impl HyperV {
    /// Serves disks to the initiator, and creates their images in `folder`.
    pub(crate) async fn serve(
        &self,
        lease: &Lease,
        folder: &Path,
        disks: Vec<DiskToServe>,
    ) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        if disks.iter().any(|disk| disk.create.is_some()) {
            // An earlier attempt may have connected with another secret.
            self.end_export(lease).await?;
        }
        let job = lease.job();
        let mut exports = self.exports.0.lock().await;
        match exports.get(&job) {
            Some(export) => {
                export.disks.iter().zip(disks).for_each(|(at, new)| at.read_from(new.source));
            }
            None => drop(exports.insert(job, begin(job, folder, disks).await?)),
        }
        let count = exports.get(&job).map_or(0, |export| export.images.len());
        drop(exports);
        // Now, while a VM that is to be replaced still runs.
        let record = read(folder).await?;
        if !record.returned {
            self.initiator(lease).connect(&record.secret, count).await?;
        }
        Ok(())
    }

    /// The disks that are served for this job.
    pub(crate) async fn served_disks(
        &self,
        lease: &Lease,
    ) -> Result<Vec<Arc<HydratingDisk>>, HypervisorError> {
        Ok(self.active_export(lease).await?.disks)
    }

    fn initiator<'a>(&'a self, lease: &'a Lease) -> Initiator<'a> {
        Initiator { provider: &self.provider, lease }
    }

    async fn active_export(&self, lease: &Lease) -> Result<ActiveExport, HypervisorError> {
        let export = self.exports.0.lock().await.get(&lease.job()).cloned();
        export.ok_or_else(|| export_error("the disks are not served"))
    }

    /// Waits until the VM is off, and gives it its complete images.
    async fn exchange_at_shutdown(
        &self,
        lease: &Lease,
        vm: VmGuid,
        export: &ActiveExport,
    ) -> Result<(), HypervisorError> {
        let mut record = read(&export.folder).await?;
        while self.power(vm).await? != PowerState::Off {
            if record.returned {
                return self.places_of(vm, &export.images).await.map(drop);
            }
            lease.check()?;
            if !std::mem::replace(&mut record.restarts, true) {
                write(&export.folder, &record).await?;
            }
            lease.report_wait(
                "its disks are copied: shut the VM down once (Stop-VM). Outrider then attaches \
                 the disk files and starts it again, unless its original runs on the same network",
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        lease.report_wait("");
        self.attach_files(lease, vm, export).await
    }

    /// Replaces the pass-through disks of a VM that is off with their complete images.
    async fn attach_files(
        &self,
        lease: &Lease,
        vm: VmGuid,
        export: &ActiveExport,
    ) -> Result<(), HypervisorError> {
        let mut record = read(&export.folder).await?;
        if !record.returned {
            for place in &record.places {
                self.put_into(lease, vm, place, None).await?;
            }
            export.close().await?;
            record.returned = true;
            write(&export.folder, &record).await?;
        }
        for (place, image) in record.places.iter().zip(&export.images) {
            self.put_into(lease, vm, place, Some(DriveMedium::File(image))).await?;
        }
        match record.start_action {
            Some(action) => self.set_start_action(lease, vm, action).await,
            None => Ok(()),
        }
    }
}

/// Returns when the images are complete and durable.
async fn copy(
    lease: &Lease,
    export: &ActiveExport,
    left: &(dyn Fn(u64) + Sync),
) -> Result<(), HypervisorError> {
    let sum = || {
        let disks = export.disks.clone();
        blocking(move || Ok(disks.iter().map(|disk| disk.remaining_bytes()).sum::<u64>()))
    };
    let mut next_report = Instant::now();
    loop {
        for disk in &export.disks {
            let copies = futures::stream::iter(disk.steps()).map(|step| {
                let disk = disk.clone();
                blocking(move || disk.copy(step))
            });
            let mut copies = copies.buffer_unordered(MAX_CONCURRENT_COPIES);
            while copies.try_next().await?.is_some() {
                lease.check()?;
                if Instant::now() >= next_report {
                    left(sum().await?);
                    next_report = Instant::now() + POLL_INTERVAL;
                }
            }
            let disk = disk.clone();
            blocking(move || disk.flush()).await?;
        }
        // A failed write of the guest discards the copies that were not durable.
        if sum().await? == 0 {
            return Ok(());
        }
    }
}

/// Creates the files that are missing, and serves the disks.
async fn begin(
    job: JobId,
    folder: &Path,
    disks: Vec<DiskToServe>,
) -> Result<ActiveExport, HypervisorError> {
    let images = disks.iter().map(|disk| disk.image.clone()).collect();
    let mut export =
        ActiveExport { folder: folder.to_owned(), images, disks: Vec::new(), _server: None };
    if disks.iter().all(|disk| disk.create.is_some()) {
        // The initiator of Windows takes secrets of 12 to 16 characters.
        let secret = rand::distr::SampleString::sample_string(
            &rand::distr::Alphanumeric,
            &mut rand::rng(),
            16,
        );
        write(
            folder,
            &ExportRecord {
                secret,
                places: Vec::new(),
                start_action: None,
                returned: false,
                restarts: false,
            },
        )
        .await?;
    }
    let record = read(folder).await?;
    if record.returned {
        return Ok(export);
    }
    let open = |disk: DiskToServe| {
        if let Some((like, keep_id)) = disk.create {
            // Windows would fill a fixed disk with zeros up to the guest's first write.
            new_image(&disk.image, &DiskManifest { fixed: false, ..like }, keep_id)?.finish()?;
            HydratingDisk::begin(&disk.image, disk.source.info().size)?;
        }
        HydratingDisk::open(&disk.image, disk.source).map(Arc::new)
    };
    export.disks = blocking(move || disks.into_iter().map(open).collect()).await?;
    let address = address(job);
    let listener = TcpListener::bind(address).await.map_err(|e| {
        export_error(format!(
            "cannot listen at {address}: {e}; stop the program that uses this port"
        ))
    })?;
    let units = export.disks.iter().map(|disk| disk.clone() as _).collect();
    let server = iscsi::serve(
        listener,
        IscsiTarget { id: job.0, secret: record.secret, units, first_lun: 0, exclusive: true },
    );
    Ok(ActiveExport { _server: Some(Arc::new(server)), ..export })
}

async fn read(folder: &Path) -> Result<ExportRecord, HypervisorError> {
    let path = folder.join(RECORD_FILE);
    let record =
        async { Ok::<_, std::io::Error>(serde_json::from_slice(&tokio::fs::read(&path).await?)?) };
    record.await.map_err(|e| export_error(format!("cannot read {}: {e}", path.display())))
}

async fn write(folder: &Path, record: &ExportRecord) -> Result<(), HypervisorError> {
    let path = folder.join(RECORD_FILE);
    let record = record.clone();
    let write = move || {
        let text = serde_json::to_vec_pretty(&record).map_err(export_error)?;
        outrider_process::io::fs::write_atomic(&path, &text).map_err(export_error)
    };
    blocking::spawn(write).await.map_err(export_error)?
}

fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, DiskError> + Send + 'static,
) -> impl Future<Output = Result<T, HypervisorError>> {
    let task = blocking::spawn(work);
    async { task.await.map_err(export_error)?.map_err(export_error) }
}

pub(crate) fn export_error(reason: impl ToString) -> HypervisorError {
    HypervisorError::Export { reason: reason.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_vm_is_exported_if_its_record_is_there_or_its_volume_does_not_answer() {
        let dir = tempfile::tempdir().expect("a folder");
        let settings = |root: &Path| {
            Object::default().with("ConfigurationDataRoot", root.display().to_string())
        };
        let disk = |format| VmDisk {
            disk_id: None,
            size: 0,
            slot: String::new(),
            path: String::new(),
            format,
            uncapturable: None,
        };
        let images = [disk(DiskFileFormat::Vhdx)];
        let mixed = [disk(DiskFileFormat::Vhdx), disk(DiskFileFormat::Device)];
        assert!(
            !is_exported(&settings(dir.path()), &mixed).await,
            "a pass-through disk of its own"
        );

        let record = dir.path().join(RECORD_FILE);
        std::fs::write(&record, "{}").expect("written");
        assert!(is_exported(&settings(dir.path()), &mixed).await);
        assert!(is_exported(&settings(dir.path()), &[]).await, "its disks are being exchanged");
        assert!(!is_exported(&settings(dir.path()), &images).await, "it has its images back");

        // A file in the place of the folder fails the question. Windows answers it with a no.
        assert_eq!(is_exported(&settings(&record), &mixed).await, cfg!(unix));
    }
}
