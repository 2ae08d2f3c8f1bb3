//! VMs that run from their recovery point. Hyper-V cannot read a disk file from another program, so the
//! agent serves each disk over iSCSI on loopback, and the VM gets it as a pass-through disk.
//!
//! ```text
//! VM -> pass-through disk -> initiator of Windows -> iscsi -> filling -> disk file, or recovery point
//! ```
//!
//! The VM's writes go into its future disk files from the start. When those are complete and the VM is
//! off, they replace the pass-through disks.

mod drives;
mod initiator;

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
    ExportGuard, ExportedDisk, HypervisorError, InstantRecovery, PowerState, RestoreTarget, VmDisk,
    image_extension, new_image,
};
use outrider_proto::ids::{JobId, VmGuid};
use outrider_proto::manifest::DiskManifest;
use outrider_wmi::Object;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::time::Instant;

use self::drives::{Medium, Place};
use super::HyperV;

/// The name of the [`Record`] in the VM's folder.
const RECORD: &str = "outrider-loan.json";
const PORT: u16 = 13260;
/// A value of AutomaticStartupAction.
const DO_NOT_START: u16 = 2;
/// Parts of a disk that are copied at the same time.
const AT_ONCE: usize = 4;
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// What a later attempt needs to know about a loan.
#[derive(Clone, Serialize, Deserialize)]
struct Record {
    /// The initiator logs in with it again after the agent has restarted.
    secret: String,
    /// Where the VM had each image. Recorded before the images are taken out.
    places: Vec<Place>,
    /// The VM's own action at the start of its host. Recorded before that is turned off.
    start_action: Option<u16>,
    /// The images are complete and closed, and the VM may have them.
    returned: bool,
    /// The operator was asked to shut the VM down, so it is started again.
    restarts: bool,
}

/// A loan of this agent. It outlasts an attempt, because the VM loses its disks without it.
#[derive(Clone)]
struct Lent {
    folder: PathBuf,
    images: Vec<PathBuf>,
    /// Empty if they were returned before this agent started.
    disks: Vec<Arc<HydratingDisk>>,
    _server: Option<Arc<IscsiServer>>,
}

impl Lent {
    /// Closes all images, also after a failure.
    async fn close(&self) -> Result<(), HypervisorError> {
        let disks = self.disks.clone();
        blocking(move || disks.iter().map(|disk| disk.close()).fold(Ok(()), Result::and)).await
    }
}

/// The loans by job.
#[derive(Default)]
pub(super) struct Loans(Mutex<HashMap<JobId, Lent>>);

/// Whether a VM has lent disks, or is in the middle of their exchange. A backup would lack them.
pub(super) async fn is_lent(settings: &Object, disks: &[VmDisk]) -> bool {
    let Some(folder) = settings.str("ConfigurationDataRoot") else { return false };
    // The VM's volume is asked only in these rare cases: it may be paused.
    (disks.is_empty() || disks.iter().any(|disk| disk.format == DiskFileFormat::Device))
        && tokio::fs::try_exists(Path::new(folder).join(RECORD)).await.unwrap_or(false)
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
        images.iter().map(|image| map_path(image)).chain([RECORD.into()]).collect()
    }

    async fn export(
        &self,
        lease: &Lease,
        folder: &Path,
        disks: Vec<ExportedDisk>,
    ) -> Result<ExportGuard, HypervisorError> {
        lease.may_mutate()?;
        if disks.iter().any(|disk| disk.create.is_some()) {
            // An earlier attempt may have connected with another secret.
            self.end_export(lease).await?;
        }
        let (job, mut loans) = (lease.job(), self.loans.0.lock().await);
        match loans.get(&job) {
            Some(lent) => {
                lent.disks.iter().zip(disks).for_each(|(at, new)| at.read_from(new.source));
            }
            None => drop(loans.insert(job, begin(job, folder, disks).await?)),
        }
        let count = loans.get(&job).map_or(0, |lent| lent.images.len());
        drop(loans);
        // Now, while a VM that is to be replaced still runs.
        let record = read(folder).await?;
        if !record.returned {
            self.connect(lease, &record.secret, count).await?;
        }
        Ok(ExportGuard::new(()))
    }

    async fn attach(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        let lent = self.lent(lease).await?;
        let mut record = read(&lent.folder).await?;
        if self.power(vm).await? != PowerState::Off {
            return Ok(());
        }
        if record.places.is_empty() {
            record.places = self.places_of(vm, &lent.images).await?;
            record.start_action = self.start_action(vm).await?;
            write(&lent.folder, &record).await?;
        }
        if record.returned {
            return self.give_back(lease, vm, &lent).await;
        }
        // Windows numbers the disks anew when the host starts. A VM that started by itself then
        // might get the disks of another one.
        self.set_start_action(lease, vm, DO_NOT_START).await?;
        let drives = self.connect(lease, &record.secret, lent.images.len()).await?;
        for (place, drive) in record.places.iter().zip(drives) {
            self.put_into(lease, vm, place, Some(Medium::Drive(&drive))).await?;
        }
        Ok(())
    }

    async fn hydrate(
        &self,
        lease: &Lease,
        vm: VmGuid,
        _images: &[PathBuf],
        left: &(dyn Fn(u64) + Sync),
    ) -> Result<(), HypervisorError> {
        let lent = self.lent(lease).await?;
        if !read(&lent.folder).await?.returned {
            copy(lease, &lent, left).await?;
            left(0);
        }
        match self.exchange_at_shutdown(lease, vm, &lent).await {
            // Removing a VM in Hyper-V never removes its disks.
            Err(HypervisorError::NoSuchVm { .. }) => {
                lent.close().await?;
                Err(HypervisorError::RemovedWhileExported { vm })
            }
            done => done,
        }
    }

    async fn end_export(&self, lease: &Lease) -> Result<(), HypervisorError> {
        // The initiator logs out first, so that it does not try to reconnect.
        let disconnected = self.disconnect(lease).await;
        let lent = self.loans.0.lock().await.remove(&lease.job());
        if let Some(lent) = lent {
            // The files were closed before, or they are about to be removed.
            let _ = lent.close().await;
        }
        disconnected
    }
}

impl HyperV {
    async fn lent(&self, lease: &Lease) -> Result<Lent, HypervisorError> {
        let lent = self.loans.0.lock().await.get(&lease.job()).cloned();
        lent.ok_or_else(|| unusable("the disks are not served"))
    }

    /// Waits until the VM is off, gives it its complete images, and starts it again if it ran.
    async fn exchange_at_shutdown(
        &self,
        lease: &Lease,
        vm: VmGuid,
        lent: &Lent,
    ) -> Result<(), HypervisorError> {
        let mut record = read(&lent.folder).await?;
        while self.power(vm).await? != PowerState::Off {
            if record.returned {
                return self.places_of(vm, &lent.images).await.map(drop);
            }
            lease.check()?;
            if !std::mem::replace(&mut record.restarts, true) {
                write(&lent.folder, &record).await?;
            }
            lease.report_wait(
                "its disks are copied: shut the VM down once (Stop-VM). Outrider then attaches the disk files and starts it again",
            );
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        lease.report_wait("");
        self.give_back(lease, vm, lent).await?;
        if record.restarts { self.start_vm(lease, vm).await } else { Ok(()) }
    }

    /// Replaces the pass-through disks of a VM that is off with their complete images.
    async fn give_back(
        &self,
        lease: &Lease,
        vm: VmGuid,
        lent: &Lent,
    ) -> Result<(), HypervisorError> {
        let mut record = read(&lent.folder).await?;
        if !record.returned {
            for place in &record.places {
                self.put_into(lease, vm, place, None).await?;
            }
            lent.close().await?;
            record.returned = true;
            write(&lent.folder, &record).await?;
        }
        for (place, image) in record.places.iter().zip(&lent.images) {
            self.put_into(lease, vm, place, Some(Medium::File(image))).await?;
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
    lent: &Lent,
    left: &(dyn Fn(u64) + Sync),
) -> Result<(), HypervisorError> {
    let sum = || {
        let disks = lent.disks.clone();
        blocking(move || Ok(disks.iter().map(|disk| disk.remaining_bytes()).sum::<u64>()))
    };
    let mut look = Instant::now();
    loop {
        for disk in &lent.disks {
            let copies = futures::stream::iter(disk.steps()).map(|step| {
                let disk = disk.clone();
                blocking(move || disk.copy(step))
            });
            let mut copies = copies.buffer_unordered(AT_ONCE);
            while copies.try_next().await?.is_some() {
                lease.check()?;
                if Instant::now() >= look {
                    left(sum().await?);
                    look = Instant::now() + LOOK_AGAIN;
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
    disks: Vec<ExportedDisk>,
) -> Result<Lent, HypervisorError> {
    let images = disks.iter().map(|disk| disk.image.clone()).collect();
    let mut lent = Lent { folder: folder.to_owned(), images, disks: Vec::new(), _server: None };
    if disks.iter().all(|disk| disk.create.is_some()) {
        // The initiator of Windows takes secrets of 12 to 16 characters.
        let secret = rand::distr::SampleString::sample_string(
            &rand::distr::Alphanumeric,
            &mut rand::rng(),
            16,
        );
        write(
            folder,
            &Record {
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
        return Ok(lent);
    }
    let open = |disk: ExportedDisk| {
        if let Some((like, keep_id)) = disk.create {
            // Windows would fill a fixed disk with zeros up to the guest's first write.
            new_image(&disk.image, &DiskManifest { fixed: false, ..like }, keep_id)?.finish()?;
            HydratingDisk::begin(&disk.image, disk.source.info().size)?;
        }
        HydratingDisk::open(&disk.image, disk.source).map(Arc::new)
    };
    lent.disks = blocking(move || disks.into_iter().map(open).collect()).await?;
    let address = address(job);
    let listener = TcpListener::bind(address).await.map_err(|e| {
        unusable(format!("cannot listen at {address}: {e}; stop the program that uses this port"))
    })?;
    let units = lent.disks.iter().map(|disk| disk.clone() as _).collect();
    let server = iscsi::serve(
        listener,
        IscsiTarget { id: job.0, secret: record.secret, units, first_lun: 0, exclusive: true },
    );
    Ok(Lent { _server: Some(Arc::new(server)), ..lent })
}

async fn read(folder: &Path) -> Result<Record, HypervisorError> {
    let path = folder.join(RECORD);
    let record =
        async { Ok::<_, std::io::Error>(serde_json::from_slice(&tokio::fs::read(&path).await?)?) };
    record.await.map_err(|e| unusable(format!("cannot read {}: {e}", path.display())))
}

async fn write(folder: &Path, record: &Record) -> Result<(), HypervisorError> {
    let (path, record) = (folder.join(RECORD), record.clone());
    let write = move || {
        let text = serde_json::to_vec_pretty(&record).map_err(unusable)?;
        outrider_process::io::fs::write_atomic(&path, &text).map_err(unusable)
    };
    tokio::task::spawn_blocking(write).await.map_err(unusable)?
}

fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, DiskError> + Send + 'static,
) -> impl Future<Output = Result<T, HypervisorError>> {
    let task = tokio::task::spawn_blocking(work);
    async { task.await.map_err(unusable)?.map_err(unusable) }
}

fn unusable(reason: impl ToString) -> HypervisorError {
    HypervisorError::Export { reason: reason.to_string() }
}
