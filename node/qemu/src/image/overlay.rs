//! qcow2 images whose backing image is a disk of a recovery point, which the agent exports over NBD.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use outrider_export::nbd::server::{self, NbdExport, NbdServer};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{ExportGuard, ExportedDisk, HypervisorError};
use outrider_process::io::private;
use outrider_process::runtime::blocking;
use outrider_proto::ids::JobId;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::process::Command;

use crate::error::QemuError;
use crate::image::hydration::{ExportedImage, ExportedImages};
use crate::image::luks;
use crate::image::source::Passphrase;
use crate::image::writer::missing;
use crate::monitor::replies::ImageInfo;
use crate::monitor::wire::to_json;

/// Begins the names of exports, by which disks are recognized that still need theirs.
const EXPORT_PREFIX: &str = "outrider-lent-";
/// How long reads of a VM wait for an agent that restarts, in seconds.
const RECONNECT_TIMEOUT_SECS: u32 = 3600;
/// Longest path of a Unix socket, in bytes.
pub(crate) const MAX_SOCKET_PATH: usize = 107;

/// The servers of exported disks, by job.
#[derive(Clone, Default)]
pub struct ExportServers(Arc<Mutex<HashMap<JobId, (NbdServer, ExportedImages)>>>);

impl ExportServers {
    /// Serves disks of a recovery point at `socket`, and creates the images that read from them.
    ///
    /// # Errors
    /// The lease has ended, or an image or the socket cannot be created.
    pub async fn serve(
        &self,
        lease: &Lease,
        socket: &Path,
        disks: Vec<ExportedDisk>,
    ) -> Result<ExportGuard, HypervisorError> {
        lease.may_mutate()?;
        let job = lease.job();
        let failed = |doing, path: &Path, reason: String| QemuError::File {
            doing,
            path: path.to_owned(),
            reason,
        };
        if socket.as_os_str().len() > MAX_SOCKET_PATH {
            let reason = format!(
                "the path is longer than {MAX_SOCKET_PATH} bytes; choose a shorter [qemu] sockets"
            );
            return Err(failed("listen at", socket, reason).into());
        }
        let name = |at: usize| format!("{EXPORT_PREFIX}{at}");
        for (at, disk) in disks.iter().enumerate().filter(|(_, disk)| disk.create.is_some()) {
            let size = outrider_disk::ReadDisk::info(&*disk.source).size;
            let made = match &disk.key {
                Some(key) => {
                    create_encrypted(&disk.image, size, socket, &name(at), key.into()).await
                }
                None => create(&disk.image, size, socket, &name(at)).await,
            };
            made.map_err(|e| failed("create", &disk.image, e.to_string()))?;
        }
        let images = disks.iter().enumerate().map(|(at, disk)| ExportedImage {
            path: disk.image.clone(),
            backing: export_options(socket, &name(at)),
            passphrase: disk.key.as_ref().map(Passphrase::from),
            source: disk.source.clone(),
        });
        let images = ExportedImages(images.collect());
        let exports = disks
            .into_iter()
            .enumerate()
            .map(|(at, disk)| NbdExport { name: name(at), disk: disk.source });
        // One that went on without coordinators ends before the next one takes its socket.
        self.end(job);
        let server = server::serve(socket, exports.collect());
        let server = server.map_err(|e| failed("listen at", socket, e.to_string()))?;
        self.0.lock().insert(job, (server, images));
        Ok(ExportGuard::new(ServerGuard { servers: self.clone(), lease: lease.clone(), job }))
    }

    /// The images that read from the server of a job.
    ///
    /// # Errors
    /// The job has no server.
    pub fn images(&self, job: JobId) -> Result<ExportedImages, HypervisorError> {
        let images = self.0.lock().get(&job).map(|(_, images)| images.clone());
        images.ok_or_else(|| HypervisorError::Export { reason: "the disks are not served".into() })
    }

    /// Ends the server of a job, if it has one.
    pub fn end(&self, job: JobId) {
        let ended = self.0.lock().remove(&job);
        drop(ended);
    }
}

/// Ends the server of a job's disks, unless the job stopped because it lost its coordinators.
struct ServerGuard {
    servers: ExportServers,
    lease: Lease,
    job: JobId,
}

impl Drop for ServerGuard {
    fn drop(&mut self) {
        if self.lease.check().is_ok() || self.lease.was_ended() {
            self.servers.end(self.job);
        } else {
            tracing::warn!(job = %self.job, "a VM continues reading from its recovery point without coordinators");
        }
    }
}

/// Creates an image over an export.
pub(crate) async fn create(image: &Path, size: u64, socket: &Path, export: &str) -> io::Result<()> {
    // `-u`: the export is served only after the image exists.
    let (below, size) = (export_options(socket, export).file_name(), size.to_string());
    let create = ["create", "-q", "-f", "qcow2", "-u", "-F", "raw", "-b", &below].map(OsStr::new);
    qemu_img(create.into_iter().chain([image.as_os_str(), size.as_ref()])).await?;
    private::restrict(image)?;
    tokio::fs::File::open(image).await?.sync_all().await
}

async fn create_encrypted(
    image: &Path,
    size: u64,
    socket: &Path,
    export: &str,
    passphrase: Passphrase,
) -> io::Result<()> {
    let below = export_options(socket, export).file_name();
    let image = image.to_owned();

    let create = move || {
        luks::create_image(&image, size, &passphrase, &["-u", "-F", "raw", "-b", &below])?;
        std::fs::File::open(image)?.sync_all()
    };
    blocking::spawn(create).await?
}

fn export_options(socket: &Path, export: &str) -> ImageOptions {
    let server = SocketAddress::Unix { path: socket.display().to_string() };
    let (export, reconnect_delay) = (export.to_owned(), RECONNECT_TIMEOUT_SECS);
    ImageOptions::Raw { file: ImageOptions::Nbd { server, export, reconnect_delay }.into() }
}

/// The block options with which QEMU opens an image.
#[derive(Clone, Serialize)]
#[serde(tag = "driver", rename_all = "kebab-case", rename_all_fields = "kebab-case")]
pub(super) enum ImageOptions {
    File {
        filename: String,
    },
    Nbd {
        server: SocketAddress,
        export: String,
        reconnect_delay: u32,
    },
    Raw {
        file: Box<Self>,
    },
    Qcow2 {
        file: Box<Self>,
        backing: Box<Self>,
        #[serde(skip_serializing_if = "Option::is_none")]
        encrypt: Option<EncryptionOptions>,
    },
}

#[derive(Clone, Serialize)]
#[serde(tag = "format", rename_all = "kebab-case", rename_all_fields = "kebab-case")]
pub(super) enum EncryptionOptions {
    Luks { key_secret: &'static str },
}

#[derive(Clone, Serialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub(super) enum SocketAddress {
    Unix { path: String },
}

impl ImageOptions {
    pub(super) fn file_name(&self) -> String {
        format!("json:{}", to_json(self))
    }
}

/// Whether an image with this backing file still reads from a recovery point.
#[must_use]
pub fn is_export(backing_file: &str) -> bool {
    backing_file.contains(EXPORT_PREFIX)
}

/// An image and the backing images that its files name, top first. Takes no lock.
///
/// # Errors
/// One of them cannot be opened.
pub async fn backing_chain(top: &Path, format: &str) -> io::Result<Vec<ImageInfo>> {
    let info = ["info", "-U", "--backing-chain", "--output=json", "-f", format].map(OsStr::new);
    Ok(serde_json::from_slice(&qemu_img(info.into_iter().chain([top.as_os_str()])).await?)?)
}

/// Runs `qemu-img` and returns its output.
///
/// # Errors
/// It is not installed, or fails; the error has its message.
pub async fn qemu_img(
    arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
) -> io::Result<Vec<u8>> {
    let mut command = std::process::Command::new("qemu-img");
    command.args(arguments).stdin(Stdio::null());
    output_of(command).await
}

/// Like [`qemu_img`], for a prepared command.
pub(super) async fn output_of(command: std::process::Command) -> io::Result<Vec<u8>> {
    let out = Command::from(command).kill_on_drop(true).output().await;
    let out = out.map_err(|e| missing("qemu-img", e))?;
    if out.status.success() {
        return Ok(out.stdout);
    }
    let message = String::from_utf8_lossy(&out.stderr);
    Err(io::Error::other(format!("qemu-img failed ({}): {}", out.status, message.trim())))
}
