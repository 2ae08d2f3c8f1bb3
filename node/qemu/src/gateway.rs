//! Serves the disks of a recovery point as writable exports for any NBD client.
//!
//! ```text
//! client -> diskN.sock (qemu-nbd) -> diskN.qcow2 (writes) -> point.sock (this process) -> storage
//! ```
//!
//! `qemu-nbd` exits when its last client leaves, and the gateway is one of these clients. So none stays
//! behind unused, however the gateway ends. One that is in use waits for the next gateway.

use std::fs::{DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use outrider_disk::ReadDisk;
use outrider_export::nbd::NbdClient;
use outrider_export::nbd::server::{self, NbdExport, NbdServer};
use outrider_files::PointDisk;
use outrider_process::io::fs::{self, DirLock};
use outrider_process::runtime::blocking;
use tokio::process::{Child, Command};
use tokio::time::{Instant, timeout_at};

use crate::image::overlay::{MAX_SOCKET_PATH, create};
use crate::image::writer::missing;

/// The file that names the point and the path for which the overlays were made.
const ORIGIN: &str = "origin";
/// NBD has no authentication: the rights of the folder decide who reads the disks.
const PRIVATE: u32 = 0o700;
/// How long `qemu-nbd` may take to listen, and to exit.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Serves disks until it is stopped or dropped.
pub struct Gateway {
    disks: Vec<OverlayServer>,
    _point: NbdServer,
    _lock: DirLock,
}

struct OverlayServer {
    socket: PathBuf,
    /// `None` if an earlier gateway started it.
    process: Option<Child>,
    /// Keeps the process running between clients.
    _client: NbdClient,
}

impl Gateway {
    /// Serves the disks of `point`, with what clients have written into `dir` before.
    ///
    /// # Errors
    /// The folder is in use or belongs to something else, or QEMU's tools fail.
    pub async fn start(dir: &Path, point: &str, disks: Vec<PointDisk>) -> io::Result<Self> {
        let (dir, lock) = claim(dir, point)?;
        let below = dir.join("point.sock");
        let (mut exports, mut images) = (Vec::new(), Vec::new());
        for (at, disk) in disks.into_iter().enumerate() {
            let name = format!("disk{}", at + 1);
            let image = dir.join(format!("{name}.qcow2"));
            if !image.try_exists()? {
                let new = image.with_extension("new");
                create(&new, disk.info().size, &below, &name).await?;
                fs::rename(&new, &image).map_err(io::Error::other)?;
            }
            images.push(image);
            exports.push(NbdExport { name, disk: Arc::new(disk) });
        }
        let server = server::serve(&below, exports)?;
        let mut disks = Vec::new();
        for image in images {
            disks.push(serve(&image).await?);
        }
        Ok(Self { disks, _point: server, _lock: lock })
    }

    /// The socket of each disk.
    #[must_use]
    pub fn sockets(&self) -> Vec<PathBuf> {
        self.disks.iter().map(|disk| disk.socket.clone()).collect()
    }

    /// Waits until the overlays that no client uses are closed.
    pub async fn stop(self) {
        let processes: Vec<Child> = self.disks.into_iter().filter_map(|d| d.process).collect();
        let until = Instant::now() + EXIT_TIMEOUT;
        for mut process in processes {
            // One that has clients continues.
            let _ = timeout_at(until, process.wait()).await;
        }
    }
}

/// Locks the folder. Overlays over another point would silently give a corrupt disk, and so would those
/// of a moved folder, because they name their socket by its full path.
fn claim(dir: &Path, point: &str) -> io::Result<(PathBuf, DirLock)> {
    DirBuilder::new().recursive(true).mode(PRIVATE).create(dir)?;
    let dir = dir.canonicalize()?;
    if dir.join("disk256.sock").to_str().is_none_or(|path| path.len() > MAX_SOCKET_PATH) {
        return Err(io::Error::other(
            "its path is too long for a socket, or is not Unicode; choose another folder",
        ));
    }
    let (file, origin) = (dir.join(ORIGIN), format!("recovery point {point} in {}", dir.display()));
    if !file.try_exists()? && dir.read_dir()?.next().is_some() {
        return Err(io::Error::other("the folder holds other files; choose a new or empty one"));
    }
    let lock = DirLock::acquire(&dir).map_err(io::Error::other)?;
    if !file.try_exists()? {
        std::fs::set_permissions(&dir, Permissions::from_mode(PRIVATE))?;
        fs::write_atomic(&file, origin.as_bytes()).map_err(io::Error::other)?;
    }
    match std::fs::read_to_string(&file)? {
        found if found == origin => Ok((dir, lock)),
        found => Err(io::Error::other(format!(
            "the folder holds writes to {found}; serve that point there, or choose another folder"
        ))),
    }
}

/// Connects to the `qemu-nbd` of an image, and starts it if necessary.
async fn serve(image: &Path) -> io::Result<OverlayServer> {
    let (socket, log) = (image.with_extension("sock"), image.with_extension("log"));
    let until = Instant::now() + START_TIMEOUT;
    let mut process: Option<Child> = None;
    loop {
        let path = socket.clone();
        let error = match blocking::spawn(move || NbdClient::connect(&path, "", None)).await? {
            Ok(client) => return Ok(OverlayServer { socket, process, _client: client }),
            Err(error) => error,
        };
        let late = Instant::now() >= until;
        let Some(started) = &mut process else {
            process = Some(spawn(image, &socket, &log)?);
            continue;
        };
        if started.try_wait()?.is_some() || late {
            let logged = std::fs::read_to_string(&log)?;
            // The process of an earlier gateway holds the lock of the image while it exits.
            if late || !logged.contains("\" lock") {
                // This fails if the process has exited.
                let _ = started.kill().await;
                let (image, logged) = (image.display(), logged.trim());
                return Err(io::Error::other(format!(
                    "qemu-nbd does not serve {image} ({error}): {logged}"
                )));
            }
            process = None;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn spawn(image: &Path, socket: &Path, log: &Path) -> io::Result<Child> {
    let mut command = Command::new("qemu-nbd");
    command.args(["--format=qcow2", "--shared=64", "--discard=unmap", "--socket"]);
    command.arg(socket).arg(image).stdin(Stdio::null()).stdout(Stdio::null());
    // In a group of its own, so that Ctrl-C does not cut its clients off.
    command.stderr(File::create(log)?).process_group(0);
    command.spawn().map_err(|error| missing("qemu-nbd", error))
}
